"""Notices whether a script has edited tensors, by comparing *fingerprints* of their values."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import compress, count, repeat
from operator import attrgetter, eq, not_, or_
from typing import NamedTuple

import torch
from torch import Tensor

from hvd_gossip.compression.four_bits import fingerprint
from hvd_gossip.mean_gradients.buckets import has_no_gaps, is_packed

__all__ = ["WatchedGradients", "read_fingerprints", "take_fingerprints"]


class Fingerprints(NamedTuple):
    """A number for each of some tensors, which changes with its values.

    Attributes:
        length: The number of tensors.
        batches: For each device and dtype, the indices of its tensors and their numbers. Those of a GPU stay there
            until they are read. Missing tensors are in no batch.
    """

    length: int
    batches: list[tuple[list[int], Tensor]]


class WatchedGradients:
    """Tells which gradients of some parameters have changed. Parameters are identified by their indices.

    Attributes:
        compares: False if no gradient is ever edited, which saves two passes and a wait for a GPU.
    """

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        self.compares = True
        self.clear()

    def add(self, indices: Iterable[int]) -> None:
        """Remember the gradients that are not watched yet as they are now, without waiting for a GPU."""
        new = {index: None for index in indices if index not in self.indices}
        self.indices |= new
        if new and self.compares:
            self._fingerprints.append(self._take(new))

    def find_changed(self) -> list[int]:
        """Return the gradients that have changed since they were added. The host waits once for each GPU."""
        if not self._fingerprints:
            return []
        numbers = read_fingerprints(*self._fingerprints, self._take(self.indices))
        before = numbers[: len(self.indices)]
        after = numbers[len(self.indices) :]
        return [index for index, old, new in zip(self.indices, before, after, strict=True) if old != new]

    def _take(self, indices: Iterable[int]) -> Fingerprints:
        return take_fingerprints([self._parameters[index].grad for index in indices])

    def clear(self) -> None:
        """Forget the gradients."""
        self.indices: dict[int, None] = {}
        self._fingerprints: list[Fingerprints] = []


def take_fingerprints(tensors: Sequence[Tensor | None]) -> Fingerprints:
    """Return a fingerprint of each tensor, with one kernel call per device and dtype. All kernels give the same one."""
    indices = [index for index, tensor in enumerate(tensors) if tensor is not None]
    values = [t if t.layout is torch.strided else packed_values(t) for t in tensors if t is not None]
    for place in compress(count(), map(or_, map(Tensor.is_conj, values), map(Tensor.is_neg, values))):
        values[place] = packed_values(values[place])

    # A transposed matrix has the same memory, so the strides have to count too.
    seeds = [0] * len(values)
    strided = list(compress(count(), map(not_, map(Tensor.is_contiguous, values))))
    for place, strides in zip(strided, map(Tensor.stride, map(values.__getitem__, strided)), strict=True):
        if has_no_gaps(values[place].shape, strides):
            seeds[place] = seed_of(strides)
        else:
            values[place] = packed_values(values[place])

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


def packed_values(tensor: Tensor) -> Tensor:
    """Return a tensor with the same values that fills one range of memory."""
    if not is_packed(tensor):
        tensor = tensor.detach().to_dense().contiguous()
    return tensor.detach().resolve_conj().resolve_neg()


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
