"""A task file with models as people write them. `--data.folder` names a model, or lists layers with + between them."""

import contextlib
import random
import sys
import warnings
from collections import deque
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils import rnn
from torch.utils.checkpoint import checkpoint

from hvd_gossip.tasks import Metric, Recipe, Task

WIDTH = 6
TRAIN, TEST = 48, 20
RECIPE = Recipe(epochs=2, batch_size=4, lr=0.03, weight_decay=0.01, warmup_epochs=0)


class Layer(nn.Module):
    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(WIDTH, WIDTH)


class FrozenNorm(nn.BatchNorm1d):
    def __init__(self):
        super().__init__(WIDTH)
        self.requires_grad_(False)
        self.running_mean.fill_(0.3)
        self.running_var.fill_(1.7)

    def train(self, mode=True):
        return super().train(False)


class SharedNorm(Layer):
    def __init__(self):
        super().__init__()
        self.norm = nn.BatchNorm1d(WIDTH)

    def forward(self, x):
        return self.norm(self.linear(self.norm(x + 3)))


class TrainingOnlyNorm(Layer):
    def __init__(self):
        super().__init__()
        self.norm = nn.BatchNorm1d(WIDTH)

    def forward(self, x):
        return x + 0.1 * self.norm(self.linear(x)) if self.training else x


class Tied(Layer):
    def __init__(self):
        super().__init__()
        self.second = nn.Linear(WIDTH, WIDTH)
        self.second.weight = self.linear.weight

    def forward(self, x):
        return x + self.second(self.linear(x).tanh())


class Conditional(Layer):
    def forward(self, x):
        return x + self.linear(x) if not self.training or x[0, 0] > x[-1, 1] else x


class LayerDrop(Layer):
    def forward(self, x):
        if not self.training:
            return x + self.linear(x)
        return x + self.linear(x) * (1 + 0.1 * np.random.randn()) if random.random() < 0.6 else x  # noqa: NPY002


class Reassigned(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("mean", torch.zeros(WIDTH))

    def forward(self, x):
        if self.training:
            self.mean = 0.8 * self.mean + 0.2 * x.detach().mean(0)
        return x - self.mean


class InPlace(Reassigned):
    def forward(self, x):
        if self.training:
            self.mean.mul_(0.8).add_(0.2 * x.detach().mean(0))
        return x - self.mean.clone()


class WarmUp(Layer):
    """Python attributes that matter in training only."""

    def __init__(self):
        super().__init__()
        self.steps = 0
        self.recent = deque(maxlen=2)
        self.noise = np.random.default_rng(3)

    def forward(self, x):
        if not self.training:
            return x + self.linear(x)
        self.steps += 1
        self.recent.append(x.detach().mean(0))
        return x + min(1, self.steps / 5) * self.linear(x) - 0.1 * self.noise.random() * sum(self.recent)


class ExtraState(nn.Module):
    calls = 0

    def forward(self, x):
        self.calls += self.training
        return x * (1 + 0.02 * self.calls)

    def get_extra_state(self):
        return {"calls": self.calls}

    def set_extra_state(self, state):
        self.calls = state["calls"]


class Teacher(Layer):
    """A frozen copy follows the trained layer. It does not change in the first step."""

    def __init__(self):
        super().__init__()
        self.teacher = nn.Parameter(self.linear.weight.detach().clone(), requires_grad=False)

    def forward(self, x):
        if self.training:
            self.teacher.data.lerp_(self.linear.weight.data, 0.5)
        return self.linear(x) + x @ self.teacher.clone()


class Clamped(Layer):
    def forward(self, x):
        if self.training:
            self.linear.weight.data = self.linear.weight.data.clamp(-0.3, 0.3)
        return x + self.linear(x)


class Listed(Layer):
    def __init__(self):
        super().__init__()
        self.weights = [self.linear.weight]

    def forward(self, x):
        return self.linear(x) + x @ self.weights[0]


class Masked(Layer):
    def __init__(self):
        super().__init__()
        self.linear.weight.register_hook(torch.tril)

    def forward(self, x):
        return x + self.linear(x)


class Hooked(Layer):
    def __init__(self):
        super().__init__()
        self.features = []
        self.linear.register_forward_hook(lambda _, __, outputs: self.features.append(outputs))

    def forward(self, x):
        self.linear(x)
        return x + self.features.pop()


class FreezesLater(Layer):
    steps = 0

    def forward(self, x):
        self.steps += self.training
        if self.steps == 2:
            self.linear.bias.requires_grad_(False)
        return x + self.linear(x)


class Scripted(nn.Module):
    def __init__(self):
        super().__init__()
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            # PyTorch 2.16 has no public name for it, but the earlier versions that we support have.
            self.inner = torch.jit._script.script(nn.BatchNorm1d(WIDTH))

    def forward(self, x):
        return self.inner(x)


class Resized(nn.Module):
    """A buffer that gets its shape in the first pass, as those of quantization's observers do."""

    def __init__(self):
        super().__init__()
        self.register_buffer("largest", torch.zeros(1))

    def forward(self, x):
        if self.training:
            if len(self.largest) < WIDTH:
                self.largest.resize_(WIDTH).zero_()
            self.largest.copy_(torch.maximum(self.largest, x.detach().abs().amax(0)))
        return x / (1 + self.largest)

    def _load_from_state_dict(self, state, prefix, *others):
        self.largest.resize_(state[f"{prefix}largest"].shape)
        super()._load_from_state_dict(state, prefix, *others)


class Cache(nn.Module):
    """A table that grows, as those of rotary embeddings do."""

    def __init__(self):
        super().__init__()
        self.length = 0
        self.register_buffer("table", torch.zeros(0), persistent=False)

    def forward(self, x):
        if self.length < x.shape[1]:
            self.length = x.shape[1]
            self.table = torch.arange(self.length, dtype=x.dtype).cos()
        return x + self.table


class Recomputed(Layer):
    def forward(self, x):
        return x + checkpoint(self.linear, x, use_reentrant=False)


LAYERS = {
    "linear": lambda: nn.Linear(WIDTH, WIDTH),
    "norm": lambda: nn.BatchNorm1d(WIDTH),
    "frozen": lambda: nn.Linear(WIDTH, WIDTH).requires_grad_(False),
    "dropout": lambda: nn.Dropout(0.2),
    "spectral": lambda: nn.utils.spectral_norm(nn.Linear(WIDTH, WIDTH)),
    **{
        kind.__name__: kind
        for kind in (
            FrozenNorm, SharedNorm, TrainingOnlyNorm, Tied, Conditional, LayerDrop, Reassigned, InPlace, WarmUp,
            ExtraState, Teacher, Clamped, Listed, Masked, Hooked, FreezesLater, Cache, Recomputed,
            Scripted, Resized,
        )
    },
}  # fmt: skip


def import_timm():
    """Import timm from where test.sh puts it. Its torchvision may lack compiled operators that it does not use."""
    if "timm" not in sys.modules:
        sys.path.append(str(Path(sys.prefix, "vision")))
        try:
            import torchvision  # noqa: F401
        except RuntimeError:
            for name in ("nms", "qnms"):
                with contextlib.suppress(RuntimeError):
                    torch.library.define(f"torchvision::{name}", "(Tensor boxes, Tensor scores, float iou) -> Tensor")
            for name in [name for name in sys.modules if name.startswith("torchvision")]:
                del sys.modules[name]
    import timm

    return timm


def fine_tuned_resnet():
    model = import_timm().create_model("test_resnet", num_classes=3, drop_path_rate=0.2)
    stem = nn.ModuleList([model.conv1, model.bn1]).requires_grad_(False)
    train = model.train
    model.train = lambda mode=True: (train(mode), stem.eval())[0]
    return model


def gpt2():
    from transformers import GPT2Config, GPT2LMHeadModel

    sizes = {"vocab_size": 12, "n_positions": 8, "n_embd": 8, "n_layer": 1, "n_head": 2}
    return GPT2LMHeadModel(GPT2Config(**sizes, bos_token_id=0, eos_token_id=0))


def bert():
    from transformers import BertConfig, BertForSequenceClassification

    sizes = {"vocab_size": 12, "hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    return BertForSequenceClassification(BertConfig(**sizes, intermediate_size=8, num_labels=3))


class TwoInputs(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm = nn.BatchNorm1d(WIDTH)
        self.head = nn.Linear(WIDTH, 3)

    def forward(self, first, second):
        return self.head(self.norm(first) * second["x"])


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.gru = nn.GRU(1, WIDTH)
        self.head = nn.Sequential(nn.BatchNorm1d(WIDTH), nn.Linear(WIDTH, 3))

    def forward(self, packed):
        return self.head(self.gru(packed)[1][0])


class Tagger(Layer):
    """Its loss for several labels has shape [1], as for DataParallel."""

    def forward(self, x, labels=None):
        logits = self.linear(x)
        if labels is None:
            return (logits,)
        return F.binary_cross_entropy_with_logits(logits, labels).view(1), logits


class Wrapper(nn.Module):
    def __init__(self):
        super().__init__()
        self.inner = Tagger()

    def forward(self, *args, **kwargs):
        return self.inner(*args, **kwargs)


class Detector(Layer):
    """It has the interface of torchvision's detectors."""

    def __init__(self):
        super().__init__()
        self.norm = nn.BatchNorm1d(WIDTH)

    def forward(self, images, targets=None):
        boxes = self.linear(self.norm(torch.stack([image.mean(0) for image in images])))
        if not self.training:
            return [{"boxes": row} for row in boxes]
        errors = boxes - torch.stack([target["boxes"] for target in targets])
        return {"loss_squares": errors.square().mean(), "regression": errors.abs().mean()}


def box_errors(detections, targets):
    pairs = zip(detections, targets, strict=True)
    return torch.stack([(found["boxes"] - target["boxes"]).abs().mean() for found, target in pairs])


def as_tuples(samples):
    return tuple(zip(*samples, strict=True))


class Tokens(nn.Embedding):
    def forward(self, input_ids, labels):
        return {"loss": F.cross_entropy(super().forward(input_ids[0]), labels[0], ignore_index=255)}


def flatten(samples):
    """Pack all samples into one row."""
    return {key: torch.cat([sample[key] for sample in samples])[None] for key in samples[0]}


def pack(samples):
    rows, labels = zip(*samples, strict=True)
    return rnn.pack_sequence(rows, enforce_sorted=False), torch.stack(labels)


def pad(samples):
    tokens = rnn.pad_sequence([torch.as_tensor(sample["input_ids"]) for sample in samples], batch_first=True)
    return {"input_ids": tokens, "attention_mask": tokens > 0, "label": torch.tensor([s["label"] for s in samples])}


def parts(name):
    """Return all samples, the constructor of the model, and the function that joins samples."""
    source = torch.Generator().manual_seed(0)
    count = TRAIN + TEST
    x = torch.randn(count, WIDTH, generator=source, dtype=torch.float64)
    y = x[:, :3].argmax(1)
    tokens = torch.randint(1, 12, (count, 8), generator=source)
    if name == "timm":
        images = torch.randn(count, 3, 40, 40, generator=source, dtype=torch.float64)
        return list(zip(images, y, strict=True)), fine_tuned_resnet, None
    if name == "gpt2":
        import datasets

        columns = {"input_ids": tokens.tolist(), "labels": tokens.tolist(), "text": ["words"] * count}
        return datasets.Dataset.from_dict(columns), gpt2, None
    if name == "bert":
        rows = [row[: 3 + index % 5].tolist() for index, row in enumerate(tokens)]
        return [{"input_ids": row, "label": row[0] % 3} for row in rows], bert, pad
    if name == "two inputs":
        return [(row, {"x": row.flip(0)}, label) for row, label in zip(x, y, strict=True)], TwoInputs, None
    if name == "packed":
        return [(x[index, : 3 + index % 4, None], y[index]) for index in range(count)], Recurrent, pack

    if name == "wrapped loss":
        return [{"x": row, "label": (row > 0.5).double()} for row in x], Wrapper, None
    if name == "detector":
        samples = [(row.expand(1 + index % 3, -1), {"boxes": row.flip(0)}) for index, row in enumerate(x)]
        return samples, Detector, as_tuples
    if name == "one row":
        labels = (tokens % 3).masked_fill(tokens > 9, 255)
        labels[:, 0] = 0
        # The second test batch has no label.
        labels[TRAIN + 4 : TRAIN + 8] = 255
        samples = [{"input_ids": tokens[i, : 3 + i % 5], "labels": labels[i, : 3 + i % 5]} for i in range(count)]
        return samples, lambda: Tokens(12, 3), flatten
    if name == "bfloat16":
        return list(zip(x.float(), y, strict=True)), lambda: nn.Linear(WIDTH, 3).bfloat16(), None

    def network():
        layers = [LAYERS[layer]() for layer in name.split("+")]
        return nn.Sequential(nn.Linear(WIDTH, WIDTH), *layers, nn.Tanh(), nn.Linear(WIDTH, 3))

    return list(zip(x, y, strict=True)), network, None


def task(folder):
    samples, network, collate_fn = parts(folder)
    train, test = (torch.utils.data.Subset(samples, part) for part in (range(TRAIN), range(TRAIN, TRAIN + TEST)))
    models = {"net": network if folder == "bfloat16" else lambda: network().double()}
    options = {"metric": Metric("error", box_errors, higher_is_better=False)} if folder == "detector" else {}
    return Task("zoo", train, test, models, "synthetic", recipe=RECIPE, collate_fn=collate_fn, **options)


def plain_loss(name, model, samples):
    """Return the loss of some samples, as a script without our package computes it, or a detector's test error."""
    if name == "gpt2":
        tokens = torch.tensor([sample["input_ids"] for sample in samples])
        return model(input_ids=tokens, labels=tokens).loss
    if name == "bert":
        batch = pad(samples)
        return model(labels=batch.pop("label"), **batch).loss
    if name == "wrapped loss":
        batch = torch.utils.data.default_collate(samples)
        return model(batch["x"], batch["label"])[0]
    if name == "detector":
        images, targets = as_tuples(samples)
        return sum(model(images, targets).values()) if model.training else box_errors(model(images), targets).mean()
    if name == "one row":
        return model(**flatten(samples))["loss"]
    *inputs, labels = pack(samples) if name == "packed" else torch.utils.data.default_collate(samples)
    return F.cross_entropy(model(*inputs), labels)
