"""Gradient accumulation: the samples of a step are read and computed as several batches."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor

from hvd_gossip.train.backends.label_weights import Count
from hvd_gossip.train.backends.sampling import count_batches, cut_batch

__all__ = ["MicroBatches", "accumulate", "split_indices", "weighted_batches"]


class MicroBatches(NamedTuple):
    """The batches of one step.

    Attributes:
        batches: The inputs and targets of each.
        weights: The factors of their losses, which add up to 1.
        total: The labels and the samples of the step.
    """

    batches: list[tuple[Any, Any]]
    weights: list[float]
    total: Count


def split_indices(indices: list[int], batch_size: int, minimum: int) -> list[list[int]]:
    """Divide the samples of a step into batches. A last one with fewer than `minimum` joins the one before it.

    Example:
        >>> split_indices([5, 6, 7, 8, 9], 2, minimum=2)
        [[5, 6], [7, 8, 9]]
    """
    order = np.array(indices)
    count = count_batches(len(indices), batch_size, minimum)
    return [cut_batch(order, number, batch_size, minimum) for number in range(count)]


def weighted_batches(batches: list[tuple[Any, Any]], counts: Sequence[float], samples: int) -> MicroBatches:
    """Weigh batches by what their mean losses are taken over, and drop those in which nothing counts."""
    total = Count(sum(counts), samples)
    if not any(counts):
        return MicroBatches(batches[:1], [1.0], total)
    kept = [batch for batch, count in zip(batches, counts, strict=True) if count]
    return MicroBatches(kept, [count / total.labels for count in counts if count], total)


def accumulate(
    loss: Callable[..., Tensor],
    backward: Callable[[Tensor], object] | None,
    model: Callable[..., Any],
    batches: Sequence[tuple[Any, Any]],
    weights: Sequence[float],
) -> Tensor:
    """Return the loss of a step. Its backward pass completes the gradient.

    Args:
        loss: Returns the loss of a batch, given the model, inputs and targets.
        backward: Adds the gradients of all batches but the last, which frees their activations. None keeps them all.
        model: The model, or a function that calls it with the tensors of a replica.
        batches: Those of the `MicroBatches`.
        weights: Their weights.
    """
    earlier = []
    for batch, weight in zip(batches[:-1], weights, strict=False):
        part = weight * loss(model, *batch)
        if backward:
            backward(part)
        earlier.append(part.detach() if backward else part)
    return sum(earlier, start=weights[-1] * loss(model, *batches[-1]))
