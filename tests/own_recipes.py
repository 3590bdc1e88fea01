"""A task file with a whole recipe of its own, and the plain PyTorch loop that a run of it has to match.

The folder names the optimizer, the scheduler and the data, as in "adamw,linear,ignored".
"""

import sys

import numpy as np
import torch
from torch import nn, optim
from torch.optim import lr_scheduler as schedulers
from torch.utils.data import DistributedSampler, TensorDataset

from hvd_gossip.tasks import Recipe, Task
from hvd_gossip.train.options import DataConfig, TrainConfig

SEED = 3
SAMPLES = 56
RECIPE = Recipe(epochs=3, batch_size=2, lr=0.02, clip_norm=0.6, accumulation=3, steps_per_epoch=4)
# A run imports this file again.
RECORDS = vars(sys).setdefault("own_recipes_records", [])


class Tagger(nn.Module):
    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(7, 6)
        self.norm = nn.LayerNorm(6)
        self.hidden = nn.Linear(6, 6)
        self.head = nn.Linear(6, 7, bias=False)
        self.head.weight = self.table.weight

    def forward(self, tokens):
        return self.head(self.hidden(self.norm(self.table(tokens))).tanh()).transpose(1, 2)


class Lion(optim.Optimizer):
    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for parameter in group["params"]:
                momentum = self.state[parameter].setdefault("momentum", torch.zeros_like(parameter))
                parameter.sub_((10 * momentum.lerp(parameter.grad, 0.1)).tanh(), alpha=group["lr"])
                momentum.lerp_(parameter.grad, 0.01)


class ScheduleFree(optim.Optimizer):
    """Takes gradients between the iterates z of SGD and their mean (Defazio et al., arXiv:2405.15682)."""

    normalizes_gradients = False

    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": 10 * lr, "count": 0, "is_training": False})

    def train(self):
        self._switch(True, 0.1)

    def eval(self):
        self._switch(False, -1 / 9)

    @torch.no_grad()
    def _switch(self, is_training, weight):
        [group] = self.param_groups
        for parameter, state in self.state.items() if group["is_training"] != is_training else ():
            parameter.lerp_(state["z"], weight)
        group["is_training"] = is_training

    @torch.no_grad()
    def step(self):
        [group] = self.param_groups
        assert group["is_training"]
        group["count"] += 1
        weight = 1 / group["count"]
        for parameter in group["params"]:
            if parameter.grad is None:
                continue
            z = self.state[parameter].setdefault("z", parameter.clone())
            parameter.lerp_(z, weight).add_(parameter.grad, alpha=group["lr"] * (0.9 * (1 - weight) - 1))
            z.sub_(parameter.grad, alpha=group["lr"])


class Joined(optim.Optimizer):
    """Two optimizers in one, with a state dict of its own, as Muon and AdamW are usually joined."""

    normalizes_gradients = True

    def __init__(self, model, lr):
        vectors = [parameter for parameter in model.parameters() if parameter.ndim < 2]
        matrices = [parameter for parameter in model.parameters() if parameter.ndim >= 2]
        self.parts = [optim.RMSprop(matrices, lr / 10), optim.AdamW(vectors, lr)]
        super().__init__([group for part in self.parts for group in part.param_groups], {})

    def step(self):
        for part in self.parts:
            part.step()

    def state_dict(self):
        return {"parts": [part.state_dict() for part in self.parts]}

    def load_state_dict(self, state_dict):
        for part, own in zip(self.parts, state_dict["parts"], strict=True):
            part.load_state_dict(own)
        self.param_groups = [group for part in self.parts for group in part.param_groups]


class Nests:
    def state_dict(self):
        return {"inner": super().state_dict()}

    def load_state_dict(self, state_dict):
        super().load_state_dict(state_dict["inner"])


class NestedAdamW(Nests, optim.AdamW):
    pass


class NestedScheduleFree(Nests, ScheduleFree):
    pass


class Listed(optim.AdamW):
    """Saves a list with the state of each parameter, and a copy of its options."""

    def state_dict(self):
        [group] = self.param_groups
        options = {name: value for name, value in group.items() if name != "params"}
        return {"entries": [self.state.get(parameter, {}) for parameter in group["params"]], "options": options}

    def load_state_dict(self, state_dict):
        [group] = self.param_groups
        self.state.update(zip(group["params"], state_dict["entries"], strict=True))
        group.update(state_dict["options"])


class Delegating(optim.Optimizer):
    """Has the state dict of another optimizer, and no state of its own."""

    normalizes_gradients = True

    def __init__(self, parameters, lr):
        self.inner = optim.AdamW(parameters, lr)
        super().__init__(self.inner.param_groups, {})

    def step(self):
        self.inner.step()

    def state_dict(self):
        return self.inner.state_dict()

    def load_state_dict(self, state_dict):
        self.inner.load_state_dict(state_dict)
        self.param_groups = self.inner.param_groups


def declared_lion(model, lr):
    optimizer = Lion(model.parameters(), lr)
    optimizer.normalizes_gradients = True
    return optimizer


def two_groups(model, lr):
    vectors = [parameter for parameter in model.parameters() if parameter.ndim < 2]
    matrices = [parameter for parameter in model.parameters() if parameter.ndim >= 2]
    groups = [{"params": vectors, "weight_decay": 0.0}, {"params": matrices}]
    return optim.AdamW(groups, lr, betas=(0.9, 0.95), weight_decay=0.5)


def by_name(model, lr):
    # The norm is left out, and NumPy's numbers must not reach a checkpoint.
    groups = [{"params": model.hidden.parameters()}, {"params": [model.table.weight], "lr": lr * np.sqrt(0.5)}]
    return optim.SGD(groups, lr, momentum=0.8)


def warm_cosine(optimizer, steps):
    parts = [schedulers.LinearLR(optimizer, 0.1, total_iters=3), schedulers.CosineAnnealingLR(optimizer, steps - 3)]
    return schedulers.SequentialLR(optimizer, parts, [3])


def one_cycle(optimizer, steps):
    return schedulers.OneCycleLR(optimizer, [group["lr"] for group in optimizer.param_groups], total_steps=steps)


OPTIMIZERS = {
    "adamw": two_groups,
    "declared": declared_lion,
    "sgd": by_name,
    "joined": Joined,
    "standard": lambda model, lr: optim.AdamW(model.parameters(), lr),
    "nested": lambda model, lr: NestedAdamW(model.parameters(), lr),
    "listed": lambda model, lr: Listed(model.parameters(), lr),
    "delegating": lambda model, lr: Delegating(model.parameters(), lr),
    "nested modes": lambda model, lr: NestedScheduleFree(model.parameters(), lr),
    "modes": lambda model, lr: ScheduleFree(model.parameters(), lr),
    "lion": lambda model, lr: Lion(model.parameters(), lr),
}
SCHEDULERS = {
    "linear": lambda optimizer, steps: schedulers.LinearLR(optimizer, 1.0, 0.0, steps),
    "sequential": warm_cosine,
    "cycle": one_cycle,
    "milestones": lambda optimizer, steps: schedulers.MultiStepLR(optimizer, [2, steps // 2], 0.5),
    "numpy": lambda optimizer, steps: schedulers.LambdaLR(optimizer, lambda step: np.cos(step / steps)),
    "plateau": lambda optimizer, steps: schedulers.ReduceLROnPlateau(optimizer, patience=0, threshold=0.9),
}


def task(folder):
    optimizer, scheduler, data = folder.split(",")
    generator = torch.Generator().manual_seed(0)
    tokens = torch.randint(7, (SAMPLES + 8, 5), generator=generator)
    labels = (tokens + 1) % 7
    if data == "answers":
        # A fifth of the answers are long, and have other labels than the short ones.
        labels[::5] = tokens[::5]
        labels[torch.arange(len(labels)) % 5 > 0, 1:] = -100
    if data == "ignored":
        labels[torch.rand(labels.shape, generator=generator) < 0.4] = -100
        labels[:SAMPLES:2] = -100
    train = TensorDataset(tokens[:SAMPLES], labels[:SAMPLES])
    test = TensorDataset(tokens[SAMPLES:], labels[SAMPLES:])
    hooks = {"optimizer": OPTIMIZERS[optimizer], "scheduler": SCHEDULERS[scheduler], "log": RECORDS.append}
    validation = TensorDataset(tokens[:9].flip(1), (tokens[:9].flip(1) + 1) % 7)
    return Task("tags", train, test, {"tagger": Tagger}, "synthetic", recipe=RECIPE, validation=validation, **hooks)


def config_of(kinds, n, folder, data=None, **options):
    options = {"algorithm": "allreduce", "allreduce_backend": "mpi", "progress": "none", "device": "cpu", **options}
    return TrainConfig(__file__, n=n, run=str(folder), seed=SEED, data=DataConfig(kinds, **data or {}), **options)


def order(count):
    """Return the first samples of the passes over the data."""
    sampler = DistributedSampler(range(SAMPLES), 1, 0, seed=SEED)
    indices = []
    while len(indices) < count:
        indices += sampler
        sampler.set_epoch(sampler.epoch + 1)
    return torch.tensor(indices[:count])


def train_plainly(kinds, n):
    """Return the weights, and the learning rate, the first replica's loss and the gradient's norm in each step."""
    given = task(kinds)
    torch.manual_seed(SEED)
    model = Tagger()
    optimizer = given.optimizer(model, RECIPE.lr)
    if isinstance(optimizer, ScheduleFree):
        optimizer.train()
    trained = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    steps = RECIPE.epochs * RECIPE.steps_per_epoch
    scheduler = given.scheduler(optimizer, steps)
    history = []
    size = RECIPE.batch_size * RECIPE.accumulation
    for step, indices in enumerate(order(steps * size * n).view(steps, size, n), start=1):
        optimizer.zero_grad()
        batches = [given.train[own] for own in indices.T]
        losses = [nn.functional.cross_entropy(model(tokens), labels) for tokens, labels in batches]
        tokens, labels = given.train[indices.flatten()]
        nn.functional.cross_entropy(model(tokens), labels).backward()
        norm = nn.utils.clip_grad_norm_(trained, RECIPE.clip_norm)
        history.append((optimizer.param_groups[0]["lr"], losses[0].item(), norm.item()))
        optimizer.step()
        if not isinstance(scheduler, schedulers.ReduceLROnPlateau):
            scheduler.step()
        elif step % RECIPE.steps_per_epoch == 0:
            tokens, labels = given.validation[:]
            scheduler.step(nn.functional.cross_entropy(model(tokens), labels).item())
    if isinstance(optimizer, ScheduleFree):
        optimizer.eval()
    return model.state_dict(), history


def weights(folder):
    return dict(torch.load(folder / "merged.pt"))


def check_run(kinds, n, folder):
    """Check the model of a run that has logged every step, and the records since the last check."""
    state, history = train_plainly(kinds, n)
    torch.testing.assert_close(weights(folder), dict(state), rtol=0, atol=2e-5)
    steps = [record for record in RECORDS if "step/loss" in record]
    RECORDS.clear()
    assert [record["step"] for record in steps] == list(range(1, len(history) + 1))
    logged = [[record[f"step/{name}"] for name in ("lr", "loss", "gradient_norm")] for record in steps]
    np.testing.assert_allclose(logged, history, rtol=1e-4, atol=1e-9)
