"""The batches of one step, grouped by shape: replicas whose batches have one shape can be computed together."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, TypeAlias

import torch
from torch import Tensor

from hvd_gossip.sim.stack import Rows

__all__ = ["Group", "group_batches", "split_group"]

Batch: TypeAlias = tuple[Tensor, ...]
"""The arguments of a loss besides the model, for example inputs and labels."""


class Group(NamedTuple):
    """Replicas whose batches have one shape.

    Attributes:
        rows: which replicas.
        batch: their batches stacked, `[rows, …]`.
    """

    rows: Rows
    batch: Batch


def group_batches(batches: Batch | Sequence[Batch | None], n: int) -> list[Group]:
    """Return replicas grouped by the shapes of their batches; those without a batch are in no group.

    Args:
        batches: stacked tensors `[n, …]` in a tuple, or a list with a tuple of tensors, or None, for each replica.
        n: the number of replicas.

    Raises:
        ValueError: they are not n.

    Example:
        >>> a, b = (torch.zeros(3),), (torch.zeros(2),)
        >>> [group.rows for group in group_batches([a, a, b, None], 4)]
        [slice(0, 2, None), slice(2, 3, None)]
    """
    if isinstance(batches, tuple):
        tensors = tuple(tensor for tensor in batches if isinstance(tensor, Tensor))
        check_sizes([len(tensor) for tensor in tensors], n)
        return [Group(slice(0, n), tensors)]
    check_sizes([len(batches)], n)
    by_shape: dict[tuple[torch.Size, ...], list[int]] = {}
    for index, batch in enumerate(batches):
        if batch is not None:
            by_shape.setdefault(tuple(tensor.shape for tensor in batch), []).append(index)
    return [Group(as_rows(members), stack_batches([batches[i] for i in members])) for members in by_shape.values()]


def check_sizes(sizes: list[int], n: int) -> None:
    """Check that there is one batch for each replica.

    Raises:
        ValueError: there are more or fewer.
    """
    if any(size != n for size in sizes) or not sizes:
        raise ValueError(
            f"expected batches for {n} replicas, but got {sizes}. Pass a tuple of tensors of shape [{n}, …], or a "
            f"list of {n} tuples."
        )


def as_rows(members: list[int]) -> Rows:
    """Return ascending indices as a slice where they follow each other, else as a tensor."""
    if members[-1] - members[0] + 1 == len(members):
        return slice(members[0], members[-1] + 1)
    return torch.tensor(members, device="cpu")


def stack_batches(batches: Sequence[Batch | None]) -> Batch:
    """Return batches of one shape, stacked tensor by tensor."""
    return tuple(torch.stack(tensors) for tensors in zip(*(b for b in batches if b is not None), strict=True))


def split_group(group: Group, length: int) -> list[Group]:
    """Return a group in pieces of at most `length` replicas."""
    count = len(group.batch[0])
    if isinstance(group.rows, Tensor):
        pieces: list[Rows] = list(group.rows.split(length))
    else:
        bounds = [(start, min(start + length, count)) for start in range(0, count, length)]
        pieces = [slice(group.rows.start + start, group.rows.start + end) for start, end in bounds]
    batches = zip(*(tensor.split(length) for tensor in group.batch), strict=True)
    return [Group(*pair) for pair in zip(pieces, batches, strict=True)]
