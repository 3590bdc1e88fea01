"""What all methods of a benchmark share: the task, the initial model, the batches, the schedule and the target."""

from __future__ import annotations

import math
from collections.abc import Iterator
from functools import partial
from itertools import chain, count

import torch
from torch import Tensor, nn

from hvd_gossip import tasks
from hvd_gossip.balance.loader import BalancedLoader
from hvd_gossip.bench.methods import MakeOptimizer
from hvd_gossip.bench.options import BenchConfig
from hvd_gossip.comm.runtime.collective_checks import collective_error
from hvd_gossip.tasks import Metric, Task
from hvd_gossip.tasks.base import skew_labels
from hvd_gossip.tasks.text import PERPLEXITY
from hvd_gossip.train.backends.loading import loader_options
from hvd_gossip.train.backends.sampling import Batches
from hvd_gossip.train.optimizers import create_optimizer
from hvd_gossip.train.options import DataConfig, OptimizerConfig
from hvd_gossip.utils import spec_string

__all__ = ["Workload", "full_accuracy", "rate_factor"]

WARMUP_PART = 0.1
ACCURACY_MARGIN = 0.005
LOSS_MARGIN = 0.015


def rate_factor(progress: float) -> float:
    """Return the learning rate as a fraction of its peak: a linear warmup, and then a cosine decay to zero.

    Args:
        progress: the part of the schedule that is done, from 0 to 1.

    Example:
        >>> [round(rate_factor(progress), 3) for progress in (0.05, 0.1, 0.55, 1.0)]
        [0.5, 1.0, 0.5, 0.0]
    """
    if progress < WARMUP_PART:
        return progress / WARMUP_PART
    decayed = min(1.0, (progress - WARMUP_PART) / (1 - WARMUP_PART))
    return (1 + math.cos(math.pi * decayed)) / 2


def full_accuracy(metric: Metric, reference: float) -> float:
    """Return the worst value of a metric that counts as equal to that of a reference run.

    The margin is 0.5 points for a percentage, 1.5 % of the loss for a perplexity, and otherwise 1.5 % of the value.

    Example:
        >>> round(full_accuracy(tasks.ACCURACY, 0.9), 4), round(math.log(full_accuracy(PERPLEXITY, math.exp(2))), 4)
        (0.895, 2.03)
    """
    if metric.name == PERPLEXITY.name:
        return reference ** (1 + LOSS_MARGIN)
    margin = ACCURACY_MARGIN if metric.unit == "%" else LOSS_MARGIN * abs(reference)
    return reference - margin if metric.higher_is_better else reference + margin


class Workload:
    """A task with its model and learning rate, divided among some ranks.

    Args:
        config: the options, with a task.
        size: the number of ranks.

    Raises:
        ValueError: the data or the model is not there, or there are too few samples.
    """

    def __init__(self, config: BenchConfig, size: int) -> None:
        assert config.task is not None
        self._config = config
        self._size = size
        self.task: Task = tasks.load(config.task, config.folder)
        if config.validation:
            self.task = tasks.hold_out(self.task, config.validation, config.seed)
        self.model = config.model or self.task.model
        self.lr = float(config.lr or self.task.recipe.for_model(self.model).lr)
        spec_string.check_choice("model", self.model, self.task.models)
        if len(self.task.train) < size * config.batch_size:
            raise ValueError(
                f"Task {self.task.name!r} has too few samples for one batch per rank. Reduce --batch_size."
            )
        if config.dirichlet:
            skew_labels(self.task)

    def new_model(self, seed: int) -> nn.Module:
        """Return the initial model of a seed."""
        torch.manual_seed(seed)
        return self.task.models[self.model]()

    def local_optimizer(self) -> MakeOptimizer:
        """Return the optimizer that the task's recipe is meant for, without weight decay."""
        return partial(create_optimizer, OptimizerConfig(name=self.task.recipe.optimizer), lr=self.lr)

    def batches(self, seed: int, rank: int) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield a rank's whole batches, epoch after epoch."""
        task = self.task
        own = torch.Generator().manual_seed((seed + 1) * self._size + rank)
        for samples in self._samples(seed, rank):
            inputs, targets = task.train.__getitems__(samples)
            yield task.augment(inputs, own) if task.augment else inputs, targets

    def _samples(self, seed: int, rank: int) -> Iterator[list[int]]:
        batch_size = self._config.batch_size
        steps = len(self.task.train) // (self._size * batch_size)
        if self._config.dirichlet:
            data = DataConfig(batch_size=batch_size, dirichlet=self._config.dirichlet)
            skewed = Batches(self.task, data, self._size, rank, seed, length=steps * batch_size * self._size)
            yield from chain.from_iterable(map(skewed.epoch, count()))
        common = torch.Generator().manual_seed(seed)
        while True:
            shard = torch.randperm(len(self.task.train), generator=common)[rank :: self._size]
            yield from shard[: steps * batch_size].view(steps, batch_size).tolist()

    def balanced_batches(self, seed: int, rank: int) -> Iterator[tuple[Tensor, Tensor, float]]:
        """Yield a rank's parts of the global batches with their weights. The first epoch is that of `batches`."""
        if self._config.dirichlet:
            raise collective_error("balanced=true cannot be combined with --dirichlet. Remove one of them.")
        task = self.task
        own = torch.Generator().manual_seed((seed + 1) * self._size + rank)
        options = loader_options(0, seed, rank)
        loader = BalancedLoader(task.train, self._config.batch_size, shuffle=True, seed=seed, drop_last=True, **options)
        while True:
            for inputs, targets in loader:
                yield task.augment(inputs, own) if task.augment else inputs, targets, loader.weight
