"""The kernels in Triton, for GPUs of NVIDIA and AMD. Each is one launch, and makes one pass over memory.

Values may have any floating-point dtype, and their last block may be incomplete. Packed blocks are aligned to only 2
bytes, so they are read as 16-bit words. Tensors in bfloat16 are passed as such words too.
"""

from __future__ import annotations

import torch
import triton
import triton.language as tl
from torch import Tensor

from hvd_gossip.compression.four_bits import reference
from hvd_gossip.mixing.kernels.gpu_tiles import (
    BLOCK,
    INFINITE,
    MAGNITUDE,
    ONE,
    ROUNDER,
    ROWS,
    bits_of,
    float_of,
    from_bfloat16,
    launch,
    magnitude_of,
    to_bfloat16,
    to_words,
)

__all__ = ["add_up", "fingerprint", "pack", "unpack"]

WORDS = tl.constexpr(reference.BLOCK_BYTES // 2)
LEVELS = tl.constexpr(reference.LEVELS)
ZERO = tl.constexpr(reference.ZERO)
MAX_SIZE = tl.constexpr(reference.MAX_SIZE)
ERROR_LIMIT = tl.constexpr(reference.ERROR_LIMIT)
SMALLEST = tl.constexpr(0x00800000)
ODD = tl.constexpr(0x2545F4914F6CDD1D)
FINGERPRINT_TILE = tl.constexpr(4096)


def pack(packed: Tensor, new_errors: Tensor, values: Tensor, errors: Tensor, sizes: Tensor) -> None:
    """Write values in 4 bits, and what is rounded away."""
    tensors = map(as_words, (packed, new_errors, values, errors, sizes))
    launch(pack_kernel, count_tiles(sizes), *tensors, len(values))


def add_up(packed: Tensor, new_errors: Tensor, parts: Tensor, factor: float, errors: Tensor, sizes: Tensor) -> None:
    """Write the packed sum of the rows of a matrix times a factor, and what is rounded away."""
    tensors = map(as_words, (packed, new_errors, parts, errors, sizes))
    launch(add_up_kernel, count_tiles(sizes), *tensors, len(sizes), len(parts), parts.stride(0) // 2, factor)


def unpack(values: Tensor | None, packed: Tensor, sizes: Tensor, growth: int | None) -> None:
    """Write the values unless they are None, and let the sizes learn unless `growth` is None."""
    # The kernel takes a pointer even if it writes no values.
    out = sizes if values is None else as_words(values)
    arguments = (out, as_words(packed), sizes, len(out), growth or 0)
    launch(unpack_kernel, count_tiles(sizes), *arguments, writes=values is not None, learns=growth is not None)


def fingerprint(words: Tensor) -> Tensor:
    """Return a number that changes with a vector of integers and with their order."""
    total = words.new_zeros((), dtype=torch.int64)
    launch(fingerprint_kernel, triton.cdiv(len(words), FINGERPRINT_TILE.value), total, words, len(words))
    return total


def count_tiles(sizes: Tensor) -> int:
    return triton.cdiv(len(sizes), ROWS.value * BLOCK.value)


def as_words(tensor: Tensor) -> Tensor:
    return tensor.view(torch.int16) if tensor.dtype in (torch.uint8, torch.bfloat16) else tensor


@triton.jit
def pack_kernel(packed, new_errors, values, errors, sizes, length):
    rows, at = find_tile()
    is_used = rows * BLOCK < length
    units = units_of(tl.load(sizes + at, is_used, 0))
    loaded = tl.load(values + at, at < length, 0)
    numbers = from_bfloat16(loaded) if loaded.dtype == tl.int16 else loaded.to(tl.float32)
    is_present = magnitude_of(numbers) != 0
    round_blocks(packed, new_errors, tl.div_rn(numbers, units), is_present, errors, units, is_used)


@triton.jit(do_not_specialize=["members"])
def add_up_kernel(packed, new_errors, parts, errors, sizes, length, members, stride, factor):
    rows, at = find_tile()
    is_used = rows * BLOCK < length
    total = tl.zeros((ROWS, BLOCK), tl.float32)
    seen = tl.zeros((ROWS, BLOCK), tl.int32)
    for _ in range(members):
        codes, steps = load_blocks(parts, is_used)
        total += values_of(codes, steps * factor)
        seen |= codes
        parts += stride
    units = units_of(tl.load(sizes + at, is_used, 0))
    round_blocks(packed, new_errors, total, seen != 0, errors, units, is_used)


@triton.jit(do_not_specialize=["growth"])
def unpack_kernel(values, packed, sizes, length, growth, writes: tl.constexpr, learns: tl.constexpr):
    rows, at = find_tile()
    is_used = rows * BLOCK < length
    codes, steps = load_blocks(packed, is_used)
    old_sizes = tl.load(sizes + at, is_used, 0)
    if writes:
        numbers = values_of(codes, steps) * units_of(old_sizes)
        if values.dtype.element_ty == tl.int16:
            tl.store(values + at, to_words(numbers), at < length)
        else:
            tl.store(values + at, numbers.to(values.dtype.element_ty), at < length)
    if learns:
        is_counted = (codes != 0) & (magnitude_of(steps) < INFINITE)
        changes = tl.where(is_counted, growth * (codes - ZERO) * (codes - ZERO), 0)
        counts = tl.sum(is_counted.to(tl.int32), 1)[:, None]
        means = (tl.sum(changes, 1)[:, None] + counts // 2) // tl.maximum(counts, 1)
        new_sizes = old_sizes.to(tl.int32) + tl.where(is_counted, changes - means, 0)
        tl.store(sizes + at, tl.minimum(tl.maximum(new_sizes, 0), MAX_SIZE).to(tl.int16), is_used)


@triton.jit
def fingerprint_kernel(total, words, length):
    at = tl.program_id(0).to(tl.int64) * FINGERPRINT_TILE + tl.arange(0, FINGERPRINT_TILE)
    mixed = (tl.load(words + at, at < length, 0).to(tl.int64) + (at << 32)).to(tl.uint64) * ODD
    mixed = (mixed ^ (mixed >> 32)) * ODD
    # Integer sums do not depend on the order in which the programs finish.
    tl.atomic_add(total, tl.sum(mixed ^ (mixed >> 32), 0).to(tl.int64), sem="relaxed")


@triton.jit
def round_blocks(packed, new_errors, values, is_present, errors, units, is_used):
    """Round values that are given in their units, and store them packed and their new errors."""
    _, at = find_tile()
    top = tl.max(magnitude_of(values), 1)[:, None]
    limit = bits_of(float_of(top) * ERROR_LIMIT)
    error = bits_of(tl.div_rn(from_bfloat16(tl.load(errors + at, is_used, 0)), units))
    limited = float_of(tl.minimum(error & MAGNITUDE, limit) | (error & ~MAGNITUDE))
    wanted = tl.where(is_present, values + limited, 0.0)
    largest = float_of(tl.max(magnitude_of(wanted), 1)[:, None])
    exact = tl.div_rn(largest, tl.full((ROWS, 1), LEVELS, tl.float32))
    step_words = to_bfloat16(float_of(tl.maximum(bits_of(exact), SMALLEST)))
    steps = from_bfloat16(step_words)
    shifted = wanted * tl.div_rn(tl.full((ROWS, 1), 1, tl.float32), steps) + ROUNDER
    codes = tl.where(is_present, (bits_of(shifted) + ZERO) & 15, 0)
    remainders = to_bfloat16((wanted - (shifted - ROUNDER) * steps) * units)

    is_finite = top < INFINITE
    infinity = tl.where(bits_of(values) > 0, ZERO + LEVELS, ZERO - LEVELS)
    special = tl.where(magnitude_of(values) == INFINITE, infinity, tl.where(magnitude_of(values) > INFINITE, ZERO, 0))
    store_blocks(packed, tl.where(is_finite, codes, special), tl.where(is_finite, step_words, INFINITE >> 16), is_used)
    tl.store(new_errors + at, tl.where(is_finite, remainders, 0).to(tl.int16), is_used)


@triton.jit
def find_tile():
    """Return the numbers of this program's blocks as a column, and the positions of their values."""
    rows = tl.program_id(0).to(tl.int64) * ROWS + tl.arange(0, ROWS)[:, None]
    return rows, rows * BLOCK + tl.arange(0, BLOCK)[None, :]


@triton.jit
def load_blocks(packed, is_used):
    """Return the codes of a tile, and its steps as a column."""
    rows, _ = find_tile()
    columns = tl.arange(0, BLOCK)[None, :]
    words = tl.load(packed + rows * WORDS + columns % 8 * 2 + columns // 32, is_used, 0)
    codes = (words.to(tl.int32) >> (columns // 8 % 4 * 4)) & 15
    return codes, from_bfloat16(tl.load(packed + rows * WORDS + (WORDS - 1), is_used, 0))


@triton.jit
def store_blocks(packed, codes, step_words, is_used):
    rows, _ = find_tile()
    shifted = codes << (tl.arange(0, BLOCK)[None, :] // 8 % 4 * 4)
    words = tl.reshape(tl.sum(tl.reshape(shifted, (ROWS, 2, 4, 8)), 2), (ROWS, 16))
    columns = tl.arange(0, 16)[None, :]
    tl.store(packed + rows * WORDS + columns % 8 * 2 + columns // 8, words.to(tl.int16), is_used)
    tl.store(packed + rows * WORDS + (WORDS - 1), step_words.to(tl.int16), is_used)


@triton.jit
def values_of(codes, steps):
    return tl.where(codes != 0, (codes - ZERO).to(tl.float32) * steps, 0.0)


@triton.jit
def units_of(sizes):
    return float_of((sizes.to(tl.int32) << 15) + ONE)
