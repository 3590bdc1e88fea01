"""Vectors of an accelerator on their way to MPI: passed on as they are, or through main memory.

An MPI that is aware of CUDA reads and writes the memory of a device, in single messages: Open MPI does not promise that
for neighborhood collectives. Otherwise values go through page-locked main memory.
"""

from __future__ import annotations

import ctypes
import math
import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.comm.runtime import mpi as MPI
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.tensors import as_array

__all__ = ["VARIABLE", "Staging", "cuda_aware", "fits_one_call", "mpi_buffer", "pieces", "row_bytes", "spans"]

VARIABLE = "HVD_GOSSIP_CUDA_AWARE"


@cache
def cuda_aware() -> bool:
    """Return whether MPI takes memory of a CUDA device: as the environment variable says, or as MPI does.

    Raises:
        ValueError: the environment variable is neither 0 nor 1.
    """
    value = os.environ.get(VARIABLE)
    if value is None:
        return query_cuda_support()
    if value not in ("0", "1"):
        raise ValueError(f"{VARIABLE} must be 1 (MPI is CUDA-aware) or 0, but got {value!r}.")
    return value == "1"


def query_cuda_support() -> bool:
    """Ask the MPI library whether it takes CUDA memory; Open MPI and MPICH have a function for it."""
    try:
        # The module of mpi4py is linked to the library, whose functions are found through it.
        query = ctypes.CDLL(MPI.load().__file__).MPIX_Query_cuda_support
    except OSError, AttributeError:
        return False
    return bool(query())


class Staging:
    """Main memory for vectors of a device, reused from call to call.

    Memory: as much page-locked main memory as the largest vector.

    Example:
        >>> x = torch.ones(3)
        >>> with Staging().staged(x) as values:  # main memory already
        ...     values is x
        True
    """

    def __init__(self) -> None:
        self._spaces: dict[torch.dtype, Tensor] = {}

    @contextmanager
    def staged(self, vector: Tensor, out: Tensor | None = None) -> Iterator[Tensor]:
        """Yield the values of a vector in main memory; from a device, what they are at the end is copied to `out`.

        Args:
            vector: contiguous, on any device.
            out: another like it (default: the vector itself).
        """
        if not accelerator.is_on_device(vector):
            yield vector
            return
        if vector.dtype not in self._spaces or len(self._spaces[vector.dtype]) < len(vector):
            self._spaces[vector.dtype] = accelerator.host_memory(vector)
        # Both copies wait for the current stream, and for their own end.
        values = self._spaces[vector.dtype][: len(vector)].copy_(vector)
        yield values
        (vector if out is None else out).copy_(values)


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
    return as_array(vector.view(torch.uint8))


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
