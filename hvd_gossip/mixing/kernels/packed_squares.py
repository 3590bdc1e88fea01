"""Squared gradients in one or two bits each, for replicas that share the second moments of their optimizers.

A block of 64 values has one scale, which keeps the sum of the block. With two bits, each value is rounded to 1, 1/8,
1/64 or 1/512 times that scale. With one bit, the values above and below the mean of the block are each replaced by
about their mean, and four bits of the scale tell how many octaves these are apart. No value is rounded to zero unless
its whole block is zero, because an optimizer divides by its root. A block that is not finite counts as zero, so that an
overflow stays on its own replica.

The functions of `squares.c` do this in one pass over memory. PyTorch's operators give the same bits on other devices.
"""

from __future__ import annotations

import ctypes
from collections.abc import Sequence
from functools import lru_cache, reduce
from typing import NamedTuple

import torch
from torch import Tensor

from hvd_gossip.mixing.kernels.packed_blocks import (
    BLOCK,
    INFINITE,
    address,
    block_bytes,
    is_plain,
    load_block,
    round_scales,
    scales_of,
    store_block,
    sum_of,
)
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.compiled import load_library

__all__ = [
    "BITS",
    "MIN_SQUARE",
    "Difference",
    "correct_momentum",
    "library",
    "pack_squares",
    "pack_squares_into",
    "subtract_from_squares",
    "sum_squares",
]

BITS = 2
"""Unless the averages of the parameters have so few bits that these would count."""
SHIFT = 3
"""With two bits, each level is 2**SHIFT times smaller than the one before."""
SHIFT_BITS = 4
"""With one bit, each block has its own shift. Its scale gives up so many bits for that, and its sign."""
DROPPED_BITS = 15 + SHIFT_BITS
MANTISSA = 23
ONE = 0x3F800000
MIN_SQUARE = 1e-30
"""Far below the square of any optimizer's epsilon, and far above the numbers that float32 rounds coarsely."""


@lru_cache(maxsize=1)
def library() -> ctypes.CDLL | None:
    """Return the compiled functions, or None if the package was installed without a compiler."""
    return load_library("hvd_gossip.mixing.kernels._squares")


def pack_squares(values: Tensor, bits: int = BITS) -> Tensor:
    """Return the packed squares of a contiguous tensor whose last dimension is a multiple of `BLOCK`.

    Example:
        >>> packed = pack_squares(torch.tensor([8.0, -1.0] * 32))
        >>> len(packed), subtract_from_squares(torch.zeros(64), packed)[:2].tolist()
        (18, [64.0, 1.0])
    """
    values = values.float()
    shape = (*values.shape[:-1], values.shape[-1] // BLOCK * block_bytes(bits))
    if not (is_plain(values) and library()):
        return pack_blocks(values.view(-1, BLOCK).square(), bits).view(shape)
    packed = values.new_empty(shape, dtype=torch.uint8)
    pack_squares_into(packed, values, bits)
    return packed


def pack_squares_into(packed: Tensor, values: Tensor, bits: int) -> None:
    """Pack contiguous float32 values in main memory with the compiled function; zeros fill the last block."""
    compiled = library()
    assert compiled
    compiled.pack_squares(address(packed), address(values), ctypes.c_size_t(values.numel()), bits)


class Difference(NamedTuple):
    """`max(mean, margin values^2, MIN_SQUARE) - values^2`, which a compiled function computes while it adds it.

    Attributes:
        shape: of the values.
        mean: packed squares, or None for zeros.
        values: contiguous float32 values in main memory, or None for zeros.
        margin: the part of the own squares that is kept in any case.
        bits: of the packed squares.
    """

    shape: torch.Size
    mean: Tensor | None
    values: Tensor | None
    margin: float
    bits: int

    def can_add_to(self, total: Tensor) -> bool:
        """Return whether `add_to` can write to a tensor."""
        return is_plain(total) and total.shape == self.shape

    def add_to(self, total: Tensor, weight: float) -> None:
        """Add a multiple of the difference to a tensor."""
        compiled = library()
        assert compiled
        addresses = map(address, (total, self.values, self.mean))
        numbers = map(ctypes.c_float, (weight, self.margin, MIN_SQUARE))
        compiled.add_difference(*addresses, ctypes.c_size_t(total.numel()), self.bits, *numbers)

    def compute(self) -> Tensor:
        """Return the difference."""
        total = torch.zeros(self.shape, dtype=torch.float32, device="cpu")
        self.add_to(total, 1.0)
        return total


def subtract_from_squares(values: Tensor, packed: Tensor, margin: float = 0.0, bits: int = BITS) -> Tensor:
    """Replace contiguous values by `max(unpacked, margin values^2, MIN_SQUARE) - values^2`, and return them."""
    if is_plain(values) and (compiled := library()):
        blocks = ctypes.c_size_t(values.numel() // BLOCK)
        limits = map(ctypes.c_float, (margin, MIN_SQUARE))
        compiled.subtract_from_squares(address(values), address(packed), blocks, bits, *limits)
        return values
    squares = unpack_blocks(packed, 1.0, bits).view(values.shape).clamp_(min=MIN_SQUARE)
    own = values.square_()
    return torch.sub(torch.maximum(squares, margin * own), own, out=values)


def sum_squares(parts: Tensor, weights: Sequence[float], bits: int = BITS) -> Tensor:
    """Return the weighted sum of the packed rows of a contiguous matrix, packed again."""
    count, nbytes = parts.shape
    compiled = None if accelerator.is_on_device(parts) else library()
    if compiled is None:
        terms = (unpack_blocks(part, weight, bits) for part, weight in zip(parts, weights, strict=True))
        return pack_blocks(reduce(Tensor.add_, terms), bits).view(-1)
    packed = parts.new_empty(nbytes)
    sizes = map(ctypes.c_size_t, (count, nbytes // block_bytes(bits)))
    compiled.sum_squares(address(packed), address(parts), (ctypes.c_float * count)(*weights), *sizes, bits)
    return packed


def correct_momentum(momentum: Tensor, before: Tensor, after: Tensor, squares: Tensor, factor: float) -> bool:
    """Add `factor sqrt(squares) (before - after)` in one pass, if the compiled function can; return whether it has."""
    tensors = (momentum, before, after, squares)
    compiled = library()
    if not (compiled and is_plain(*tensors)):
        return False
    if not momentum.shape == before.shape == after.shape == squares.shape:
        return False
    compiled.correct_momentum(*map(address, tensors), ctypes.c_size_t(momentum.numel()), ctypes.c_float(factor))
    return True


def pack_blocks(blocks: Tensor, bits: int) -> Tensor:
    if bits == 1:
        return pack_one_bit(blocks)
    octaves = logarithms(blocks)
    half_octaves = (octaves.amax(1, keepdim=True) - octaves) >> (MANTISSA - 1)
    codes = ((half_octaves + SHIFT) // (2 * SHIFT)).clamp_(max=3)
    return store_block(codes.to(torch.uint8), round_scales(sum_of(blocks) / sum_of(levels_of(codes * SHIFT))), 2)


def pack_one_bit(blocks: Tensor) -> Tensor:
    total = sum_of(blocks)
    is_small = blocks < total / BLOCK
    count = is_small.sum(1, keepdim=True, dtype=torch.float32)
    small_total = sum_of(torch.where(is_small, blocks, 0))
    ratios = logarithms((total - small_total) * count) - logarithms(small_total * (BLOCK - count))
    shifts = (((ratios >> (MANTISSA - 1)) + 1) >> 1).clamp_(0, 2**SHIFT_BITS - 1)
    exact = (total / (BLOCK - count + count * levels_of(shifts))).view(torch.int32)
    rounded = (exact + 2 ** (DROPPED_BITS - 1)) >> DROPPED_BITS
    is_finite = (exact >= 0) & (exact < INFINITE - 2**DROPPED_BITS)
    return store_block(is_small.to(torch.uint8), torch.where(is_finite, rounded << SHIFT_BITS | shifts, 0), 1)


def unpack_blocks(packed: Tensor, weight: float, bits: int) -> Tensor:
    codes, words = load_block(packed, bits)
    if bits == 2:
        return scales_of(words) * weight * levels_of(codes.int() * SHIFT)
    scales = (words >> SHIFT_BITS << DROPPED_BITS).view(torch.float32)
    return scales * weight * levels_of(codes * (words & (2**SHIFT_BITS - 1)))


def logarithms(values: Tensor) -> Tensor:
    """Return the bits of the magnitudes, which grow with their logarithm."""
    return values.abs().view(torch.int32)


def levels_of(shifts: Tensor) -> Tensor:
    return (ONE - (shifts << MANTISSA)).view(torch.float32)
