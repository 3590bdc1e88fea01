"""The weights of the replicas' gradients, with which every label counts the same whatever the number of replicas.

A loss is a mean over the labels of one batch. The *density* of a batch is its number of labels per sample, and its
weight is that density relative to the density of all batches. Where every sample has the same labels, it is exactly 1.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hvd_gossip.algorithms.gossip import Gossip, has_equal_replicas
from hvd_gossip.algorithms.method_choice import Method
from hvd_gossip.tasks.datasets import targets_of
from hvd_gossip.tasks.user_module import explained
from hvd_gossip.tasks.validation import fixed_subset
from hvd_gossip.train.process_group import ProcessGroup
from hvd_gossip.train.setup import Setup
from hvd_gossip.utils.seeding import seeded

__all__ = ["Count", "LabelWeights", "is_known_to_block", "zero_gradients"]

ESTIMATE_SAMPLES = 512
"""The density of the training set is estimated from this many fixed samples."""
UNIT = 1 << 24
"""Labels are added up as integer multiples of 1 / UNIT, so that class weights give the same sum in any order."""


class Count(NamedTuple):
    """The labels and the samples of a replica's step. A task without ignored labels has one of each."""

    labels: float = 1.0
    samples: int = 1

    @property
    def density(self) -> float:
        """The labels per sample."""
        return self.labels / self.samples if self.samples else 0.0


class LabelWeights:
    """Computes the weights. All processes create it together.

    Steps that wait for the mean gradient add up their counts. All others must not wait for all ranks, so they compare
    with the density of the training set. So do fault-tolerant jobs, whose ranks can be in different steps.

    Args:
        setup: The run's configuration and task.
        group: The processes of the run.
    """

    def __init__(self, setup: Setup, group: ProcessGroup) -> None:
        self._group = group
        self._replicas = setup.config.n or 1
        self._is_used = setup.counts_labels and setup.conventions.weighs_labels and self._replicas > 1
        may_wait = setup.config.on_failure == "abort"
        is_gossip = isinstance(setup.algorithm, Gossip)
        self._counts_all_steps = may_wait and has_equal_replicas(setup.algorithm)
        self._counts_blocking_steps = may_wait and is_gossip and setup.conventions.counts_blocking_steps
        self._estimate = [0, 0]
        if self._is_used and not self._counts_all_steps:
            self._estimate = self._total(group.run_collectively(lambda: count_fixed_samples(setup, group)))

    def __call__(self, counts: Sequence[Count], blocks: bool) -> list[float]:
        """Return the weights of this process's replicas in a step. All processes call this, also without a batch.

        Args:
            counts: Those of the replicas.
            blocks: The result of `is_known_to_block`.
        """
        is_exact = self._counts_all_steps or (self._counts_blocking_steps and blocks)
        labels, samples = self._total(counts) if self._is_used and is_exact else self._estimate
        if not labels:
            return [float(count.labels > 0) for count in counts]
        weights = [round(count.labels * UNIT) * samples / (labels * max(1, count.samples)) for count in counts]
        # With rare labels, an estimate could give a replica more than the weight of all replicas together.
        return weights if is_exact else [min(weight, self._replicas) for weight in weights]

    def _total(self, counts: Sequence[Count]) -> list[int]:
        labels = sum(round(count.labels * UNIT) for count in counts)
        samples = sum(count.samples for count in counts)
        return self._group.allreduce_sum([labels, samples], "count the labels of a step")


def is_known_to_block(method: Method, delays: Any) -> bool:
    """Return whether the next step of gossip will wait for its mean gradient. All ranks get the same answer.

    After a late step this is decided only once the gradient is known, and waiting for the counts would end the overlap.

    Args:
        method: The method of the run.
        delays: Its `feedback`. A single replica has none.
    """
    if not isinstance(method.algorithm, Gossip):
        return False
    if not method.may_delay or delays is None:
        return True
    return not (delays.allows_late_step or delays.is_delayed)


def count_fixed_samples(setup: Setup, group: ProcessGroup) -> list[Count]:
    """Return the counts of this process's part of some training batches, which are the same in every run."""
    task = setup.task
    indices = fixed_subset(len(task.train), ESTIMATE_SAMPLES).tolist()
    size = setup.config.data.batch_size or 1
    counts = []
    for start in range(0, len(indices), size)[group.rank :: group.size]:
        own = indices[start : start + size]
        with seeded(start), explained(f"task {setup.config.task} fails on a batch of training samples"):
            targets = targets_of(*task.train.__getitems__(own))
            counts.append(Count(float(task.batch_weight(targets, len(own))), len(own)))
    return counts


@contextmanager
def zero_gradients(parameters: Iterable[Tensor]) -> Iterator[None]:
    """Let the backward passes inside give zeros. Multiplying the loss by 0 would keep the NaN of an empty mean."""
    with ExitStack() as hooks:
        for parameter in parameters:
            if parameter.requires_grad:
                hooks.enter_context(parameter.register_hook(torch.zeros_like))
        yield
