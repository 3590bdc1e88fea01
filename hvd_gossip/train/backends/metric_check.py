"""Checks that a `Metric` gives each sample its own value. A mean over batches is not the score of the test set."""

from __future__ import annotations

import contextlib
import warnings
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from hvd_gossip.tasks import ACCURACY, Metric, Task
from hvd_gossip.tasks.base import SampleError
from hvd_gossip.tasks.datasets import targets_of
from hvd_gossip.tasks.fingerprints import spread_indices
from hvd_gossip.train.backends.evaluation import BATCH_SIZE, is_close, read_batch, widened
from hvd_gossip.train.backends.totals import mean_metrics
from hvd_gossip.utils.batches import call_model, copy_batch, map_tensors
from hvd_gossip.utils.torch_internals import tree_map

__all__ = ["check_per_sample"]

SAMPLES = 23
"""Other dimensions than that of the samples rarely have this size."""
TOLERANCE = 1e-2
"""Of the largest value. Sums in 16 bits depend on the size of the batch."""

Results = tuple[Any, Any]
"""The outputs and the targets of a batch."""


def check_per_sample(model: nn.Module, task: Task, device: torch.device, precision: str = "fp32") -> None:
    """Try each `Metric` of a task on a test batch and on parts of it.

    Raises:
        SampleError: The value of a sample depends on the other samples of its batch.
    """

    def compute(indices: list[int]) -> Results:
        inputs, targets, _ = read_batch(task, indices, device)
        return widened(call_model(model, model, inputs), precision), targets_of(inputs, targets)

    count = min(SAMPLES, len(task.test), task.test_batch_size or BATCH_SIZE)
    indices = spread_indices(len(task.test), range(count))
    model.eval()
    for name, metric in mean_metrics(task).items():
        with warnings.catch_warnings(action="ignore"):
            is_wrong = count > 1 and metric is not ACCURACY and depends_on_batch(metric, compute, indices)
        if is_wrong:
            raise SampleError(
                f"the value of the metric {name!r} for a sample depends on the other samples of its batch, so its mean "
                "is not the score of the test set. Use an object with update, compute and reset."
            )


def depends_on_batch(metric: Metric, compute: Callable[[list[int]], Results], indices: list[int]) -> bool:
    """Return whether parts of a batch get other values than they have in the whole batch."""
    count = len(indices)
    half = count // 2
    outputs, targets = compute(indices)
    # An untrained model may predict one class for all samples, which gives an F1 score of 0 in every part.
    for results in (outputs, targets), (map_tensors(randomized, outputs), targets):
        whole = values_of(metric, results, count)
        if whole is None or differ(whole, values_of(metric, results, count)):
            continue
        for part in slice(0, half), slice(half, count), slice(0, 1):
            rows = tree_map(partial(rows_of, part, count), results, is_leaf=partial(has_rows, count))
            if differ(whole[part], values_of(metric, rows, len(whole[part]))):
                return True
    # The model itself may have computed one value for the batch. Its outputs for a sample may depend on padding.
    whole = values_of(metric, (outputs, targets), count)
    if whole is None or half < 2 or len(whole.unique()) > 1:
        return False
    first = values_of(metric, compute(indices[:half]), half)
    return first is not None and len(first.unique()) == 1 and not is_close(first, whole[:half])


def values_of(metric: Metric, results: Results, count: int) -> Tensor | None:
    """Return a metric's values, or None if it does not take these results, which need not be a valid batch."""
    with contextlib.suppress(Exception):
        return metric.per_sample(*copy_batch(results)).double().reshape(count)
    return None


def differ(first: Tensor, second: Tensor | None) -> bool:
    """Return whether there are other values, by more than rounding."""
    return second is not None and not is_close(second, first, TOLERANCE)


def randomized(value: Any) -> Any:
    """Return random numbers between -1 and 1 in place of a dense tensor of floats."""
    is_dense = isinstance(value, Tensor) and value.layout == torch.strided and not value.is_nested
    return torch.empty_like(value).uniform_(-1, 1) if is_dense and value.is_floating_point() else value


def has_rows(count: int, value: Any) -> bool:
    """Return whether a value has an item for each sample."""
    if isinstance(value, Tensor):
        return value.layout == torch.strided and not value.is_nested and value.shape[:1] == (count,)
    return type(value) in (list, tuple) and len(value) == count > 2


def rows_of(part: slice, count: int, value: Any) -> Any:
    """Return the items of some samples, or the whole value if it has none."""
    return value[part] if has_rows(count, value) else value
