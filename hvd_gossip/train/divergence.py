"""Runs that diverge: a loss or a parameter is no longer a finite number, or the loss has exploded."""

from __future__ import annotations

import math
import time
import warnings
from collections.abc import Callable, Iterable, Mapping
from itertools import chain, islice
from typing import Any, NamedTuple

import torch

from hvd_gossip.algorithms.base import Algorithm, is_built_in
from hvd_gossip.algorithms.gossip import has_equal_replicas
from hvd_gossip.tasks import Metric, Samples, is_user_task
from hvd_gossip.tasks.validation import SelectedSamples
from hvd_gossip.train.backends.base import Backend
from hvd_gossip.train.backends.step_losses import Losses
from hvd_gossip.train.records.entries import loss_name
from hvd_gossip.train.setup import Setup
from hvd_gossip.utils.batches import tensors_of

__all__ = ["Divergence", "DivergenceCheck"]

SEARCH_SECONDS = 10.0
"""How long samples are searched for NaN, while all other ranks wait."""
SEARCH_BATCH = 128
RECENT_STEPS = 8
"""An overflow that the scaler skips, or a huge loss, may come from one batch. This many in a row do not."""
EXPLOSION = 1e4
WORSENING = 10
"""Factors over the first loss, or over 1 if that is smaller, at which a run has diverged or ends with a warning."""
APART = 1e-3
"""A consensus distance that rounding does not explain."""
FAR_WORSE = 0.1
"""The difference between the averaged model and its replicas that gets a warning, for a metric in percent."""
MASK_ADVICE = "If the loss masks labels by hand and a batch can have none, declare that with Task.batch_weight"


class Divergence(NamedTuple):
    """Where a run has diverged.

    Attributes:
        step: the first step with a loss that was not finite, counted from 1, or the one after which parameters were.
        rank: the replica with that loss; None where only parameters are not finite.
        lr: the learning rate of the step.
        loss: that loss, if it has exploded but is finite.
    """

    step: int
    rank: int | None
    lr: float
    loss: float | None = None

    def entry(self) -> dict[str, Any]:
        """Return the entry of the run's last record."""
        return {name: value for name, value in self._asdict().items() if name != "loss" or value is not None}

    def __str__(self) -> str:
        if self.loss is not None:
            return f"the loss of rank {self.rank} exploded to {self.loss:.3g} in step {self.step}"
        what = "parameters were" if self.rank is None else f"the loss of rank {self.rank} was"
        return f"{what} not finite in step {self.step}"


class DivergenceCheck:
    """Finds out whether a run has diverged, and tells it once.

    Args:
        setup: of the run.
        backend: the replicas.
        rate: return the learning rate of a step, counted from 0.

    Attributes:
        first_loss: the largest absolute loss of a replica before any update, or None until an epoch has ended.
    """

    def __init__(self, setup: Setup, backend: Backend, rate: Callable[[int], float]) -> None:
        self._backend, self._rate, self._is_located = backend, rate, False
        # The readers of the package's own tasks let no NaN through.
        self._setup, self._may_hold_nan, self._has_searched_test = setup, is_user_task(setup.config.task), False
        self.first_loss: float | None = None
        self._has_warned: set[str] = set()

    def is_seen(self) -> bool:
        """Return whether a newest loss of this process is not finite; False once that is known to all processes."""
        newest = [] if self._is_located else self._backend.newest_losses()
        if all(map(math.isfinite, newest)):
            return False
        if not self._backend.skips_overflows:
            return True
        [losses] = self._backend.losses()
        recent = losses.labeled().values[-RECENT_STEPS:]
        return len(recent) == RECENT_STEPS and not recent.isfinite().any()

    def is_in(self, record: dict[str, Any]) -> bool:
        """Return whether an epoch that has ended shows it; False once it is known. All processes call this."""
        if self._is_located:
            return False
        group = self._backend.group
        if self.first_loss is None:
            labeled = [losses.labeled().values for losses in self._backend.losses()]
            own = [abs(float(values[0])) for values in labeled if len(values)]
            self.first_loss = max(filter(math.isfinite, chain(*group.allgather(own))), default=0.0)
        if not math.isfinite(record["consensus_distance"]):
            return True
        counted = [losses.labeled().values for losses in self._backend.losses()]
        is_lasting = any(self._first_lasting(losses) is not None for losses in counted)
        lasting, batches = group.allreduce_sum([is_lasting, sum(map(len, counted))], "look at its losses")
        # A short epoch may have no labels, and so no loss.
        return lasting > 0 or (batches > 0 and not math.isfinite(record["train_loss"]))

    def _first_lasting(self, losses: torch.Tensor) -> int | None:
        """Return from which step of the epoch on a replica's losses have all been huge or not finite, if they have."""
        limit = math.inf if self.first_loss is None else EXPLOSION * max(1.0, self.first_loss)
        sound = torch.nonzero(losses.isfinite() & (losses <= limit))
        first = int(sound[-1]) + 1 if len(sound) else 0
        return first if len(losses) - first >= max(1, min(RECENT_STEPS, len(losses))) else None

    def _first_bad(self, losses: Losses) -> int | None:
        """Return the step of the epoch in which a replica's loss shows that the run has diverged, or None."""
        values = losses.labeled().values
        first = self._first_lasting(values)
        if not self._backend.skips_overflows and len(bad := torch.nonzero(~values.isfinite())):
            first = int(bad[0])
        return None if first is None else int(torch.nonzero(losses.has_labels)[first])

    def locate(self, steps: int, taken: int) -> Divergence:
        """Return where the run has diverged; all processes call it.

        Args:
            steps: steps before this epoch.
            taken: steps of this epoch.
        """
        self._is_located = True
        group = self._backend.group
        own = [
            (math.isfinite(losses.values[first]), first, group.rank + index, float(losses.values[first]))
            for index, losses in enumerate(self._backend.losses())
            if (first := self._first_bad(losses)) is not None
        ]
        is_finite, step, rank, loss = min(chain(*group.allgather(own)), default=(False, taken - 1, None, None))
        return Divergence(steps + step + 1, rank, self._rate(steps + step), loss if is_finite else None)

    def explain(self, found: Divergence, epoch: int) -> tuple[str, str]:
        """Return what has happened in an epoch with its likely cause, and what to do about it."""
        task, name = self._setup.task, self._setup.config.task
        if (
            self._may_hold_nan
            and found.loss is None
            and (sample := find_nan(task.train, "training", self._batch_of(found, epoch)))
        ):
            return f"{found}, and in task {name} {sample}", "Fix the data"
        if self._backend.skips_overflows and found.loss is None:
            return f"{found}, with precision fp16 at learning rate {found.lr:g}", "Use bf16 or fp32, or lower --lr.base"
        if found.step == 1 and found.rank is not None:
            return f"{found}, before any update", "Check the data, the model and the loss"
        may_be_empty = self._may_hold_nan and found.rank is not None and found.loss is None
        return f"{found}, at learning rate {found.lr:g}", "Lower --lr.base" + f". {MASK_ADVICE}" * may_be_empty

    def _batch_of(self, found: Divergence, epoch: int) -> list[list[int]]:
        """Return the batch of the step, as it is where replicas have shards, for a search to begin with."""
        step = found.step - 1 - epoch * self._backend.steps_per_epoch
        return list(islice(self._backend.shards.build(found.rank or 0).epoch(epoch, step), 1))

    def warn_of_epoch(self, record: dict[str, Any]) -> None:
        """Warn once of each sign that a run goes on with a wrong result. All processes call this."""
        backend = self._backend
        if backend.skips_overflows and not self._is_located:
            own = sum(int((~losses.labeled().values.isfinite()).sum()) for losses in backend.losses())
            if skipped := backend.group.allreduce_sum([own], "count its skipped steps")[0]:
                self._warn(
                    "skipped",
                    f"{skipped} batches of epoch {record['epoch']} were skipped, because their loss was not finite "
                    "with precision fp16. If this is frequent, check the data or use --precision bf16.",
                )
        if self._is_located or backend.group.rank:
            return
        self._warn_of_test_set(record)
        self.warn_of_average(record)
        if has_equal_replicas(self._setup.algorithm) and record["consensus_distance"] > APART:
            self._warn("apart", describe_difference(self._setup.algorithm, record["consensus_distance"]))
        is_last = record["epoch"] == self._setup.config.epochs
        if is_last and self.first_loss is not None and record["train_loss"] > WORSENING * max(1.0, self.first_loss):
            self._warn(
                "worse",
                f"The run ends with a training loss of {record['train_loss']:.3g}, although it began with "
                f"{self.first_loss:.3g}. It has probably diverged; lower --lr.base.",
            )

    def _warn(self, kind: str, message: str) -> None:
        if kind not in self._has_warned and self._backend.group.rank == 0:
            self._has_warned.add(kind)
            warnings.warn(message, stacklevel=2)

    def _warn_of_test_set(self, record: dict[str, Any]) -> None:
        """Warn if an evaluation is not finite, and say whether a sample or the precision is the likely cause."""
        task = self._backend.task
        names = (task.metric.name, loss_name(task.metric))
        if not all(math.isfinite(record.get("validation", {}).get(name, 0)) for name in names):
            self._warn("validation", "the evaluation on the validation set is not finite, so the scheduler ignores it.")
        is_finite = all(math.isfinite(record.get(name, 0)) for name in names)
        if is_finite or self._has_searched_test:
            return
        self._has_searched_test = True
        if self._may_hold_nan and (sample := find_nan(task.test, "test")):
            self._warn("test", f"the evaluation is not finite, and in task {self._setup.config.task} {sample}")
        elif self._backend.skips_overflows:
            self._warn("test", "the evaluation is not finite with precision fp16. Use --precision bf16 or fp32.")
        else:
            self._warn("test", f"the evaluation is not finite. Check the loss and the metric. {MASK_ADVICE}.")

    def warn_of_average(self, record: Mapping[str, Any], kind: str = "averaged") -> None:
        """Warn if the average of the last epoch, or the merged model, is far worse than its replicas."""
        metric = self._backend.task.metric
        if record["epoch"] == self._setup.config.epochs and is_far_worse(record, metric) and not self._is_located:
            self._warn(
                "average",
                f"The {kind} model is far worse than its replicas: {metric.name} {metric.text(record[metric.name])} "
                f"against {metric.text(record[f'{metric.name}_mean'])}. Either the replicas are too far apart, so "
                "use a denser graph or a lower --lr.base, or the model has buffers whose mean is not meaningful.",
            )


def describe_difference(algorithm: Algorithm, distance: float) -> str:
    """Return the warning about a centralized algorithm whose replicas are not equal."""
    if is_built_in(algorithm):
        return (
            f"The replicas differ under allreduce (consensus distance {distance:.3g}), which averages only gradients. "
            "The model probably writes to its parameters in the forward pass."
        )
    return (
        f"Algorithm {algorithm.name!r} declares `centralized`, which promises equal replicas, but their consensus "
        f"distance is {distance:.3g}. If they may differ, declare Capabilities(uses_graph=False) instead."
    )


def is_far_worse(record: Mapping[str, Any], metric: Metric) -> bool:
    """Return whether the averaged model is worse than the mean of the replicas by more than chance can explain."""
    replicas = record.get(f"{metric.name}_mean")
    if replicas is None or not math.isfinite(replicas):
        return False
    gap = (replicas - record[metric.name]) * (1 if metric.higher_is_better else -1)
    # Two standard errors of a fraction are at most this large.
    noise = 1 / math.sqrt(record.get("replica_test_samples") or math.inf)
    if metric.unit == "%":
        return not gap <= FAR_WORSE + noise
    return not gap <= (0.5 + 4 * noise) * abs(replicas)


def find_nan(samples: Samples, kind: str, first: Iterable[list[int]] = ()) -> str | None:
    """Return which sample has a number that is not finite, or None if none is found in time.

    Args:
        samples: that are searched.
        kind: "training" or "test".
        first: batches to begin with.
    """
    end = time.monotonic() + SEARCH_SECONDS
    every = range(len(samples))
    with torch.random.fork_rng(devices=[]):
        for indices in chain(first, (list(every[start : start + SEARCH_BATCH]) for start in every[::SEARCH_BATCH])):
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
        for tensor in tensors_of(values):
            dense = tensor.values() if tensor.is_nested else tensor.to_dense()
            if not dense.isfinite().all():
                return f"{'NaN' if dense.isnan().any() else 'infinity'} in its {part}"
    return None
