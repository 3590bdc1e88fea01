"""Runs that diverge: a loss or a parameter is no longer a finite number."""

from __future__ import annotations

import math
import time
import warnings
from collections.abc import Callable, Iterable
from itertools import chain
from typing import Any, NamedTuple

import torch

from hvd_gossip.tasks import Samples, is_user_task
from hvd_gossip.tasks.validation import SelectedSamples
from hvd_gossip.train.backends.base import Backend
from hvd_gossip.train.backends.evaluation import test_batches
from hvd_gossip.train.backends.sampling import Batches
from hvd_gossip.train.records.entries import loss_name
from hvd_gossip.train.setup import Setup

__all__ = ["Divergence", "DivergenceCheck"]

SEARCH_SECONDS = 10.0
"""How long samples are searched for NaN, while all other ranks wait."""


class Divergence(NamedTuple):
    """Where a run has diverged.

    Attributes:
        step: the first step with a loss that was not finite, counted from 1, or the one after which parameters were.
        rank: the replica with that loss; None where only parameters are not finite.
        lr: the learning rate of the step.
    """

    step: int
    rank: int | None
    lr: float

    def __str__(self) -> str:
        what = "parameters were" if self.rank is None else f"the loss of rank {self.rank} was"
        return f"{what} not finite in step {self.step}"


class DivergenceCheck:
    """Finds out whether a run has diverged, and tells it once.

    Args:
        setup: of the run.
        backend: the replicas.
        rate: return the learning rate of a step, counted from 0.
    """

    def __init__(self, setup: Setup, backend: Backend, rate: Callable[[int], float]) -> None:
        self._backend, self._rate, self._is_located = backend, rate, False
        # The readers of the package's own tasks let no NaN through.
        self._setup, self._may_hold_nan, self._has_searched_test = setup, is_user_task(setup.config.task), False

    def is_seen(self) -> bool:
        """Return whether a newest loss of this process is not finite; False once that is known to all processes."""
        return not self._is_located and not all(map(math.isfinite, self._backend.newest_losses()))

    def is_in(self, record: dict[str, Any]) -> bool:
        """Return whether the record of an epoch shows it, the same on all processes; False once it is known."""
        return not self._is_located and not math.isfinite(record["train_loss"] + record["consensus_distance"])

    def locate(self, steps: int, taken: int) -> Divergence:
        """Return where the run has diverged; all processes call it.

        Args:
            steps: steps before this epoch.
            taken: steps of this epoch.
        """
        self._is_located = True
        group = self._backend.group
        own = [
            (int(steps_of_replica[0]), group.rank + index)
            for index, losses in enumerate(self._backend.losses())
            if len(steps_of_replica := torch.nonzero(~losses.isfinite()))
        ]
        step, rank = min((first for firsts in group.allgather(own) for first in firsts), default=(taken - 1, None))
        return Divergence(steps + step + 1, rank, self._rate(steps + step))

    def explain(self, found: Divergence, epoch: int) -> tuple[str, str]:
        """Return what has happened in an epoch with its likely cause, and what to do about it."""
        task, name = self._setup.task, self._setup.config.task
        if self._may_hold_nan and (sample := find_nan(task.train, "training", self._batch_of(found, epoch))):
            return f"{found}, and in task {name} {sample}", "Fix the data"
        if found.step == 1 and found.rank is not None:
            return f"{found}, before any update", "Check the data, the model and the loss"
        return f"{found}, at learning rate {found.lr:g}", "Lower --lr.base"

    def _batch_of(self, found: Divergence, epoch: int) -> list[list[int]]:
        """Return the batch of the step, as it is where replicas have shards, for a search to begin with."""
        config, backend = self._setup.config, self._backend
        step = found.step - 1 - epoch * backend.steps_per_epoch
        shard = Batches(self._setup.task, config.data, backend.replicas, found.rank or 0, config.seed)
        return shard.indices(epoch)[step : step + 1]

    def warn_of_test_set(self, record: dict[str, Any]) -> None:
        """Warn once if an evaluation is not finite, and a sample that it has used is not either."""
        task = self._setup.task
        is_finite = all(math.isfinite(record.get(name, 0)) for name in (task.metric.name, loss_name(task.metric)))
        if is_finite or self._has_searched_test or not self._may_hold_nan or self._backend.group.rank:
            return
        self._has_searched_test = True
        if sample := find_nan(task.test, "test"):
            warnings.warn(f"the evaluation is not finite, and in task {self._setup.config.task} {sample}", stacklevel=2)


def find_nan(samples: Samples, kind: str, first: Iterable[list[int]] = ()) -> str | None:
    """Return which sample has a number that is not finite, or None if none is found in time.

    Args:
        samples: that are searched.
        kind: "training" or "test".
        first: batches to begin with.
    """
    end = time.monotonic() + SEARCH_SECONDS
    with torch.random.fork_rng(devices=[]):
        for indices in chain(first, test_batches(len(samples))):
            for index in indices if not_finite(samples, indices) else ():
                if what := not_finite(samples, [index]):
                    # The user knows the numbers that samples had before some were held out.
                    while isinstance(samples, SelectedSamples):
                        kind, index, samples = "training", int(samples.indices[index]), samples.samples
                    return f"{kind} sample {index} has {what}"
            if time.monotonic() > end:
                break
    return None


def not_finite(samples: Samples, indices: list[int]) -> str | None:
    """Return what is not finite in a batch, if anything."""
    for part, values in zip(("input", "target"), samples.__getitems__(indices), strict=True):
        if isinstance(values, torch.Tensor) and not (dense := values.to_dense()).isfinite().all():
            return f"{'NaN' if dense.isnan().any() else 'infinity'} in its {part}"
    return None
