"""Metrics of a whole test set: several at once, and objects with the interface of torchmetrics."""

from __future__ import annotations

import copy
import operator
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from hvd_gossip.tasks.base import Metric, SampleError, Samples, logits_of
from hvd_gossip.tasks.labels import labels_of
from hvd_gossip.utils.batches import map_tensors, on_device

__all__ = ["LOSS", "Accumulator", "MetricSet", "adapted", "as_metric", "first_only", "parts_of", "state_merges"]

Merge = Callable[[Any, Any], Any]
MERGES: dict[str, Merge] = {
    "dim_zero_sum": operator.add,
    "dim_zero_max": torch.maximum,
    "dim_zero_min": torch.minimum,
    "dim_zero_cat": lambda first, second: torch.cat([first, second]),
}
"""How two tensors of a state are joined, by the name of the function that torchmetrics has for `dist_reduce_fx`."""


@dataclass(frozen=True)
class MetricSet(Metric):
    """All metrics of a task file. Its name, direction and unit are those of the first, by which a run is judged.

    Attributes:
        parts: a `Metric` or an object with `update`, `compute` and `reset` for each name.
        is_named: whether the user has chosen these names, which then precede the keys of a dict from `compute`.
    """

    per_sample: Any = None
    parts: Mapping[str, Any] = field(default_factory=dict, hash=False)
    is_named: bool = True


LOSS = MetricSet("loss", higher_is_better=False)
"""Judges a run by its test loss."""


def parts_of(metric: Metric) -> Mapping[str, Any]:
    """Return what an evaluation has to compute, by name."""
    return metric.parts if isinstance(metric, MetricSet) else {metric.name: metric}


def first_only(metric: Metric) -> Metric:
    """Return the metric by which a run is judged without the others."""
    return replace(metric, parts=dict(list(metric.parts.items())[:1])) if isinstance(metric, MetricSet) else metric


def adapted(metric: Any, test: Samples) -> Any:
    """Return the metric for another test set."""
    if isinstance(metric, MetricSet):
        return replace(metric, parts={name: adapted(part, test) for name, part in metric.parts.items()})
    return metric.adapt(test) if isinstance(metric, Metric) and metric.adapt else metric


def as_metric(given: Any) -> Metric:
    """Return the `metric` of a task file as a `Metric`.

    Raises:
        ValueError: it is of another kind, or does not tell whether higher values are better.
    """
    if isinstance(given, Metric):
        return given
    # The members of a collection can be merged over ranks. A subclass may do more in `update` than to call them.
    is_named = isinstance(given, Mapping) or type(given).__name__ == "MetricCollection"
    parts = dict(given.items()) if is_named else {type(given).__name__: given}
    for part in parts.values() or [given]:
        has_methods = all(callable(getattr(part, name, None)) for name in ("update", "compute", "reset"))
        if isinstance(part, type) or not (has_methods or isinstance(part, Metric)):
            raise SampleError(
                "metric must be an hvd_gossip.tasks.Metric, an object with the methods update, compute and reset, or "
                f"a dict of these, but got {type(part).__name__}."
            )
    name, first = next(iter(parts.items()))
    members = first.values() if isinstance(first, nn.ModuleDict) else ()
    direction = getattr(first, "higher_is_better", getattr(next(iter(members), None), "higher_is_better", None))
    if direction is None:
        raise SampleError(
            f"the run is judged by the metric {name!r}, which does not say whether higher values are better. Set "
            "higher_is_better = True or False in its class or in a subclass, or put another metric first."
        )
    unit = first.unit if isinstance(first, Metric) else ""
    return MetricSet(name, higher_is_better=bool(direction), unit=unit, parts=parts, is_named=is_named)


def state_merges(metric: Any) -> dict[str, Merge] | None:
    """Return how each state of a torchmetrics object is joined with that of other samples, or None if it cannot be."""
    reductions = getattr(metric, "_reductions", None)
    # Wrappers keep their state in other metrics, and may depend on the order of the batches.
    if not reductions or any(hasattr(child, "compute") for child in metric.children()):
        return None
    merges = {}
    for name, reduction in reductions.items():
        kind = getattr(reduction, "__name__", "")
        if isinstance(getattr(metric, name), list):
            if reduction is not None and kind != "dim_zero_cat":
                return None
            merges[name] = operator.add
        elif kind in MERGES:
            merges[name] = MERGES[kind]
        else:
            return None
    return merges


class Accumulator:
    """An empty copy of a metric object, for one pass of one model over the test set.

    Args:
        metric: has the methods `update`, `compute` and `reset`.
        device: of the model.
    """

    def __init__(self, metric: Any, device: torch.device) -> None:
        copies: dict[int, Any] = {}
        self._metric = copy.deepcopy(metric, copies)
        self._device = device
        for value in copies.values():
            if isinstance(value, nn.Module):
                value.to(device)
                # Otherwise, torchmetrics waits for all ranks in `compute` if torch.distributed is running.
                if hasattr(value, "distributed_available_fn"):
                    vars(value)["distributed_available_fn"] = lambda: False
        self._metric.reset()
        self._merges = state_merges(self._metric) or {}

    def update(self, outputs: Any, targets: Any) -> None:
        """Add a batch: its logits and its labels where it has them, and otherwise all outputs and targets."""
        logits = logits_of(outputs)
        labels = labels_of(targets)
        self._metric.update(outputs if logits is None else logits, targets if labels is None else labels)

    def state(self) -> dict[str, Any]:
        """Return the states that can be merged, in main memory."""
        # A view would be pickled with all of its storage.
        states = {name: getattr(self._metric, name) for name in self._merges}
        return dict(map_tensors(lambda tensor: tensor.to("cpu", copy=True), states))

    def merge(self, first: dict[str, Any], second: dict[str, Any]) -> dict[str, Any]:
        """Return the state of the samples of two states."""
        return {name: merge(first[name], second[name]) for name, merge in self._merges.items()}

    def load(self, state: dict[str, Any]) -> None:
        """Continue with a merged state."""
        for name, value in on_device(state, self._device).items():
            setattr(self._metric, name, value)

    def compute(self, name: str, is_named: bool) -> list[tuple[str, Any]]:
        """Return the name and the value of each entry for a record."""
        result = self._metric.compute()
        if not isinstance(result, Mapping):
            return [(name, as_numbers(result))]
        return [(f"{name}_{key}" if is_named else str(key), as_numbers(value)) for key, value in result.items()]


def as_numbers(value: Any) -> Any:
    """Return the result of a metric as a float, or as nested lists of them.

    Example:
        >>> as_numbers(torch.tensor([3])), as_numbers((torch.ones(2), np.float32(2)))
        (3.0, [[1.0, 1.0], 2.0])
    """
    if isinstance(value, Tensor | np.ndarray):
        value = value.squeeze().tolist()
    return list(map(as_numbers, value)) if isinstance(value, list | tuple) else float(value)
