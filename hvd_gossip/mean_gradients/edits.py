"""Notices whether a script has edited tensors, by comparing *fingerprints* of their values."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

import torch
from torch import Tensor

from hvd_gossip.compression.four_bits import cpu, fingerprint
from hvd_gossip.mean_gradients.buckets import is_packed
from hvd_gossip.mixing.dtypes import as_real

__all__ = ["WatchedGradients", "read_fingerprints", "take_fingerprints"]

Fingerprint = int | Tensor
"""A number that changes with the values of a tensor. That of a GPU stays there until it is read."""


class WatchedGradients:
    """Tells which gradients of some parameters have changed. Parameters are known by their indices."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        self._fingerprints: dict[int, Fingerprint] = {}

    def __contains__(self, index: int) -> bool:
        return index in self._fingerprints

    def add(self, indices: Sequence[int]) -> None:
        """Remember gradients as they are now, without waiting for a GPU."""
        self._fingerprints.update(zip(indices, self._take(indices), strict=True))

    def find_changed(self) -> list[int]:
        """Return the gradients that have changed since they were added. The host waits once for each GPU."""
        indices = list(self._fingerprints)
        if not indices:
            return []
        numbers = read_fingerprints([*self._fingerprints.values(), *self._take(indices)])
        before = numbers[: len(indices)]
        after = numbers[len(indices) :]
        return [index for index, old, new in zip(indices, before, after, strict=True) if old != new]

    def _take(self, indices: Sequence[int]) -> list[Fingerprint]:
        return take_fingerprints([self._parameters[index].grad for index in indices])

    def clear(self) -> None:
        """Forget the gradients."""
        self._fingerprints = {}


def take_fingerprints(tensors: Sequence[Tensor | None]) -> list[Fingerprint]:
    """Return a fingerprint of each tensor, with one launch for those of a GPU. All kernels give the same one."""
    numbers: list[Fingerprint] = [-1] * len(tensors)
    batches = defaultdict[tuple[torch.device, torch.dtype], dict[int, tuple[Tensor, int]]](dict)
    for index, tensor in enumerate(tensors):
        if tensor is None or not tensor.numel():
            continue
        values = packed_values(tensor)
        # A transposed matrix has the same memory.
        seed = 0 if values.is_contiguous() else 1 + hash(values.stride()) % 2**32
        if values.is_cpu and cpu.library():
            numbers[index] = seed + cpu.fingerprint(values)
        else:
            words = words_of(values)
            batches[words.device, words.dtype][index] = words, seed
    for batch in batches.values():
        vectors, seeds = zip(*batch.values(), strict=True)
        for index, result in zip(batch, fingerprint(vectors, seeds), strict=True):
            numbers[index] = result
    return numbers


def packed_values(tensor: Tensor) -> Tensor:
    """Return a tensor with the same values that fills one range of memory."""
    if not is_packed(tensor):
        tensor = tensor.detach().to_dense().contiguous()
    return tensor.detach().resolve_conj().resolve_neg()


def words_of(tensor: Tensor) -> Tensor:
    values = as_real(tensor.as_strided([tensor.numel()], [1]))
    return values.view(torch.int32 if values.itemsize >= 4 else torch.int16)


def read_fingerprints(fingerprints: Sequence[Fingerprint]) -> list[int]:
    """Return fingerprints as numbers. The host waits once for each GPU."""
    by_device: dict[torch.device, list[Tensor]] = {}
    for value in fingerprints:
        if isinstance(value, Tensor):
            by_device.setdefault(value.device, []).append(value)
    numbers = {device: iter(torch.stack(values).tolist()) for device, values in by_device.items()}
    return [next(numbers[value.device]) if isinstance(value, Tensor) else value for value in fingerprints]
