"""Fingerprints tell whether tensors have changed, or are equal on all ranks, without a copy of them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from hvd_gossip.compression.four_bits import plan_fingerprint
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.tensors import has_no_gaps

__all__ = [
    "Fingerprints",
    "RepeatedFingerprints",
    "checksums",
    "compare_fingerprints",
    "read_fingerprints",
    "take_fingerprints",
]


class Fingerprints(NamedTuple):
    """A number for each of some tensors, which changes with its values.

    Attributes:
        length: The number of tensors.
        batches: For each device and dtype, the indices of its tensors and their numbers. Those of a GPU stay there
            until they are read. Missing tensors are in no batch.
    """

    length: int
    batches: list[tuple[list[int], Tensor]]


def checksums(tensors: Iterable[Tensor]) -> list[int]:
    """Return a number for the values of each tensor, whatever its dtype and layout. The host waits once per GPU."""
    plain = {}
    others = {}
    for index, tensor in enumerate(tensors):
        is_dense = type(tensor) in (Tensor, nn.Parameter) and tensor.layout is torch.strided
        if is_dense and tensor.itemsize > 1 and tensor.is_contiguous():
            plain[index] = tensor
        else:
            # Each copy is dropped before the next one is made.
            others[index] = take_fingerprints([plain_copy(tensor)])
    numbers = read_fingerprints(take_fingerprints(list(plain.values())), *others.values())
    return [number for _, number in sorted(zip([*plain, *others], numbers, strict=True))]


def plain_copy(tensor: Tensor) -> Tensor:
    """Return a contiguous copy with at least two bytes per value. A sparse tensor gives its indices and values."""
    if tensor.layout is not torch.strided:
        sparse = tensor.detach().to_sparse_coo().coalesce()
        return torch.cat([plain_copy(part).view(-1).view(torch.int16) for part in (sparse.indices(), sparse.values())])
    copy = torch.empty(tensor.shape, dtype=tensor.dtype, device=tensor.device).copy_(tensor.detach())
    return copy if copy.itemsize > 1 else copy.view(torch.uint8).short()


class Plan:
    """The kernel calls that take the fingerprints of some tensors, one for each device and dtype.

    Attributes:
        is_reusable: Whether it holds for as long as the tensors keep their addresses, strides and sizes.
    """

    def __init__(self, tensors: Sequence[Tensor | None]) -> None:
        self._length = len(tensors)
        self._copies: list[Tensor] = []
        kinds = defaultdict[tuple[int, torch.dtype], list[tuple[int, Tensor, int]]](list)
        for index, tensor in enumerate(tensors):
            if tensor is None:
                continue
            seed = 0
            if tensor.layout is not torch.strided or tensor.is_conj() or tensor.is_neg() or not tensor.is_contiguous():
                tensor, seed = self._make_readable(tensor)
            # The number of a device is much faster to compare than the device.
            kinds[tensor.get_device(), tensor.dtype].append((index, tensor, seed))
        self._calls = []
        for members in kinds.values():
            indices, values, seeds = zip(*members, strict=True)
            self._calls.append((list(indices), plan_fingerprint(values, seeds)))
        # A complex tensor can be conjugated without a change of its memory.
        self.is_reusable = not self._copies and not any(dtype.is_complex for _, dtype in kinds)

    def _make_readable(self, given: Tensor) -> tuple[Tensor, int]:
        """Return a tensor whose memory holds just the given values, and the seed of its fingerprint."""
        tensor = given if given.layout is torch.strided else given.detach().to_dense()
        if tensor.is_conj() or tensor.is_neg():
            tensor = tensor.detach().resolve_conj().resolve_neg()
        if not (tensor.is_contiguous() or has_no_gaps(tensor.shape, tensor.stride())):
            tensor = plain_copy(tensor)
        if tensor is not given:
            self._copies.append(tensor)
        # A transposed matrix has the same memory, so the strides have to count too.
        return tensor, 0 if tensor.is_contiguous() else 1 + hash(tensor.stride()) % 2**32

    def run(self) -> Fingerprints:
        return Fingerprints(self._length, [(indices, take()) for indices, take in self._calls])


def take_fingerprints(tensors: Sequence[Tensor | None]) -> Fingerprints:
    """Return a fingerprint of each tensor. All kernels give the same one."""
    return Plan(tensors).run()


class RepeatedFingerprints:
    """Takes the fingerprints of dense tensors that seldom move, such as parameters, with a plan that is made once."""

    def __init__(self) -> None:
        self._plan: Plan | None = None
        self._places: list[Any] = []

    def take(self, tensors: Sequence[Tensor]) -> Fingerprints:
        """Return the same as `take_fingerprints`."""
        places = [(tensor.data_ptr(), tensor.nbytes, tensor.stride()) for tensor in tensors]
        plan = self._plan if self._plan and places == self._places else Plan(tensors)
        self._plan = plan if plan.is_reusable else None
        self._places = places
        return plan.run()


def read_fingerprints(*taken: Fingerprints) -> list[int]:
    """Return the numbers of all these fingerprints in one list. The host waits once for each GPU."""
    length = 0
    places = defaultdict[torch.device, list[int]](list)
    vectors = defaultdict[torch.device, list[Tensor]](list)
    for fingerprints in taken:
        for indices, vector in fingerprints.batches:
            places[vector.device] += [length + index for index in indices]
            vectors[vector.device].append(vector)
        length += fingerprints.length
    numbers = [-1] * length
    for device, parts in vectors.items():
        for place, number in zip(places[device], torch.cat(parts).tolist(), strict=True):
            numbers[place] = number
    return numbers


def compare_fingerprints(old: Sequence[Fingerprints], new: Sequence[Fingerprints], waits: bool) -> Tensor | bool:
    """Return whether any fingerprints differ. Unless the host `waits`, the answer for a single GPU stays there."""
    before = [batch for fingerprints in old for batch in fingerprints.batches]
    after = [batch for fingerprints in new for batch in fingerprints.batches]
    vectors = [vector for _, vector in (*before, *after)]
    is_on_gpu = len({vector.device for vector in vectors}) == 1 and accelerator.has_streams(vectors[0])
    if is_on_gpu and not waits and [indices for indices, _ in before] == [indices for indices, _ in after]:
        first, second = torch.cat(vectors).chunk(2)
        return (first != second).any()
    numbers = read_fingerprints(*old, *new)
    count = sum(fingerprints.length for fingerprints in old)
    return numbers[:count] != numbers[count:]
