"""Vectors of an accelerator on their way to MPI: passed on as they are, or through main memory.

An MPI that is aware of CUDA reads and writes the memory of a device. For any other, values go through page-locked main
memory on a stream beside the one that computes.
"""

from __future__ import annotations

import ctypes
import math
import os
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import cache
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.comm.runtime import mpi as MPI

__all__ = [
    "Staging",
    "fits_one_call",
    "is_mpi_accessible",
    "mpi_buffer",
    "pieces",
    "row_bytes",
    "spans",
    "wait_for_stream",
]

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
        raise ValueError(f"got {VARIABLE} = {value!r}: expected 1 for an MPI that takes CUDA memory, or 0")
    return value == "1"


def query_cuda_support() -> bool:
    """Ask the MPI library whether it takes CUDA memory; Open MPI and MPICH have a function for it."""
    try:
        query = ctypes.CDLL(MPI.__spec__.origin).MPIX_Query_cuda_support
    except (OSError, AttributeError):
        return False
    return bool(query())


def is_on_device(vector: Tensor) -> bool:
    """Return whether a vector lies outside of main memory."""
    return not vector.is_cpu


def is_mpi_accessible(vector: Tensor) -> bool:
    """Return whether MPI takes a vector where it lies."""
    return not is_on_device(vector) or (vector.is_cuda and cuda_aware())


def wait_for_stream(vector: Tensor) -> None:
    """Wait for the work of the current stream: MPI reads memory and knows no streams."""
    if vector.is_cuda:
        torch.cuda.current_stream(vector.device).synchronize()


class Staging:
    """Main memory for vectors that MPI cannot take where they lie, reused from call to call.

    Memory: as much page-locked main memory as the largest vector.

    Example:
        >>> x = torch.ones(3)
        >>> with Staging().staged(x) as values:  # main memory already
        ...     values is x
        True
    """

    def __init__(self) -> None:
        self._spaces: dict[tuple[torch.device, torch.dtype], Tensor] = {}
        self._streams: dict[torch.device, Any] = {}

    @contextmanager
    def staged(self, vector: Tensor, out: Tensor | None = None, always: bool = False) -> Iterator[Tensor]:
        """Yield the values of a vector in memory that MPI takes; what they are at the end is copied to `out`.

        Args:
            vector: contiguous, on any device.
            out: another like it (default: the vector itself).
            always: go through main memory also where MPI would take the vector as it is.
        """
        if not is_on_device(vector) or (is_mpi_accessible(vector) and not always):
            yield vector
            return
        with self._copy_stream(vector):
            values = self._space(vector)
            values.copy_(vector, non_blocking=True)
            wait_for_stream(vector)
        yield values
        with self._copy_stream(vector):
            (vector if out is None else out).copy_(values, non_blocking=True)
            wait_for_stream(vector)

    def _space(self, vector: Tensor) -> Tensor:
        key = (vector.device, vector.dtype)
        if key not in self._spaces or len(self._spaces[key]) < vector.numel():
            pinned = vector.is_cuda and torch.cuda.is_available()
            self._spaces[key] = torch.empty(vector.numel(), dtype=vector.dtype, pin_memory=pinned)
        return self._spaces[key][: vector.numel()]

    def _copy_stream(self, vector: Tensor) -> Any:
        """Return the context of the stream for copies, which first waits for the one that computes."""
        if not vector.is_cuda:
            return nullcontext()
        if vector.device not in self._streams:
            self._streams[vector.device] = torch.cuda.Stream(vector.device)
        stream = self._streams[vector.device]
        stream.wait_stream(torch.cuda.current_stream(vector.device))
        return torch.cuda.stream(stream)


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
