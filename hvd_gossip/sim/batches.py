"""The batches of one step: each replica's own, or grouped by shape so that replicas can be computed together."""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from operator import itemgetter
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hvd_gossip.sim.stack import Rows
from hvd_gossip.utils.batches import map_tensors, tensors_of
from hvd_gossip.utils.torch_internals import tree_flatten, tree_unflatten

__all__ = ["Batch", "Batches", "Group", "UnstackableError", "each_batch", "group_batches", "split_group"]

type Batch = tuple[Any, ...]
"""The arguments of a loss besides the model, for example inputs and labels. Each may be a structure of tensors."""
type Batches = Batch | Mapping[str, Any] | Sequence[Batch | None]
"""One batch with tensors of shape `[n, …]`, or a list with the batch of each replica."""


class UnstackableError(Exception):
    """A batch holds something other than ordinary tensors."""


class Group(NamedTuple):
    """Replicas whose batches have one shape.

    Attributes:
        rows: which replicas.
        tensors: the tensors of their batches, stacked to `[rows, …]`.
        structure: how the tensors form a batch, or None for a plain tuple.
        examples: the tensors of one batch as they were given. Stacking may change their memory layout.
    """

    rows: Rows
    tensors: Sequence[Tensor]
    structure: Any
    examples: Sequence[Tensor]

    @property
    def indices(self) -> Sequence[int]:
        """The index of each replica."""
        return self.rows.tolist() if isinstance(self.rows, Tensor) else range(self.rows.start, self.rows.stop)

    @property
    def batch_size(self) -> int:
        """The length of the first tensor in a replica's batch."""
        first = self.tensors[0]
        return first.shape[1] if first.dim() > 1 else 1

    @property
    def layout(self) -> Hashable:
        """The memory layout of the batches, on which the masks of dropout depend."""
        return tuple(map(memory_order, self.examples))

    def copy_first(self) -> Batch:
        """Return a copy of the first replica's batch, in the memory layout that its rank would see."""
        pairs = zip(self.examples, self.tensors, strict=True)
        return self._replace(tensors=[torch.empty_like(example).copy_(tensor[0]) for example, tensor in pairs]).batch

    @property
    def batch(self) -> Batch:
        """The stacked batches."""
        return tuple(self.tensors) if self.structure is None else tree_unflatten(self.tensors, self.structure)

    @property
    def kind(self) -> Hashable:
        """Everything that a model can tell about a batch under `vmap`."""
        return str(self.structure), tuple((tensor.shape[1:], tensor.dtype) for tensor in self.tensors)


def is_stacked(batches: Batches) -> bool:
    """Return whether the batches of all replicas are given as one."""
    return isinstance(batches, tuple | Mapping)


def stacked_batch(batches: Any, n: int) -> Batch:
    """Return the parts of a stacked batch that hold tensors, after checking their lengths."""
    parts = (dict(batches),) if isinstance(batches, Mapping) else batches
    batch = tuple(part for part in parts if isinstance(part, Tensor) or tensors_of(part))
    check_sizes([len(tensor) for tensor in tensors_of(batch)], n)
    return batch


def listed_batches(batches: Any, n: int) -> dict[int, Batch]:
    """Return the entries of a list of batches that are not None, by replica."""
    check_sizes([len(batches)], n)
    given = {index: batch for index, batch in enumerate(batches) if batch is not None}
    return {index: (dict(batch),) if isinstance(batch, Mapping) else tuple(batch) for index, batch in given.items()}


def each_batch(batches: Batches, n: int) -> dict[int, Batch]:
    """Return the batch of each replica that has one.

    Raises:
        ValueError: the batches are not those of n replicas.
    """
    if not is_stacked(batches):
        return listed_batches(batches, n)
    batch = stacked_batch(batches, n)
    return {index: tuple(map_tensors(itemgetter(index), part) for part in batch) for index in range(n)}


def group_batches(batches: Batches, n: int) -> list[Group]:
    """Return replicas grouped by the shapes and layouts of their batches; those without a batch are in no group.

    Raises:
        ValueError: the batches are not those of n replicas.
        UnstackableError: they cannot be stacked.

    Example:
        >>> a, b = (torch.zeros(3),), (torch.zeros(2),)
        >>> [group.rows for group in group_batches([a, a, b, None], 4)]
        [slice(0, 2, None), slice(2, 3, None)]
    """
    if is_stacked(batches):
        tensors, structure = flatten(stacked_batch(batches, n))
        return [Group(slice(0, n), tensors, structure, [tensor[0] for tensor in tensors])]
    by_shape: dict[Hashable, tuple[Any, dict[int, Sequence[Tensor]]]] = {}
    for index, batch in listed_batches(batches, n).items():
        tensors, structure = flatten(batch)
        # Older versions of PyTorch cannot hash the structure of a dict.
        kind = (str(structure), *(tensor.shape for tensor in tensors), *map(memory_order, tensors))
        by_shape.setdefault(kind, (structure, {}))[1][index] = tensors
    return [stack_group(members, structure) for structure, members in by_shape.values()]


def stack_group(members: Mapping[int, Sequence[Tensor]], structure: Any) -> Group:
    """Return the group of some replicas, given the tensors of each one's batch."""
    parts = list(zip(*members.values(), strict=True))
    return Group(as_rows(list(members)), [torch.stack(part) for part in parts], structure, [part[0] for part in parts])


def memory_order(tensor: Tensor) -> tuple[int, ...]:
    """Return the strides that results computed from a tensor inherit, or () if they are contiguous."""
    if tensor.layout != torch.strided or tensor.is_contiguous():
        return ()
    dense = tensor if tensor.is_contiguous(memory_format=torch.channels_last) else torch.empty_like(tensor)
    return () if dense.is_contiguous() else dense.stride()


def flatten(batch: Batch) -> tuple[Sequence[Tensor], Any]:
    """Return the tensors of a batch and its structure."""
    # Pytrees would take as long as the step of a small model.
    is_flat = all(isinstance(part, Tensor) for part in batch)
    leaves, structure = (batch, None) if is_flat else tree_flatten(batch)
    for leaf in leaves:
        if not isinstance(leaf, Tensor) or leaf.is_nested:
            raise UnstackableError(f"a batch holds a {type(leaf).__name__}")
    return leaves, structure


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


def split_group(group: Group, length: int) -> list[Group]:
    """Return a group in pieces of at most `length` replicas."""
    count = len(group.tensors[0])
    if isinstance(group.rows, Tensor):
        pieces: list[Rows] = list(group.rows.split(length))
    else:
        bounds = [(start, min(start + length, count)) for start in range(0, count, length)]
        pieces = [slice(group.rows.start + start, group.rows.start + end) for start, end in bounds]
    parts = zip(*(tensor.split(length) for tensor in group.tensors), strict=True)
    return [group._replace(rows=rows, tensors=tensors) for rows, tensors in zip(pieces, parts, strict=True)]
