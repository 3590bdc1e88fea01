"""The kernels of `cpu.c`, with the arguments of those in `reference`. They are for main memory."""

from __future__ import annotations

import ctypes
from array import array
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.compression.four_bits.reference import BLOCK
from hvd_gossip.utils.compiled import load_library

__all__ = ["add_up", "first_sizes", "library", "pack", "plan_fingerprint", "unpack"]


@lru_cache(maxsize=1)
def library() -> Any:
    """Return the compiled functions, or None if the package was installed without a compiler."""
    return load_library("hvd_gossip.compression.four_bits._cpu")


def first_sizes(sizes: Tensor, mean: Tensor) -> None:
    """Write the sizes that one mean gradient suggests."""
    library().first_sizes(address(sizes), address(mean), blocks_of(sizes))


def pack(packed: Tensor, new_errors: Tensor, values: Tensor, errors: Tensor, sizes: Tensor) -> None:
    """Write values in 4 bits, and what is rounded away."""
    library().pack(*map(address, (packed, new_errors, values, errors, sizes)), blocks_of(sizes))


def add_up(packed: Tensor, new_errors: Tensor, parts: Tensor, factor: float, errors: Tensor, sizes: Tensor) -> None:
    """Write the packed sum of the rows of a matrix times a factor, and what is rounded away."""
    tensors = map(address, (packed, new_errors, parts, errors, sizes))
    members = ctypes.c_size_t(parts.shape[0])
    stride = ctypes.c_size_t(parts.stride(0))
    library().add_up(*tensors, blocks_of(sizes), members, stride, ctypes.c_float(factor))


def unpack(values: Tensor | None, packed: Tensor, sizes: Tensor, growth: int | None) -> None:
    """Write the values unless they are None, and let the sizes learn unless `growth` is None."""
    out = None if values is None else address(values)
    library().unpack(out, address(packed), address(sizes), blocks_of(sizes), ctypes.c_int32(growth or 0))


def plan_fingerprint(tensors: Sequence[Tensor], seeds: Sequence[int], word_bytes: int) -> Callable[[], Tensor]:
    """Return a function that gives each tensor a number, which changes with its words, their order and its seed."""
    addresses = array("Q", map(Tensor.data_ptr, tensors))
    lengths = array("Q", [tensor.nbytes // word_bytes for tensor in tensors])

    def take() -> Tensor:
        totals = array("q", seeds)
        columns = [ctypes.c_void_p(column.buffer_info()[0]) for column in (totals, addresses, lengths)]
        library().add_fingerprints(*columns, ctypes.c_size_t(len(seeds)), word_bytes)
        return torch.frombuffer(totals, dtype=torch.int64)

    return take


def address(tensor: Tensor) -> ctypes.c_void_p:
    return ctypes.c_void_p(tensor.data_ptr())


def blocks_of(sizes: Tensor) -> ctypes.c_size_t:
    return ctypes.c_size_t(sizes.numel() // BLOCK)
