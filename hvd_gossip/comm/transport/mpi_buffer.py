"""Tensors as MPI sends them: plain bytes, for not every MPI has types for 16-bit floats."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.comm.runtime import mpi as MPI

__all__ = ["fits_one_call", "mpi_buffer", "pieces", "row_bytes", "spans"]

MAX_COUNT = 2**31 - 1
"""Counts and displacements of MPI are 32-bit integers."""


def mpi_buffer(tensor: Tensor) -> Any:
    """Return the memory of a contiguous tensor as bytes that MPI takes; nothing is copied."""
    if tensor.is_cuda:
        return MPI.buffer.fromaddress(tensor.data_ptr(), tensor.nbytes)
    vector = tensor.detach().reshape(-1)
    if vector.numel() < 2:
        # It counts as contiguous with any stride, but a view as bytes needs a stride of 1.
        vector = vector.as_strided(vector.shape, (1,))
    return vector.view(torch.uint8).numpy()


def fits_one_call(nbytes: int) -> bool:
    """Return whether MPI can count so many bytes."""
    return nbytes <= MAX_COUNT


def pieces(tensor: Tensor) -> list[Any]:
    """Return the memory of a contiguous tensor in pieces that MPI can count; an empty tensor has none."""
    data = mpi_buffer(tensor)
    return [data[start : start + MAX_COUNT] for start in range(0, len(data), MAX_COUNT)]


def row_bytes(tensor: Tensor) -> int:
    """Return the bytes of one row of a tensor, which need not have any."""
    return math.prod(tensor.shape[1:]) * tensor.element_size()


def spans(tensor: Tensor, lengths: np.ndarray) -> list[Any]:
    """Return a contiguous tensor as the buffer of a collective in which each rank has so many of its rows."""
    counts = lengths * row_bytes(tensor)
    return [mpi_buffer(tensor), (counts.tolist(), (np.cumsum(counts) - counts).tolist()), MPI.BYTE]
