"""The kinds of model on which the 4-bit mean and gossip are compared with allreduce.

The constants of these methods may be chosen on the kinds of the tuning half only. The stored runs of allreduce belong
to these definitions: after changing a kind, remove its rows from `runs.csv`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from functools import partial

import torch
from torch import Tensor, nn, optim
from torch.nn import functional as F

from hvd_gossip.models import LSTMLanguageModel, SmallCNN, SmallGPT
from hvd_gossip.models.mlp import mlp
from hvd_gossip.sim.gradients import Loss
from hvd_gossip.train.optimizers import MuonWithAdamW, mark_hidden_layers
from mpi_scripts.studies.kinds import datasets, pretrained
from mpi_scripts.studies.kinds.datasets import CHARACTERS, CLASSES, FEATURES, ITEMS, TARGETS, TASKS, USERS, Data

TUNING = "tuning"
HELD_OUT = "held out"
OTHER_OPTIMIZERS = "other optimizers"
RARE_GRADIENTS = "rare gradients"
IMAGE = (1, 14, 14)
PIXELS = 14 * 14
WORDS = 800
LSTM_WORDS = 500
BAG_WORDS = 1536
PENALTY = 1e-6
WORD_CONTEXT = 3
CHARACTER_CONTEXT = 3


class Lion(optim.Optimizer):
    """An optimizer that steps by the sign of a mix of the momentum and the gradient.

    Source: Chen et al., Symbolic Discovery of Optimization Algorithms (2023), arXiv:2302.06675.
    """

    normalizes_gradients = True

    def __init__(self, params: Iterable[nn.Parameter], lr: float, betas: tuple[float, float] = (0.9, 0.99)) -> None:
        super().__init__(params, {"lr": lr, "betas": betas})

    @torch.no_grad()
    def step(self, closure: None = None) -> None:
        for group in self.param_groups:
            update_beta, momentum_beta = group["betas"]
            for parameter in group["params"]:
                if parameter.grad is None:
                    continue
                momentum = self.state[parameter].setdefault("momentum", torch.zeros_like(parameter))
                direction = momentum.lerp(parameter.grad, 1 - update_beta).sign()
                parameter.sub_(direction, alpha=group["lr"])
                momentum.lerp_(parameter.grad, 1 - momentum_beta)


OPTIMIZERS: dict[str, Callable[..., optim.Optimizer]] = {
    "Adagrad": optim.Adagrad,
    "Adam": optim.Adam,
    "AdamW": optim.AdamW,
    "Lion": Lion,
    "Muon": partial(MuonWithAdamW, weight_decay=0.01),
    "RMSprop": optim.RMSprop,
    "SGD": partial(optim.SGD, momentum=0.9),
}

Model = Callable[..., Tensor]


def cross_entropy(model: Model, inputs: Tensor, labels: Tensor) -> Tensor:
    """Return the mean cross entropy over all samples, and over all positions of sequences."""
    return F.cross_entropy(model(inputs).flatten(0, -2), labels.flatten())


def binary_cross_entropy(model: Model, inputs: Tensor, labels: Tensor) -> Tensor:
    """Return the mean cross entropy of a model with one logit."""
    return F.binary_cross_entropy_with_logits(model(inputs), labels)


def squared_error(model: Model, *batch: Tensor) -> Tensor:
    """Return the mean squared error, where the last tensor of the batch holds the targets."""
    *inputs, targets = batch
    return (model(*inputs) - targets).square().mean()


def penalized(criterion: Callable[[Tensor, Tensor], Tensor], model: Model, inputs: Tensor, labels: Tensor) -> Tensor:
    """Return the loss of a `WithPenalty`, including its penalty."""
    outputs, penalty = model(inputs)
    return criterion(outputs, labels) + penalty


@dataclass(frozen=True)
class Kind:
    """A model with its data and its training recipe.

    Attributes:
        title: the description in the table.
        half: `TUNING` or `HELD_OUT`, or `OTHER_OPTIMIZERS` or `RARE_GRADIENTS` for a kind that belongs to neither.
        model: returns the model with new random weights.
        data: returns the data.
        optimizer: a key of `OPTIMIZERS`.
        first_rate: the learning rate at which the search begins.
        steps: the length of the schedule.
        batch_size: the number of samples of one replica in one step.
        loss: the training and test loss, a mean over samples.
        replicas: the numbers of replicas in the study.
        max_norm: the norm to which gradients are clipped, or None.
        chunk: the number of replicas that the simulator computes together, or None for its default.
        has_unused_parameters: whether some replicas have no gradient for a parameter in a step.
        is_pretrained: whether the model is downloaded. Such a kind is too slow for more than three seeds.
    """

    title: str
    half: str
    model: Callable[[], nn.Module]
    data: Callable[[], Data]
    optimizer: str
    first_rate: float
    steps: int
    batch_size: int
    loss: Loss = cross_entropy
    replicas: tuple[int, ...] = (4, 16)
    max_norm: float | None = None
    chunk: int | None = None
    has_unused_parameters: bool = False
    is_pretrained: bool = False


def autoencoder(width: int = 48, code: int = 24) -> nn.Module:
    """Return an autoencoder with one hidden layer on each side of the code."""
    encoder = nn.Sequential(nn.Linear(PIXELS, width), nn.ReLU(), nn.Linear(width, code))
    decoder = nn.Sequential(nn.Linear(code, width), nn.ReLU(), nn.Linear(width, PIXELS))
    return nn.Sequential(encoder, decoder)


def regressor(width: int = 48) -> nn.Module:
    """Return a network with one hidden layer."""
    return nn.Sequential(nn.Linear(FEATURES, width), nn.GELU(), nn.Linear(width, TARGETS))


def word_model(features: int = 12, width: int = 24) -> nn.Module:
    """Return a feedforward language model. Most rows of its embedding get no gradient from a batch."""
    embedding = nn.Embedding(WORDS, features)
    hidden = nn.Linear(WORD_CONTEXT * features, width)
    nn.init.normal_(embedding.weight, std=0.6)
    return nn.Sequential(embedding, nn.Flatten(), hidden, nn.ReLU(), nn.Linear(width, WORDS))


def tied_word_model(width: int = 16) -> nn.Module:
    """Return a feedforward language model, whose output layer shares the weights of the embedding."""
    embedding = nn.Embedding(WORDS, width)
    decoder = nn.Linear(width, WORDS)
    decoder.weight = embedding.weight
    nn.init.normal_(embedding.weight, std=0.2)
    hidden = nn.Linear(WORD_CONTEXT * width, width)
    return nn.Sequential(embedding, nn.Flatten(), hidden, nn.Tanh(), decoder)


def word_sequences() -> Data:
    """Return the data of the LSTM."""
    return datasets.next_words(LSTM_WORDS, 8, at_every_position=True)


def lstm(width: int = 24) -> nn.Module:
    """Return the package's LSTM, whose output bias starts at the log frequencies of the training words.

    With a bias of zero, a short run would learn little more than these frequencies.
    """
    model = LSTMLanguageModel(LSTM_WORDS, width, layers=1)
    _, words = word_sequences().draw(1, 20_000, datasets.seeded(15))
    counts = words.flatten().bincount(minlength=LSTM_WORDS) + 1
    with torch.no_grad():
        model.decoder.bias.copy_(torch.log(counts / counts.sum()))
    return model


class MixtureOfExperts(nn.Module):
    """A character model in which a router sends each sample to one expert, as in a Switch Transformer.

    Each expert has two layers. All experts are computed side by side and all but one are masked, so an expert without
    samples has a gradient of zero.
    """

    def __init__(self, experts: int = 16, features: int = 8, width: int = 12) -> None:
        super().__init__()
        self.embedding = nn.Embedding(CHARACTERS, features)
        self.router = nn.Linear(CHARACTER_CONTEXT * features, experts)
        self.first_layers = nn.Linear(CHARACTER_CONTEXT * features, experts * width)
        self.second_layers = nn.Linear(experts * width, CHARACTERS)
        nn.init.normal_(self.second_layers.weight, std=0.1)

    def forward(self, characters: Tensor) -> Tensor:
        inputs = self.embedding(characters).flatten(1)
        probabilities = self.router(inputs).softmax(dim=1)
        gates = probabilities * (probabilities == probabilities.amax(dim=1, keepdim=True))
        hidden = self.first_layers(inputs).relu().unflatten(1, (gates.shape[1], -1))
        return self.second_layers((gates[..., None] * hidden).flatten(1))


class Recommender(nn.Module):
    """Matrix factorization: the logit of a click is the product of the embeddings of a user and an item."""

    def __init__(self, width: int = 8) -> None:
        super().__init__()
        self.users = nn.Embedding(USERS, width)
        self.items = nn.Embedding(ITEMS, width)
        nn.init.normal_(self.users.weight, std=0.1)
        nn.init.normal_(self.items.weight, std=0.1)

    def forward(self, pairs: Tensor) -> Tensor:
        return (self.users(pairs[:, 0]) * self.items(pairs[:, 1])).sum(dim=1)


class TaskHeads(nn.Module):
    """A shared layer with one head per task. The heads of tasks that are not in the batch get no gradient."""

    def __init__(self, width: int = 32) -> None:
        super().__init__()
        self.trunk = nn.Linear(FEATURES, width)
        self.heads = nn.ModuleList(nn.Linear(width, TARGETS, bias=False) for _ in range(TASKS))

    def forward(self, inputs: Tensor, tasks: Tensor) -> Tensor:
        hidden = torch.tanh(self.trunk(inputs))
        return sum(self.heads[task](hidden) * (tasks == task)[:, None] for task in set(tasks.tolist()))


class BagOfWords(nn.Linear):
    """Logistic regression on the counts of words."""

    def __init__(self) -> None:
        super().__init__(BAG_WORDS, CLASSES)

    def forward(self, words: Tensor) -> Tensor:
        return self.weight.T[words].sum(dim=1) + self.bias


class WithPenalty(nn.Module):
    """Returns a model's outputs and an L2 penalty. A rarely used weight then has a tiny gradient in most steps."""

    def __init__(self, build: Callable[[], nn.Module]) -> None:
        super().__init__()
        self.model = build()

    def forward(self, inputs: Tensor) -> tuple[Tensor, Tensor]:
        squares = sum(parameter.square().sum() for parameter in self.parameters())
        return self.model(inputs), PENALTY * squares


KINDS = {
    "autoencoder": Kind(
        "autoencoder",
        TUNING,
        autoencoder,
        datasets.images_to_reconstruct,
        "Adam",
        first_rate=0.02,
        steps=400,
        batch_size=8,
        loss=squared_error,
    ),
    "words": Kind(
        "word-level language model",
        HELD_OUT,
        word_model,
        partial(datasets.next_words, WORDS, WORD_CONTEXT),
        "AdamW",
        first_rate=0.04,
        steps=350,
        batch_size=24,
    ),
    "tied": Kind(
        "tied embeddings",
        TUNING,
        tied_word_model,
        partial(datasets.next_words, WORDS, WORD_CONTEXT),
        "RMSprop",
        first_rate=0.04,
        steps=300,
        batch_size=24,
    ),
    "experts": Kind(
        "mixture of experts",
        HELD_OUT,
        MixtureOfExperts,
        partial(datasets.next_characters, CHARACTER_CONTEXT),
        "AdamW",
        first_rate=0.04,
        steps=400,
        batch_size=16,
    ),
    "recommender": Kind(
        "recommender",
        TUNING,
        Recommender,
        datasets.clicks,
        "Adam",
        first_rate=0.04,
        steps=500,
        batch_size=32,
        loss=binary_cross_entropy,
        replicas=(4, 16, 64),
    ),
    "classes": Kind(
        "three classes per replica",
        HELD_OUT,
        partial(mlp, IMAGE, CLASSES, width=32),
        datasets.three_classes,
        "AdamW",
        first_rate=0.04,
        steps=500,
        batch_size=16,
        replicas=(4, 16, 64),
    ),
    "heads_adamw": Kind(
        "task heads, random tasks",
        TUNING,
        TaskHeads,
        partial(datasets.several_tasks, is_fixed=False),
        "AdamW",
        first_rate=0.08,
        steps=120,
        batch_size=16,
        loss=squared_error,
        chunk=1,
        has_unused_parameters=True,
    ),
    "heads_sgd": Kind(
        "task heads, fixed tasks",
        HELD_OUT,
        TaskHeads,
        partial(datasets.several_tasks, is_fixed=True),
        "SGD",
        first_rate=0.64,
        steps=120,
        batch_size=16,
        loss=squared_error,
        chunk=1,
        has_unused_parameters=True,
    ),
    "lstm": Kind(
        "LSTM on words",
        TUNING,
        lstm,
        word_sequences,
        "AdamW",
        first_rate=0.04,
        steps=120,
        batch_size=8,
    ),
    "cnn": Kind(
        "CNN with BatchNorm",
        HELD_OUT,
        partial(SmallCNN, IMAGE, CLASSES, width=4),
        datasets.labeled_images,
        "AdamW",
        first_rate=0.01,
        steps=120,
        batch_size=8,
    ),
    "regression": Kind(
        "regression, loss near 0.01",
        TUNING,
        regressor,
        partial(datasets.noisy_function, 0.09),
        "AdamW",
        first_rate=0.16,
        steps=500,
        batch_size=16,
        loss=squared_error,
    ),
    "transformer": Kind(
        "transformer, 100 clipped steps",
        HELD_OUT,
        partial(SmallGPT, CHARACTERS, 24, length=16),
        partial(datasets.next_characters, 16, at_every_position=True),
        "AdamW",
        first_rate=0.04,
        steps=100,
        batch_size=4,
        max_norm=0.5,
    ),
    "minilm": Kind(
        "pretrained MiniLM",
        TUNING,
        pretrained.LineClassifier,
        pretrained.labeled_definitions,
        "AdamW",
        first_rate=0.00016,
        steps=60,
        batch_size=8,
        replicas=(4,),
        chunk=1,
        is_pretrained=True,
    ),
    "resnet": Kind(
        "pretrained ResNet-18",
        HELD_OUT,
        pretrained.pretrained_resnet,
        pretrained.color_images,
        "AdamW",
        first_rate=0.00128,
        steps=60,
        batch_size=16,
        replicas=(4,),
        chunk=1,
        is_pretrained=True,
    ),
}
"""The kinds by their names on the command line. The two halves alternate."""


def with_optimizer(name: str, optimizer: str, first_rate: float) -> Kind:
    """Return a kind with another optimizer, on 16 replicas. Muon leaves all but the hidden layers to AdamW."""
    kind = KINDS[name]

    def model() -> nn.Module:
        return mark_hidden_layers(kind.model())

    return replace(kind, half=OTHER_OPTIMIZERS, model=model, optimizer=optimizer, first_rate=first_rate, replicas=(16,))


KINDS |= {
    "words_lion": with_optimizer("words", "Lion", first_rate=0.01),
    "cnn_lion": with_optimizer("cnn", "Lion", first_rate=0.005),
    "transformer_muon": with_optimizer("transformer", "Muon", first_rate=0.04),
    "autoencoder_muon": with_optimizer("autoencoder", "Muon", first_rate=0.02),
    "recommender_adagrad": with_optimizer("recommender", "Adagrad", first_rate=0.32),
    "classes_adagrad": with_optimizer("classes", "Adagrad", first_rate=0.16),
    "rare_words": Kind(
        "bag of words, L2 penalty",
        RARE_GRADIENTS,
        partial(WithPenalty, BagOfWords),
        partial(datasets.labeled_phrases, BAG_WORDS),
        "Adam",
        first_rate=0.04,
        steps=500,
        batch_size=16,
        loss=partial(penalized, F.cross_entropy),
    ),
    "rare_users": replace(
        KINDS["recommender"],
        title="recommender, L2 penalty",
        half=RARE_GRADIENTS,
        model=partial(WithPenalty, Recommender),
        loss=partial(penalized, F.binary_cross_entropy_with_logits),
        replicas=(4, 16),
    ),
}
