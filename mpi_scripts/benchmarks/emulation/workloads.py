"""What is trained: a model with its optimizer, and one batch that stays on the device."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from hvd_gossip.models import resnet50
from hvd_gossip.train import setup as setups
from hvd_gossip.train.backends import device as devices
from hvd_gossip.train.backends.computation import Computation, autocast, choose_precision
from hvd_gossip.train.backends.task_model import build_model
from hvd_gossip.train.backends.trial_passes import full_batch
from hvd_gossip.train.options import DataConfig, TrainConfig
from hvd_gossip.train.own_recipe import local_optimizer

LEARNING_RATE = 1e-6
"""The emulated means are not the right ones, so the weights have to stay about where they are."""
HEAD_WIDTH = 64


class Workload(NamedTuple):
    """One rank's training.

    Attributes:
        model: The model, on its device.
        optimizer: Its local optimizer.
        loss: Takes the model as a method has wrapped it, and returns the loss of the batch.
        precision: As in `hvd-gossip train`.
        batch_size: The number of samples in a pass.
        clip_norm: The limit of the gradients' norm, or 0.
        passes: The number of backward passes in a step.
    """

    model: nn.Module
    optimizer: torch.optim.Optimizer
    loss: Callable[[nn.Module], Tensor]
    precision: str
    batch_size: int
    clip_norm: float = 0.0
    passes: int = 1


class Block(nn.Module):
    """A layer of GPT-2, with PyTorch's fused attention."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.project = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 3 * width))
        self.combine = nn.Linear(width, width)
        self.mlp = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        )

    def forward(self, x: Tensor) -> Tensor:
        queries, keys, values = self.project(x).unflatten(-1, (3, -1, HEAD_WIDTH)).permute(2, 0, 3, 1, 4)
        attended = F.scaled_dot_product_attention(queries, keys, values, is_causal=True)
        x = x + self.combine(attended.transpose(1, 2).flatten(2))
        return x + self.mlp(x)


class GPT(nn.Module):
    """GPT-2 without dropout. Its output layer shares the weights of the embedding."""

    def __init__(self, width: int, depth: int, words: int, length: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(words, width)
        self.positions = nn.Parameter(torch.zeros(length, width))
        self.blocks = nn.Sequential(*(Block(width) for _ in range(depth)), nn.LayerNorm(width))
        nn.init.normal_(self.embedding.weight, std=0.02)

    def forward(self, tokens: Tensor) -> Tensor:
        hidden = self.blocks(self.embedding(tokens) + self.positions)
        return F.linear(hidden, self.embedding.weight).flatten(0, 1)


def classifier(model: nn.Module, optimizer: torch.optim.Optimizer, inputs: Tensor, labels: Tensor) -> Workload:
    """Return training by cross entropy, with autocast on a GPU."""
    precision = choose_precision("auto", devices.capability(inputs.device), model, is_simulated=False)

    def loss(wrapped: nn.Module) -> Tensor:
        with autocast(inputs.device, precision):
            return F.cross_entropy(wrapped(inputs), labels)

    return Workload(model, optimizer, loss, precision, len(inputs))


def language_model(batch_size: int | None, width: int, depth: int, words: int = 50304, length: int = 1024) -> Workload:
    """Return a GPT with fused AdamW and clipping."""
    model = GPT(width, depth, words, length)
    optimizer = torch.optim.AdamW(model.parameters(), LEARNING_RATE, fused=True)
    tokens = torch.randint(words, (batch_size or 8, length))
    return classifier(model, optimizer, tokens, tokens.roll(-1).flatten())._replace(clip_norm=1.0)


def image_model(batch_size: int | None) -> Workload:
    """Return ResNet-50 in the channels-last format, with SGD and momentum."""
    shape = (3, 224, 224)
    model = resnet50(shape, 1000).to(memory_format=torch.channels_last)
    optimizer = torch.optim.SGD(model.parameters(), LEARNING_RATE, momentum=0.9)
    images = torch.randn(batch_size or 128, *shape).contiguous(memory_format=torch.channels_last)
    return classifier(model, optimizer, images, torch.randint(1000, (len(images),)))


MODELS: dict[str, Callable[[int | None], Workload]] = {
    "resnet50": image_model,
    "gpt2": partial(language_model, width=768, depth=12),
    "gpt1b": partial(language_model, width=2048, depth=20),
    "tiny": partial(language_model, width=64, depth=2, words=512, length=8),
}


def task_model(path: str, folder: str | None, batch_size: int | None, device: torch.device) -> Workload:
    """Return the default model of a task file, with its recipe as `hvd-gossip train` applies it."""
    config = TrainConfig(task=path, data=DataConfig(folder=folder, batch_size=batch_size))
    with warnings.catch_warnings():
        # These warnings are about epochs and learning rates, which a timing does not have.
        warnings.filterwarnings("ignore", "--")
        setup = setups.build(config, 1)
    model, setup = build_model(setup, device, devices.capability(device))
    config = setup.config
    computation = Computation(setup, model, device, config.precision)
    optimizer = local_optimizer(config, setup.task, model, LEARNING_RATE)
    inputs, targets = full_batch(setup, device)
    loss = partial(computation.loss, inputs=inputs, targets=targets)
    data = config.data
    clip_norm = config.optimizer.clip_norm
    return Workload(model, optimizer, loss, config.precision, data.batch_size, clip_norm, data.accumulation)


def build(name: str, folder: str | None, batch_size: int | None, device: torch.device) -> Workload:
    """Return one of `MODELS`, or the model of a task file."""
    if name not in MODELS:
        return task_model(name, folder, batch_size, device)
    torch.manual_seed(0)
    with device:
        return MODELS[name](batch_size)
