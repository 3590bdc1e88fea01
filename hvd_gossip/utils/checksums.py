"""Checksums of tensors, which tell without sending them whether they are equal on all ranks or have changed."""

from __future__ import annotations

import zlib

import torch
from torch import Tensor

from hvd_gossip.utils.tensors import contiguous_values

__all__ = ["checksum"]

ROW_LENGTH = 1021
"""A prime, so that the rows of a weight matrix do not line up with those of the checksum."""


def checksum(tensor: Tensor) -> int:
    """Return a number that changes with the bits of a tensor; only sums of rows and columns leave a GPU."""
    if tensor.layout != torch.strided:
        sparse = tensor.detach().to_sparse_coo().coalesce()
        return checksum(sparse.indices()) << 32 | checksum(sparse.values())
    values = contiguous_values(tensor).view(-1)
    if len(values) <= 1:
        # Such a vector counts as contiguous with any stride, and cannot be viewed as another dtype then.
        values = torch.empty(len(values), dtype=values.dtype, device=values.device).copy_(values)
    kind = {1: torch.uint8, 2: torch.int16}.get(values.element_size(), torch.int32)
    words = values.view(kind)
    whole = len(words) - len(words) % ROW_LENGTH
    rows = words[:whole].view(-1, ROW_LENGTH)
    sums = torch.cat([rows.sum(0, dtype=kind), rows.sum(1, dtype=kind), words[whole:]])
    return zlib.crc32(sums.cpu().numpy().tobytes())
