"""The loss and the metrics of one model, accumulated over batches and merged over ranks."""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hvd_gossip.comm.runtime.world import World
from hvd_gossip.tasks import Metric, Task
from hvd_gossip.tasks.base import SampleError
from hvd_gossip.tasks.labels import integer_labels
from hvd_gossip.tasks.metrics import Accumulator, parts_of, state_merges
from hvd_gossip.tasks.user_module import explained
from hvd_gossip.train.process_group import from_first
from hvd_gossip.train.records.entries import Scores

__all__ = ["LoadedBatch", "Totals", "batch_totals", "can_be_divided", "count_sums", "mean_metrics"]

State = tuple[Tensor, dict[str, dict[str, Any]]]
"""The sums of `Totals`, and the state of each metric object."""


class LoadedBatch(NamedTuple):
    """A batch of the test set with the indices of its samples, whose number no shape tells for sure."""

    inputs: Any
    targets: Any
    indices: list[int]


def mean_metrics(task: Task) -> dict[str, Metric]:
    """Return the metrics that are means over samples, by name."""
    return {name: part for name, part in parts_of(task.metric).items() if isinstance(part, Metric)}


def can_be_divided(task: Task) -> bool:
    """Return whether ranks can evaluate parts of the test set, and merge the states of all metrics."""
    return all(isinstance(part, Metric) or state_merges(part) for part in parts_of(task.metric).values())


def count_sums(task: Task) -> int:
    """Return the length of `batch_totals`."""
    return 4 + len(mean_metrics(task))


def batch_totals(task: Task, outputs: Any, targets: Any, samples: int, device: torch.device) -> Tensor:
    """Return the sums of a batch as float64. This works under `vmap`, and does not wait for a GPU.

    They are the weighted loss, its weight, the samples, the samples with a label, and the values of each `Metric`.
    """
    labels = integer_labels(targets)
    if labels is not None and len(labels) == samples:
        has_label = task.batch_weight.counts(labels).unsqueeze(-1).flatten(1).any(1)
    else:
        has_label = torch.ones(samples, dtype=torch.bool, device=device)
    sums = [*weighted_loss(task, outputs, targets, samples, device), has_label.new_full((), samples, dtype=torch.int64)]
    sums.append(has_label.sum())
    for name, metric in mean_metrics(task).items():
        with explained(f"the metric {name!r} failed"):
            values = metric.per_sample(outputs, targets)
        if not isinstance(values, Tensor) or values.numel() != samples:
            found = f"shape {tuple(values.shape)}" if isinstance(values, Tensor) else type(values).__name__
            raise SampleError(
                f"the metric {name!r} must return a tensor with one number per sample, but returned {found} for "
                f"{samples} samples. For other metrics, use an object with update, compute and reset."
            )
        sums.append(values.to(device).double().flatten().where(has_label, 0).sum())
    return torch.stack([value.double() for value in sums])


def weighted_loss(task: Task, outputs: Any, targets: Any, samples: int, device: torch.device) -> tuple[Tensor, Tensor]:
    """Return the loss of a batch times its weight, and the weight. Both are 0 for a batch without labels."""
    function = task.loss if task.test_loss == "same" else task.test_loss
    if function is None:
        zero = torch.zeros((), device=device)
        return zero, zero
    loss = function(outputs, targets).to(device).double().reshape(())
    weight = task.batch_weight(targets, samples) * torch.ones_like(loss)
    return (loss * weight).where(weight > 0, 0), weight


class Totals:
    """What the evaluation of one model has accumulated.

    Args:
        task: has the loss and the metrics.
        device: of the model.
        sums: the tensor to which `batch_totals` are added (default: a new one).
    """

    def __init__(self, task: Task, device: torch.device, sums: Tensor | None = None) -> None:
        self._task = task
        self._device = device
        self.sums = torch.zeros(count_sums(task), dtype=torch.float64, device=device) if sums is None else sums
        parts = parts_of(task.metric).items()
        self.objects = {name: Accumulator(part, device) for name, part in parts if not isinstance(part, Metric)}
        self._is_empty = True

    def update_sums(self, outputs: Any, targets: Any, samples: int) -> None:
        """Add a batch to the loss and to each `Metric`."""
        self.sums += batch_totals(self._task, outputs, targets, samples, self._device)

    def update_objects(self, outputs: Any, targets: Any) -> None:
        """Add a batch to the metric objects."""
        self._is_empty = False
        for name, accumulator in self.objects.items():
            with explained(f"the metric {name!r} failed in update(logits or outputs, labels or targets)"):
                accumulator.update(outputs, targets)

    def compute(self) -> Scores:
        """Return the scores of all batches so far."""
        loss, weight, samples, labeled, *sums = self.sums.tolist()
        totals = dict(zip(mean_metrics(self._task), sums, strict=True))
        metrics: dict[str, Any] = {}
        for name, part in parts_of(self._task.metric).items():
            with explained(f"the metric {name!r} failed"):
                if name in totals:
                    entries = [(name, float(part.finish(totals[name] / labeled)) if labeled else math.nan)]
                else:
                    entries = self.objects[name].compute(name, getattr(self._task.metric, "is_named", True))
            for key, value in entries:
                if key in metrics:
                    raise SampleError(f"two metrics have the name {key!r}. Rename one of them.")
                metrics[key] = value
        mean = loss / weight if weight else math.nan
        return Scores(None if self._task.test_loss is None else mean, metrics, int(samples))

    def compute_on(self, ranks: World, size: int) -> Scores | None:
        """Return the scores of the batches of all ranks, or None if fewer than `size` are left. All ranks call this."""
        states = {name: accumulator.state() for name, accumulator in self.objects.items()}
        merged = ranks.reduce(None if self._is_empty else (self.sums.cpu(), states), self._merge)

        def compute() -> Scores | None:
            if ranks.size < size:
                return None
            sums, states = merged
            self.sums = sums
            for name, state in states.items():
                self.objects[name].load(state)
            return self.compute()

        scores: Scores | None = from_first(ranks, compute)
        return scores if ranks.size == size else None

    def _merge(self, first: State | None, second: State | None) -> State | None:
        if first is None or second is None:
            return first or second
        states = {name: each.merge(first[1][name], second[1][name]) for name, each in self.objects.items()}
        return first[0] + second[0], states
