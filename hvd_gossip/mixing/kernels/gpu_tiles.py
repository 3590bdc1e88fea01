"""What the kernels in Triton share: their launch, their tiles, and the segments of `segments.py`.

A program handles a tile of `ROWS` blocks. Kernels give the same bits as those in C, because they divide by `div_rn`,
round by integer arithmetic, and are compiled without fused multiply-adds. Triton reads annotations as its own types, so
only constants have one. `kind` is the index of the values' dtype in `GPU_DTYPES`.

Triton compiles a variant for each constant, and for whether each integer and address is a multiple of 16. All variants
are tried in advance, so kernels keep them few with `do_not_specialize`.
"""

from __future__ import annotations

from typing import Any

import triton
import triton.language as tl

from hvd_gossip.mixing.kernels import segments
from hvd_gossip.utils import accelerator

OPTIONS = {"num_warps": 4, "enable_fp_fusion": False}
ROWS = tl.constexpr(segments.TILE_BLOCKS)
BLOCK = tl.constexpr(segments.BLOCK)
ENTRY = tl.constexpr(segments.ENTRY.size // 8)
MAGNITUDE = tl.constexpr(0x7FFFFFFF)
INFINITE = tl.constexpr(0x7F800000)
ONE = tl.constexpr(0x3F800000)
TINY = tl.constexpr(2.0**-64)
LIFT = tl.constexpr(2.0**24)
ROUNDER = tl.constexpr(12582912.0)
"""Adding this number rounds a small float to the nearest integer, which then stands in the low bits of the sum."""


def launch(kernel: Any, tiles: int, *arguments: Any, **constants: Any) -> None:
    """Run a kernel whose first argument is a tensor, with one program for each tile."""
    if tiles:
        # Triton launches on the current device, wherever the tensors are.
        with accelerator.using(arguments[0].device):
            kernel[tiles,](*arguments, **constants, **OPTIONS)


@triton.jit
def find_first_block(table, count):
    """Return this program's segment, and the number of its first block in it."""
    tile = tl.program_id(0)
    first = tile * 0
    while count > 1:
        half = count // 2
        first = tl.where(tl.load(table + (first + half) * ENTRY + 2) <= tile, first + half, first)
        count -= half
    segment = table + first * ENTRY
    return segment, (tile - tl.load(segment + 2)) * ROWS


@triton.jit
def find_segment(table, count):
    """Return this program's segment, its length, the numbers of its blocks as a column, and its positions."""
    segment, first_block = find_first_block(table, count)
    blocks = first_block + tl.arange(0, ROWS)[:, None]
    return segment, tl.load(segment), blocks, blocks * BLOCK + tl.arange(0, BLOCK)[None, :]


@triton.jit
def rows_of(segment):
    return tl.load(segment + 1).to(tl.int32)


@triton.jit
def factor_of(segment):
    return tl.load(segment + 3).to(tl.float64, bitcast=True).to(tl.float32)


@triton.jit
def length_of(segment, index, length):
    """Return the length of one of a segment's tensors, which is 0 if it is missing."""
    return tl.where(tl.load(segment + 4 + 2 * index) != 0, length, 0)


@triton.jit
def address_of(segment, index, row, dtype: tl.constexpr):
    address = tl.load(segment + 4 + 2 * index) + row * tl.load(segment + 5 + 2 * index)
    return address.to(tl.pointer_type(dtype))


@triton.jit
def load_values(segment, index, row, at, length, kind: tl.constexpr):
    """Return values in float32. Those behind the end, and those of a missing tensor, are zeros."""
    is_used = at < length_of(segment, index, length)
    if kind == 0:
        values = tl.load(address_of(segment, index, row, tl.float32) + at, is_used, 0)
    elif kind == 1:
        values = from_bfloat16(tl.load(address_of(segment, index, row, tl.int16) + at, is_used, 0))
    else:
        values = tl.load(address_of(segment, index, row, tl.float16) + at, is_used, 0).to(tl.float32)
    return values


@triton.jit
def store_values(segment, index, row, at, length, values, kind: tl.constexpr):
    if kind == 0:
        tl.store(address_of(segment, index, row, tl.float32) + at, values, at < length)
    elif kind == 1:
        tl.store(address_of(segment, index, row, tl.int16) + at, to_words(values), at < length)
    else:
        tl.store(address_of(segment, index, row, tl.float16) + at, values.to(tl.float16), at < length)


@triton.jit
def divide(numbers, divisors):
    """Divide by positive numbers that are not far smaller. Some versions of Triton flush denormal operands to zero."""
    scale = tl.where(divisors < TINY, LIFT, 1.0)
    return tl.div_rn(numbers * scale, divisors * scale)


@triton.jit
def root_of(squares):
    """Return square roots, also those of denormal numbers."""
    is_tiny = squares < TINY
    return tl.sqrt_rn(squares * tl.where(is_tiny, LIFT * LIFT, 1.0)) * tl.where(is_tiny, 1 / LIFT, 1.0)


@triton.jit
def to_words(values):
    """Return values in bfloat16 as 16-bit integers. Rounding the bits of a NaN could turn it into zero."""
    return tl.where(magnitude_of(values) > INFINITE, 0x7FC0, to_bfloat16(values)).to(tl.int16)


@triton.jit
def to_bfloat16(values):
    """Return the bits of the nearest bfloat16, in the low half of a 32-bit integer."""
    bits = bits_of(values)
    return (bits + 0x7FFF + ((bits >> 16) & 1)) >> 16


@triton.jit
def from_bfloat16(words):
    return float_of(words.to(tl.int32) << 16)


@triton.jit
def magnitude_of(values):
    """Return the bits without the sign. They are ordered as the magnitudes are, and at least INFINITE if not finite."""
    return bits_of(values) & MAGNITUDE


@triton.jit
def bits_of(values):
    return values.to(tl.int32, bitcast=True)


@triton.jit
def float_of(bits):
    return bits.to(tl.float32, bitcast=True)
