"""Squared gradients in two bits each, for replicas that share the second moments of their optimizers.

A block of 64 values has one scale in bfloat16, and each value is rounded to 1, 1/8, 1/64 or 1/512 times that scale. The
scale keeps the sum of the block. No value is rounded to zero unless its whole block is zero, because an optimizer
divides by its root. A block that is not finite counts as zero, so that an overflow stays on its own replica.

The functions of `squares.c` do this in one pass over memory. PyTorch's operators give the same bits on other devices.
"""

from __future__ import annotations

import ctypes
from functools import lru_cache
from typing import NamedTuple

import torch
from torch import Tensor

from hvd_gossip.utils.compiled import load_library

__all__ = [
    "BLOCK",
    "BLOCK_BYTES",
    "MIN_SQUARE",
    "Difference",
    "correct_momentum",
    "library",
    "pack_squares",
    "pack_squares_into",
    "packed_sum",
    "subtract_from_squares",
]

BLOCK = 64
BITS = 2
SHIFT = 3
"""Each level is 2**SHIFT times smaller than the one before."""
CODE_BYTES = BLOCK * BITS // 8
BLOCK_BYTES = CODE_BYTES + 2
MANTISSA = 23
ONE = 0x3F800000
INFINITE = 0x7F800000
MIN_SQUARE = 1e-30
"""Far below the square of any optimizer's epsilon, and far above the numbers that float32 rounds coarsely."""


@lru_cache(maxsize=1)
def library() -> ctypes.CDLL | None:
    """Return the compiled functions, or None if the package was installed without a compiler."""
    return load_library("hvd_gossip.mixing.kernels._squares")


def address(tensor: Tensor | None) -> ctypes.c_void_p:
    return ctypes.c_void_p(None if tensor is None else tensor.data_ptr())


def pack_squares(values: Tensor) -> Tensor:
    """Return the packed squares of a contiguous tensor whose last dimension is a multiple of `BLOCK`.

    Example:
        >>> packed = pack_squares(torch.tensor([8.0, -1.0] * 32))
        >>> len(packed), subtract_from_squares(torch.zeros(64), packed)[:2].tolist()
        (18, [64.0, 1.0])
    """
    values = values.float()
    shape = (*values.shape[:-1], values.shape[-1] // BLOCK * BLOCK_BYTES)
    if not (values.is_cpu and library()):
        return pack_blocks(values.view(-1, BLOCK).square()).view(shape)
    packed = values.new_empty(shape, dtype=torch.uint8)
    pack_squares_into(packed, values)
    return packed


def pack_squares_into(packed: Tensor, values: Tensor) -> None:
    """Pack contiguous float32 values in main memory with the compiled function; zeros fill the last block."""
    compiled = library()
    assert compiled
    compiled.pack_squares(address(packed), address(values), ctypes.c_size_t(values.numel()))


class Difference(NamedTuple):
    """`max(mean, margin values^2, MIN_SQUARE) - values^2`, which a compiled function computes while it adds it.

    Attributes:
        shape: of the values.
        mean: packed squares, or None for zeros.
        values: contiguous float32 values in main memory, or None for zeros.
        margin: the part of the own squares that is kept in any case.
    """

    shape: torch.Size
    mean: Tensor | None
    values: Tensor | None
    margin: float

    def can_add_to(self, total: Tensor) -> bool:
        """Return whether `add_to` can write to a tensor."""
        return total.is_cpu and total.dtype == torch.float32 and total.shape == self.shape and total.is_contiguous()

    def add_to(self, total: Tensor, weight: float) -> None:
        """Add a multiple of the difference to a tensor."""
        compiled = library()
        assert compiled
        addresses = map(address, (total, self.values, self.mean))
        numbers = map(ctypes.c_float, (weight, self.margin, MIN_SQUARE))
        compiled.add_difference(*addresses, ctypes.c_size_t(total.numel()), *numbers)

    def compute(self) -> Tensor:
        """Return the difference."""
        total = torch.zeros(self.shape, dtype=torch.float32, device="cpu")
        self.add_to(total, 1.0)
        return total


def subtract_from_squares(values: Tensor, packed: Tensor, margin: float = 0.0) -> Tensor:
    """Replace contiguous values by `max(unpacked, margin values^2, MIN_SQUARE) - values^2`, and return them."""
    if values.is_cpu and values.dtype == torch.float32 and (compiled := library()):
        blocks = ctypes.c_size_t(values.numel() // BLOCK)
        limits = map(ctypes.c_float, (margin, MIN_SQUARE))
        compiled.subtract_from_squares(address(values), address(packed), blocks, *limits)
        return values
    squares = unpack_blocks(packed.view(-1, BLOCK_BYTES), 1.0).view(values.shape).clamp_(min=MIN_SQUARE)
    own = values.square_()
    return torch.sub(torch.maximum(squares, margin * own), own, out=values)


def packed_sum(rows: Tensor, weight: float) -> Tensor:
    """Return `weight` times the sum of the packed rows of a contiguous matrix, packed again."""
    count, nbytes = rows.shape
    blocks = nbytes // BLOCK_BYTES
    if not (rows.is_cpu and (compiled := library())):
        terms = unpack_blocks(rows.view(-1, BLOCK_BYTES), weight).view(count, blocks, BLOCK)
        total = terms[0]
        for term in terms[1:]:
            total += term
        return pack_blocks(total).view(-1)
    packed = rows.new_empty(nbytes)
    sizes = map(ctypes.c_size_t, (count, blocks))
    compiled.sum_squares(address(packed), address(rows), *sizes, ctypes.c_float(weight))
    return packed


def correct_momentum(momentum: Tensor, before: Tensor, after: Tensor, squares: Tensor, factor: float) -> bool:
    """Add `factor sqrt(squares) (before - after)` in one pass, if the compiled function can; return whether it has."""
    tensors = (momentum, before, after, squares)
    compiled = library()
    if not (compiled and all(t.is_cpu and t.dtype == torch.float32 and t.is_contiguous() for t in tensors)):
        return False
    if not momentum.shape == before.shape == after.shape == squares.shape:
        return False
    compiled.correct_momentum(*map(address, tensors), ctypes.c_size_t(momentum.numel()), ctypes.c_float(factor))
    return True


def pack_blocks(blocks: Tensor) -> Tensor:
    # The bits of a positive float grow with its logarithm.
    bits = blocks.abs().view(torch.int32)
    half_octaves = (bits.amax(1, keepdim=True) - bits) >> (MANTISSA - 1)
    codes = ((half_octaves + SHIFT) // (2 * SHIFT)).clamp_(max=2**BITS - 1)
    exact = (sum_of(blocks) / sum_of(levels_of(codes))).view(torch.int32)
    is_finite = (exact >= 0) & (exact < INFINITE - 0x8000)
    scales = torch.where(is_finite, (exact + 0x8000) >> 16, 0).to(torch.int16)
    shifted = codes.view(-1, 8 // BITS, CODE_BYTES) << positions_of(codes)
    return torch.cat([shifted.sum(1).to(torch.uint8), scales.view(torch.uint8)], dim=1)


def unpack_blocks(packed: Tensor, weight: float) -> Tensor:
    scales = packed[:, CODE_BYTES:].clone(memory_format=torch.contiguous_format).view(torch.bfloat16).float() * weight
    codes = (packed[:, None, :CODE_BYTES].int() >> positions_of(packed)) & (2**BITS - 1)
    return scales * levels_of(codes.view(-1, BLOCK))


def positions_of(like: Tensor) -> Tensor:
    """Return the lowest bit of each code in a byte, as a column."""
    return torch.arange(0, 8, BITS, dtype=torch.int32, device=like.device)[:, None]


def levels_of(codes: Tensor) -> Tensor:
    return (ONE - (codes * SHIFT << MANTISSA)).view(torch.float32)


def sum_of(blocks: Tensor) -> Tensor:
    """Return the sum of each block as a column, added in the order of `blocks.h`."""
    first, second, third, fourth = blocks.chunk(4, dim=1)
    lanes = (first + second) + (third + fourth)
    while lanes.shape[1] > 1:
        lanes = torch.add(*lanes.chunk(2, dim=1))
    return lanes
