"""Fingerprints tell whether tensors have changed, or are equal on all ranks, without a copy of them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor, nn

from hvd_gossip.compression.four_bits import fingerprint
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.tensors import has_no_gaps

__all__ = ["Fingerprints", "checksums", "compare_fingerprints", "read_fingerprints", "take_fingerprints"]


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
    kinds = defaultdict[tuple[int, torch.dtype], list[tuple[int, Tensor, int]]](list)
    for index, tensor in enumerate(tensors):
        if tensor is None:
            continue
        if tensor.layout is not torch.strided:
            tensor = tensor.detach().to_dense()
        if tensor.is_conj() or tensor.is_neg():
            tensor = tensor.detach().resolve_conj().resolve_neg()
        seed = 0
        if not tensor.is_contiguous():
            if has_no_gaps(tensor.shape, tensor.stride()):
                # A transposed matrix has the same memory, so the strides have to count too.
                seed = 1 + hash(tensor.stride()) % 2**32
            else:
                tensor = plain_copy(tensor)
        # The number of a device is much faster to compare than the device.
        kinds[tensor.get_device(), tensor.dtype].append((index, tensor, seed))
    batches = []
    for members in kinds.values():
        indices, values, seeds = zip(*members, strict=True)
        batches.append((list(indices), fingerprint(values, seeds)))
    return Fingerprints(len(tensors), batches)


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
