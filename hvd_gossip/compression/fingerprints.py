"""Fingerprints tell whether tensors have changed, or are equal on all ranks, without a copy of them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from hvd_gossip.compression.four_bits import plan_fingerprint
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.tensors import FormCache, is_packed

__all__ = [
    "Fingerprints",
    "Plan",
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


def readable_copy(tensor: Tensor) -> Tensor:
    """Return a tensor whose memory holds just the given values. A packed tensor keeps its strides."""
    if is_packed(tensor):
        return tensor.detach().resolve_conj().resolve_neg()
    return plain_copy(tensor.detach().to_dense())


class Plan:
    """The kernel calls that take the fingerprints of tensors of some forms, one for each device and dtype.

    Attributes:
        copied: The indices of the tensors whose memory does not hold just their values.
    """

    def __init__(self, tensors: Sequence[Tensor | None]) -> None:
        self.copied: list[int] = []
        self._batches = defaultdict[tuple[int, torch.dtype], tuple[list[int], list[int]]](lambda: ([], []))
        for index, tensor in enumerate(tensors):
            if tensor is None:
                continue
            is_contiguous = tensor.layout is torch.strided and tensor.is_contiguous()
            is_permuted = not is_contiguous and is_packed(tensor)
            if not (is_contiguous or is_permuted) or tensor.is_conj() or tensor.is_neg():
                self.copied.append(index)
            # The number of a device is much faster to compare than the device.
            indices, seeds = self._batches[tensor.get_device(), tensor.dtype]
            indices.append(index)
            # A transposed matrix has the same memory, so the strides have to count too.
            seeds.append(1 + hash(tensor.stride()) % 2**32 if is_permuted else 0)

    def make_readable(self, tensors: Sequence[Any]) -> list[Tensor]:
        """Return the tensors, with copies in place of those that a kernel cannot read."""
        readable = list(tensors)
        for index in self.copied:
            readable[index] = readable_copy(tensors[index])
        return readable

    def bind(self, readable: Sequence[Tensor]) -> Callable[[], Fingerprints]:
        """Return a function that takes the fingerprints of these tensors. The caller keeps them at their addresses."""
        length = len(readable)
        calls = [
            (indices, plan_fingerprint([readable[index] for index in indices], seeds))
            for indices, seeds in self._batches.values()
        ]
        return lambda: Fingerprints(length, [(indices, take()) for indices, take in calls])


def take_fingerprints(tensors: Sequence[Tensor | None], plans: FormCache[Plan] | None = None) -> Fingerprints:
    """Return a fingerprint of each tensor. All kernels give the same one. `plans` saves time in repeated calls."""
    plan = plans.get(tensors, partial(Plan, tensors)) if plans else Plan(tensors)
    readable = plan.make_readable(tensors)
    return plan.bind(readable)()


class RepeatedFingerprints:
    """Takes the fingerprints of dense tensors that seldom move, such as parameters, with calls that are made once."""

    def __init__(self) -> None:
        self._plans = FormCache[Plan]()
        self._bound_to: tuple[Plan, list[int]] | None = None

    def take(self, tensors: Sequence[Tensor]) -> Fingerprints:
        """Return the same as `take_fingerprints`."""
        plan = self._plans.get(tensors, partial(Plan, tensors))
        readable = plan.make_readable(tensors)
        addresses = list(map(Tensor.data_ptr, readable))
        if plan.copied or self._bound_to != (plan, addresses):
            self._take = plan.bind(readable)
            self._bound_to = (plan, addresses)
        return self._take()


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
