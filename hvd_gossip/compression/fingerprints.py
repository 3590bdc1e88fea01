"""Fingerprints tell whether tensors have changed, or are equal on all ranks, without a copy of them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import compress, count, repeat
from operator import attrgetter, eq, not_, or_
from typing import NamedTuple

import torch
from torch import Tensor, nn

from hvd_gossip.compression.four_bits import fingerprint
from hvd_gossip.utils.tensors import has_no_gaps

__all__ = ["Fingerprints", "checksums", "read_fingerprints", "take_fingerprints"]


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


def take_fingerprints(tensors: Sequence[Tensor | None]) -> Fingerprints:
    """Return a fingerprint of each tensor, with one kernel call per device and dtype. All kernels give the same one."""
    indices = [index for index, tensor in enumerate(tensors) if tensor is not None]
    values = [t if t.layout is torch.strided else t.detach().to_dense() for t in tensors if t is not None]
    for place in compress(count(), map(or_, map(Tensor.is_conj, values), map(Tensor.is_neg, values))):
        values[place] = values[place].detach().resolve_conj().resolve_neg()

    # A transposed matrix has the same memory, so the strides have to count too.
    seeds = [0] * len(values)
    strided = list(compress(count(), map(not_, map(Tensor.is_contiguous, values))))
    for place, strides in zip(strided, map(Tensor.stride, map(values.__getitem__, strided)), strict=True):
        if has_no_gaps(values[place].shape, strides):
            seeds[place] = seed_of(strides)
        else:
            values[place] = plain_copy(values[place])

    # The number of a device is much faster to compare than the device.
    kinds = list(zip(map(Tensor.get_device, values), map(attrgetter("dtype"), values), strict=True))
    batches = []
    for kind in dict.fromkeys(kinds):
        is_of_kind = list(map(eq, kinds, repeat(kind)))
        numbers = fingerprint(list(compress(values, is_of_kind)), list(compress(seeds, is_of_kind)))
        batches.append((list(compress(indices, is_of_kind)), numbers))
    return Fingerprints(len(tensors), batches)


@lru_cache(maxsize=1024)
def seed_of(strides: tuple[int, ...]) -> int:
    return 1 + hash(strides) % 2**32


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
