"""Checksums of tensors, which tell without sending them whether they are equal on all ranks or have changed."""

from __future__ import annotations

import zlib
from collections.abc import Sequence

import torch
from torch import Tensor

from hvd_gossip.comm.runtime.collective_checks import digest
from hvd_gossip.comm.runtime.world import World

__all__ = ["are_equal_on_all_ranks", "checksum"]

ROW_LENGTH = 1021
"""A prime, so that the rows of a weight matrix do not line up with those of the checksum."""


def checksum(tensor: Tensor) -> int:
    """Return a number that changes with the bits of a tensor; only sums of rows and columns leave a GPU."""
    if tensor.layout != torch.strided:
        sparse = tensor.detach().to_sparse_coo().coalesce()
        return checksum(sparse.indices()) << 32 | checksum(sparse.values())
    values = tensor.detach().resolve_conj().resolve_neg().contiguous().view(-1)
    if len(values) <= 1:
        # Such a vector counts as contiguous with any stride, and cannot be viewed as another dtype then.
        values = torch.empty(len(values), dtype=values.dtype, device=values.device).copy_(values)
    kind = {1: torch.uint8, 2: torch.int16}.get(values.element_size(), torch.int32)
    words = values.view(kind)
    whole = len(words) - len(words) % ROW_LENGTH
    rows = words[:whole].view(-1, ROW_LENGTH)
    sums = torch.cat([rows.sum(0, dtype=kind), rows.sum(1, dtype=kind), words[whole:]])
    return zlib.crc32(sums.cpu().numpy().tobytes())


def are_equal_on_all_ranks(world: World, checksums: Sequence[int]) -> list[bool]:
    """Return for each checksum whether all ranks have the same one."""
    if not checksums:
        return []
    # Equal digests sum to n times one of them; other sums differ but for a chance of 2^-64.
    digests = list(map(digest, checksums))
    totals = world.allreduce_sum(digests, "compare its frozen parameters and buffers")
    return [total == own * world.size % 2**64 for total, own in zip(totals, digests, strict=True)]
