"""The layout of tensors in flat buffers: one buffer for each dtype and device, and a slot in it for each tensor."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from functools import cached_property
from operator import attrgetter
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn.parameter import UninitializedParameter

from hvd_gossip.utils import accelerator
from hvd_gossip.utils.tensors import FormCache

__all__ = ["Layout", "Slot", "alias", "check_tensors", "kind_of", "kinds_of", "memory_like"]

ALIGNMENT = 64
"""Bytes to which every tensor is aligned, as torch aligns its own allocations: kernels take the same path."""

kind_of = attrgetter("shape", "dtype", "device")


def kinds_of(tensors: Sequence[Tensor], cache: FormCache[list[Any]]) -> list[Any]:
    """Return `kind_of` each tensor. The list is shared with later calls, and must not be modified."""
    return cache.get(tensors, lambda: list(map(kind_of, tensors)))


class Slot(NamedTuple):
    """The place of one tensor in the buffers.

    Attributes:
        buffer: the index of the buffer.
        offset: the index of the first value in it.
        shape: of the tensor.
        stride: of the tensor.
    """

    buffer: int
    offset: int
    shape: torch.Size
    stride: tuple[int, ...]

    @property
    def end(self) -> int:
        """The index behind the last value."""
        return self.offset + self.shape.numel()

    def view(self, buffers: Sequence[Tensor]) -> Tensor:
        """Return the tensor as a view of its buffer, with its own strides."""
        buffer = buffers[self.buffer]
        # as_strided counts from the start of the storage, of which the buffer may be a part.
        return buffer.as_strided(self.shape, self.stride, buffer.storage_offset() + self.offset)


class Layout:
    """Slots for tensors in as few buffers as their dtypes and devices allow.

    Args:
        tensors: dense tensors; memory formats such as channels-last are kept.
        shared: tensors that are one piece of memory get one slot together.
        extra: elements for each tensor that every buffer has at its end besides.

    Attributes:
        kinds: the dtype and the device of each buffer.
        lengths: the length of each buffer, without the extra elements.
        slots: the slot of each tensor.
        members: the indices of the tensors in each buffer.

    Raises:
        ValueError: two tensors share only a part of their memory, or a tensor has no memory yet.
    """

    def __init__(self, tensors: Sequence[Tensor], shared: bool = True, extra: int = 0) -> None:
        check_tensors(tensors)
        kinds = list(dict.fromkeys((tensor.dtype, tensor.device) for tensor in tensors))
        self.kinds = kinds
        self.slots: list[Slot] = []
        self.lengths = [0] * len(kinds)
        known: dict[tuple, Slot] = {}
        for index, tensor in enumerate(tensors):
            key = (tensor.data_ptr(), tensor.shape, tensor.stride()) if shared and tensor.numel() else (index,)
            if key not in known:
                known[key] = self._append(kinds.index((tensor.dtype, tensor.device)), tensor)
            self.slots.append(known[key])
        self.members = [[i for i, slot in enumerate(self.slots) if slot.buffer == k] for k in range(len(kinds))]
        self._tails = [len(members) * extra for members in self.members]
        self._planned = list(map(kind_of, tensors))

    def fits(self, index: int, tensor: Tensor) -> bool:
        """Return whether a tensor has the shape, the dtype and the device that the slot with this index is for."""
        return kind_of(tensor) == self._planned[index]

    def _append(self, buffer: int, tensor: Tensor) -> Slot:
        stride = torch.empty_like(tensor.detach(), device="meta").stride()
        slot = Slot(buffer, self.lengths[buffer], tensor.shape, stride)
        step = max(1, ALIGNMENT // tensor.element_size())
        self.lengths[buffer] += -(-tensor.numel() // step) * step
        return slot

    def allocate(self) -> list[Tensor]:
        """Return new buffers, filled with zeros."""
        sizes = zip(self.kinds, self.lengths, self._tails, strict=True)
        return [torch.zeros(length + tail, dtype=dtype, device=device) for (dtype, device), length, tail in sizes]

    @cached_property
    def gaps(self) -> list[Tensor]:
        """The positions in each buffer that belong to no tensor."""
        gaps = []
        for members, (_, device), length in zip(self.members, self.kinds, self.lengths, strict=True):
            spans = sorted({(self.slots[index].offset, self.slots[index].end) for index in members})
            ends = [offset for offset, _ in spans[1:]] + [length]
            positions = [at for (_, begin), end in zip(spans, ends, strict=True) for at in range(begin, end)]
            gaps.append(accelerator.to_device(torch.tensor(positions, dtype=torch.int64, device="cpu"), device))
        return gaps

    def spread(self, values: Sequence[float]) -> list[float | Tensor]:
        """Return for each buffer the value of its tensors: one number where it is the same, else a vector [d]."""
        spread: list[float | Tensor] = []
        for index, ((dtype, device), length) in enumerate(zip(self.kinds, self.lengths, strict=True)):
            pairs = [(self.slots[i], values[i]) for i in self.members[index]]
            if len({value for _, value in pairs}) == 1:
                spread.append(pairs[0][1])
                continue
            vector = torch.zeros(length, dtype=dtype.to_real(), device=device)
            for slot, value in pairs:
                vector[slot.offset : slot.end] = value
            spread.append(vector)
        return spread


def alias(tensor: Tensor, start: int, stop: int) -> Tensor:
    """Return a vector with a storage of its own over a range of a tensor's storage, which it keeps alive.

    Unlike `torch.from_dlpack`, this works on a GPU that is not the current one.

    Args:
        tensor: has the storage and the dtype.
        start: the index of the first value in the storage.
        stop: the index behind the last one.

    Example:
        >>> x = torch.zeros(4)
        >>> alias(x, 1, 3).fill_(1).untyped_storage().nbytes(), x.tolist()
        (8, [0.0, 1.0, 1.0, 0.0])
    """
    storage = tensor.untyped_storage()[start * tensor.itemsize : stop * tensor.itemsize]
    return tensor.new_empty(0).set_(storage, 0, (stop - start,), (1,))


def memory_like(tensor: Tensor, earlier: Tensor | None) -> Tensor:
    """Return memory for a copy of a tensor. That of an earlier copy is used again if it still fits."""
    if earlier is not None and kind_of(earlier) == kind_of(tensor):
        return earlier
    with torch.inference_mode(False):
        return torch.empty_like(tensor, requires_grad=False)


def check_tensors(tensors: Sequence[Tensor]) -> None:
    """Check that tensors can become views of a buffer.

    Raises:
        ValueError: a tensor is lazy or sparse, or two tensors share only a part of their memory.
    """
    spans: dict[int, list[tuple[int, int, tuple[int, ...], tuple[int, ...]]]] = {}
    for tensor in tensors:
        if isinstance(tensor, UninitializedParameter):
            raise ValueError(
                "the model has an uninitialized lazy parameter. Run the model on one batch before wrapping the "
                "optimizer."
            )
        if tensor.layout != torch.strided:
            raise ValueError(f"only dense parameters are supported, but got a parameter of layout {tensor.layout}.")
        if tensor.numel():
            length = sum((size - 1) * step for size, step in zip(tensor.shape, tensor.stride(), strict=True)) + 1
            start = tensor.data_ptr()
            span = (start, start + length * tensor.element_size(), tuple(tensor.shape), tensor.stride())
            spans.setdefault(tensor.untyped_storage().data_ptr(), []).append(span)
    for storage in spans.values():
        ordered = sorted(set(storage))
        if any(first[1] > second[0] for first, second in itertools.pairwise(ordered)):
            raise ValueError(
                "two parameters share a part of their memory. Tie whole parameters, or give each its own memory."
            )
