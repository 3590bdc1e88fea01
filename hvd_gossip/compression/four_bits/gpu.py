"""The kernels in Triton, for GPUs of NVIDIA and AMD. Each is one launch, and makes one pass over memory.

Values may have any floating-point dtype, and their last block may be incomplete. Packed blocks are not aligned, so they
are read as bytes. Tensors in bfloat16 are passed as 16-bit words. `reference` explains the arithmetic.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from itertools import accumulate, count, repeat

import torch
import triton
import triton.language as tl
from torch import Tensor

from hvd_gossip.compression.four_bits import reference
from hvd_gossip.mixing.kernels.gpu_tiles import (
    BLOCK,
    ENTRY,
    INFINITE,
    MAGNITUDE,
    ONE,
    ROUNDER,
    ROWS,
    address_of,
    bits_of,
    divide,
    factor_of,
    find_first_block,
    float_of,
    from_bfloat16,
    launch,
    magnitude_of,
    to_words,
)
from hvd_gossip.utils import accelerator

__all__ = ["add_up", "pack", "plan_fingerprint", "unpack"]

BLOCK_BYTES = tl.constexpr(reference.BLOCK_BYTES)
HALF = tl.constexpr(reference.BLOCK // 2)
LEVELS = tl.constexpr(reference.LEVELS)
ZERO = tl.constexpr(reference.ZERO)
MAX_SIZE = tl.constexpr(reference.MAX_SIZE)
ERROR_LIMIT = tl.constexpr(reference.ERROR_LIMIT)
SIZE_SHIFT = tl.constexpr(reference.SIZE_SHIFT)
TOP_SHIFT = tl.constexpr(reference.TOP_SHIFT)
CAP_SHIFT = tl.constexpr(reference.CAP_SHIFT)
CAP_BITS = tl.constexpr(reference.CAP_BITS)
CAP_MASK = tl.constexpr((1 << reference.CAP_BITS) - 1)
TOP_ROUNDER = tl.constexpr(1 << (reference.TOP_SHIFT - 1))
PER_LEVEL = tl.constexpr(1 / reference.LEVELS)
MIN_RANGE = tl.constexpr(reference.MIN_RANGE)
NEAR_OVERFLOW = tl.constexpr(reference.NEAR_OVERFLOW)
COLUMNS = tl.constexpr(reference.COLUMNS)
ODD = tl.constexpr(reference.ODD)
FINGERPRINT_ROWS = tl.constexpr(8)
"""A program takes this many rows, since with fewer its search in the table would outlast its work."""
TILE_LENGTH = ROWS.value * BLOCK.value
NUMBERED_ENTRY = struct.Struct(f"qqqdq{8 * (ENTRY.value - 5)}x")
"""A `Segment` of `blocks.h` with a single tensor, whose factor is the index of that tensor."""


def pack(packed: Tensor, new_errors: Tensor, values: Tensor, errors: Tensor, sizes: Tensor) -> None:
    """Write values in 4 bits, and what is rounded away."""
    tensors = map(as_words, (packed, new_errors, values, errors, sizes))
    launch(pack_kernel, count_tiles(sizes), *tensors, values.numel(), is_whole=is_whole(values))


def add_up(packed: Tensor, new_errors: Tensor, parts: Tensor, factor: float, errors: Tensor, sizes: Tensor) -> None:
    """Write the packed sum of the rows of a matrix times a factor, and what is rounded away."""
    tensors = map(as_words, (packed, new_errors, parts, errors, sizes))
    launch(add_up_kernel, count_tiles(sizes), *tensors, sizes.numel(), len(parts), parts.stride(0), factor)


def unpack(values: Tensor | None, packed: Tensor, sizes: Tensor, growth: int | None) -> None:
    """Write the values unless they are None, and let the sizes learn unless `growth` is None."""
    # The kernel takes a pointer even if it writes no values.
    out = sizes if values is None else as_words(values)
    arguments = (out, packed, sizes, out.numel(), growth or 0)
    launch(unpack_kernel, count_tiles(sizes), *arguments, writes=values is not None, is_whole=is_whole(out))


def plan_fingerprint(tensors: Sequence[Tensor], seeds: Sequence[int], word_bytes: int) -> Callable[[], Tensor]:
    """Return a function that gives each tensor a number, which changes with its words, their order and its seed."""
    lengths = [tensor.nbytes // word_bytes for tensor in tensors]
    tile_length = FINGERPRINT_ROWS.value * COLUMNS.value
    *first_tiles, tiles = accumulate([-(-length // tile_length) for length in lengths], initial=0)
    segments = map(NUMBERED_ENTRY.pack, lengths, repeat(1), first_tiles, count(), map(Tensor.data_ptr, tensors))
    # The sums lie behind the table, so that they need no launch of their own to start from the seeds.
    table = b"".join([*segments, struct.pack(f"{len(seeds)}q", *seeds)])
    device = tensors[0].device

    def take() -> Tensor:
        entries = accelerator.to_device(torch.frombuffer(bytearray(table), dtype=torch.int64), device)
        launch(fingerprint_kernel, tiles, entries, len(seeds), is_short=word_bytes == 2)
        return entries[-len(seeds) :]

    return take


def is_whole(values: Tensor) -> bool:
    """Return whether a vector consists of aligned blocks, which a GPU accesses 16 bytes at a time."""
    return values.numel() % BLOCK.value == 0 and values.data_ptr() % 16 == 0


def count_tiles(sizes: Tensor) -> int:
    return -(-sizes.numel() // TILE_LENGTH)


def as_words(tensor: Tensor) -> Tensor:
    return tensor.view(torch.int16) if tensor.dtype == torch.bfloat16 else tensor


@triton.jit(do_not_specialize=["length"])
def pack_kernel(packed, new_errors, values, errors, sizes, length, is_whole: tl.constexpr):
    rows, at = find_tile()
    is_used = rows * BLOCK < length
    offsets = offsets_of(tl.load(sizes + at, is_used, 0))
    loaded = tl.load(values + at, is_used if is_whole else at < length, 0)
    numbers = from_bfloat16(loaded) if loaded.dtype == tl.int16 else loaded.to(tl.float32)
    is_present = magnitude_of(numbers) != 0
    round_blocks(packed, new_errors, numbers, is_present, errors, offsets, is_used)


@triton.jit(do_not_specialize=["packed", "parts", "length", "members", "stride"])
def add_up_kernel(packed, new_errors, parts, errors, sizes, length, members, stride, factor):
    rows, at = find_tile()
    is_used = rows * BLOCK < length
    offsets = offsets_of(tl.load(sizes + at, is_used, 0))
    scale = tl.full((1, 1), PER_LEVEL, tl.float32) * factor
    total = tl.zeros((ROWS, BLOCK), tl.float32)
    seen = tl.zeros((ROWS, BLOCK), tl.int32)
    for _ in range(members):
        codes, top, cap = load_blocks(parts, is_used)
        total += values_of(codes, ranges_of(top, cap, offsets) * scale)
        seen |= codes
        parts += stride
    round_blocks(packed, new_errors, total, seen != 0, errors, offsets, is_used)


@triton.jit(do_not_specialize=["packed", "length", "growth"])
def unpack_kernel(values, packed, sizes, length, growth, writes: tl.constexpr, is_whole: tl.constexpr):
    rows, at = find_tile()
    is_used = rows * BLOCK < length
    codes, top, cap = load_blocks(packed, is_used)
    old_sizes = tl.load(sizes + at, is_used, 0)
    offsets = offsets_of(old_sizes)
    if writes:
        is_written = is_used if is_whole else at < length
        numbers = values_of(codes, steps_of(top, cap, offsets))
        if values.dtype.element_ty == tl.int16:
            tl.store(values + at, to_words(numbers), is_written)
        else:
            tl.store(values + at, numbers.to(values.dtype.element_ty), is_written)
    if growth != 0:
        is_counted = (codes != 0) & (top < INFINITE)
        shrink = float_of(tl.minimum(cap - offsets, 0) + ONE)
        levels = (bits_of(values_of(codes, shrink) + (ROUNDER + ZERO)) & 15) - ZERO
        changes = tl.where(is_counted, growth * levels * levels, 0)
        counts = tl.sum(is_counted.to(tl.int32), 1)[:, None]
        means = (tl.sum(changes, 1)[:, None] + counts // 2) // tl.maximum(counts, 1)
        new_sizes = old_sizes.to(tl.int32) + tl.where(is_counted, changes - means, 0)
        tl.store(sizes + at, tl.minimum(tl.maximum(new_sizes, 0), MAX_SIZE).to(tl.int16), is_used)


@triton.jit(do_not_specialize=["count"])
def fingerprint_kernel(table, count, is_short: tl.constexpr):
    segment, first_block = find_first_block(table, count)
    rows = first_block // ROWS * FINGERPRINT_ROWS + tl.arange(0, FINGERPRINT_ROWS)[:, None]
    columns = tl.arange(0, COLUMNS)
    at = rows * COLUMNS + columns[None, :]
    if is_short:
        words = tl.load(address_of(segment, 0, 0, tl.int16) + at, at < tl.load(segment), 0)
    else:
        words = tl.load(address_of(segment, 0, 0, tl.int32) + at, at < tl.load(segment), 0)
    terms = tl.sum(words.to(tl.int64) * weights_of(rows + COLUMNS), 0) * weights_of(columns)
    total = table + count * ENTRY + factor_of(segment).to(tl.int32)
    # Integer sums do not depend on the order in which the programs finish.
    tl.atomic_add(total, tl.sum(terms, 0), sem="relaxed")


@triton.jit
def weights_of(positions):
    mixed = (positions + 1).to(tl.int32) * ODD
    mixed = (mixed ^ (mixed >> 15)) * ODD
    return ((mixed ^ (mixed >> 15)) | 1).to(tl.int64)


@triton.jit
def round_blocks(packed, new_errors, values, is_present, errors, offsets, is_used):
    """Round values with their old errors, and store them packed and their new errors."""
    _, at = find_tile()
    wanted = add_errors(values, is_present, from_bfloat16(tl.load(errors + at, is_used, 0)), offsets)
    exact_top, exact_cap = find_header(wanted, offsets)
    top = tl.minimum(exact_top + TOP_ROUNDER, INFINITE - 1) >> TOP_SHIFT << TOP_SHIFT
    cap = tl.maximum(exact_cap + (top - exact_top), 0) >> CAP_SHIFT << CAP_SHIFT
    steps = steps_of(top, cap, offsets)
    shifted = divide(wanted, steps) + (ROUNDER + ZERO)
    codes = tl.where(is_present, bits_of(shifted) & 15, 0)
    remainders = wanted - (shifted - (ROUNDER + ZERO)) * steps
    words = (bits_of(remainders) + 0x8000) >> 16

    is_finite = exact_top < INFINITE
    infinity = tl.where(bits_of(values) > 0, ZERO + LEVELS, ZERO - LEVELS)
    special = tl.where(magnitude_of(values) == INFINITE, infinity, tl.where(magnitude_of(values) > INFINITE, ZERO, 0))
    codes = tl.where(is_finite, codes, special)
    store_blocks(packed, codes, tl.where(is_finite, top, INFINITE), tl.where(is_finite, cap, 0), is_used)
    tl.store(new_errors + at, tl.where(is_finite, words, 0).to(tl.int16), is_used)


@triton.jit
def add_errors(values, is_present, errors, offsets):
    top, cap = find_header(values, offsets)
    limits = bits_of(ranges_of(top, cap, offsets) * ERROR_LIMIT)
    limited = float_of(tl.minimum(magnitude_of(errors), limits) | (bits_of(errors) & ~MAGNITUDE))
    return tl.where(is_present & (top < NEAR_OVERFLOW), values + limited, values)


@triton.jit
def find_header(values, offsets):
    """Return the tops and the caps of a tile as columns."""
    magnitudes = magnitude_of(values)
    top = tl.maximum(tl.max(magnitudes, 1), MIN_RANGE)[:, None]
    base = tl.maximum(tl.max(magnitudes - offsets, 1), MIN_RANGE)[:, None]
    return top, top - base


@triton.jit
def find_tile():
    """Return the numbers of this program's blocks as a column, and the positions of their values."""
    rows = tl.program_id(0).to(tl.int64) * ROWS + tl.arange(0, ROWS)[:, None]
    return rows, rows * BLOCK + tl.arange(0, BLOCK)[None, :]


@triton.jit
def load_blocks(packed, is_used):
    """Return the codes of a tile, and its tops and caps as columns."""
    rows, _ = find_tile()
    blocks = packed + rows * BLOCK_BYTES
    columns = tl.arange(0, BLOCK)[None, :]
    pairs = tl.load(blocks + columns % 16 * 2 + columns // HALF, is_used, 0)
    codes = (pairs.to(tl.int32) >> (columns // 16 % 2 * 4)) & 15
    fields = tl.zeros((ROWS, 1), tl.int32)
    for byte in tl.static_range(3):
        fields |= tl.load(blocks + HALF + byte, is_used, 0).to(tl.int32) << (8 * byte)
    top = fields >> CAP_BITS << TOP_SHIFT
    cap = (fields & CAP_MASK) << CAP_SHIFT
    return codes, top, cap


@triton.jit
def store_blocks(packed, codes, top, cap, is_used):
    rows, _ = find_tile()
    blocks = packed + rows * BLOCK_BYTES
    shifted = codes << (tl.arange(0, BLOCK)[None, :] // 16 % 2 * 4)
    pairs = tl.reshape(tl.sum(tl.reshape(shifted, (ROWS, 2, 2, 16)), 2), (ROWS, HALF))
    columns = tl.arange(0, HALF)[None, :]
    tl.store(blocks + columns % 16 * 2 + columns // 16, pairs.to(tl.uint8), is_used)
    fields = top >> TOP_SHIFT << CAP_BITS | cap >> CAP_SHIFT
    for byte in tl.static_range(3):
        tl.store(blocks + HALF + byte, (fields >> (8 * byte)).to(tl.uint8), is_used)


@triton.jit
def values_of(codes, steps):
    return tl.where(codes != 0, (codes - ZERO).to(tl.float32) * steps, 0.0)


@triton.jit
def offsets_of(sizes):
    return sizes.to(tl.int32) << SIZE_SHIFT


@triton.jit
def ranges_of(top, cap, offsets):
    return float_of(top - cap + tl.minimum(offsets, cap))


@triton.jit
def steps_of(top, cap, offsets):
    return ranges_of(top, cap, offsets) * PER_LEVEL
