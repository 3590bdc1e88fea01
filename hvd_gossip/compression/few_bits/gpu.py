"""The kernels of `cpu.c` in Triton. `reference` explains the arithmetic.

A tile has a column for each lane of its blocks, so that a thread holds the eight values of one lane, and a block stays
within a warp. With a row for each block, each of the many reductions would go through shared memory. A number that
belongs to a block is repeated for each of its lanes.
"""

from __future__ import annotations

import triton
import triton.language as tl

from hvd_gossip.compression.few_bits import reference
from hvd_gossip.mixing.kernels.gpu_tiles import (
    BLOCK,
    INFINITE,
    ROWS,
    address_of,
    bits_of,
    factor_of,
    find_first_block,
    float_of,
    launch,
    length_of,
    load_values,
    magnitude_of,
    rows_of,
    store_values,
)

__all__ = ["launch"]

LEAST = tl.constexpr(reference.LEAST)
LARGEST = tl.constexpr(reference.LARGEST)
SQUARE_BYTES = tl.constexpr(reference.SQUARE_BYTES)
NEGLIGIBLE = tl.constexpr(reference.NEGLIGIBLE)
MIN_SPACING = tl.constexpr(reference.MIN_SPACING)
LANES = tl.constexpr(8)
PLACES = tl.constexpr(reference.BLOCK // LANES.value)
COLUMNS = tl.constexpr(ROWS.value * LANES.value)


@triton.jit(do_not_specialize=["count"])
def pack_squares_kernel(table, count, limit, kind: tl.constexpr):
    segment, length, blocks, at = find_lanes(table, count)
    for row in range(rows_of(segment)):
        values = load_values(segment, 0, row, at, length, kind)
        momentum = load_values(segment, 2, row, at, length, kind)
        moment = load_values(segment, 3, row, at, length, kind)
        most = moment * limit
        least = tl.where(momentum * momentum < most, momentum * momentum, most) * factor_of(segment)
        squares = tl.where(values * values < least, least, values * values)
        store_squares(segment, row, blocks, length, tl.where(squares < moment * NEGLIGIBLE, 0.0, squares))


@triton.jit(do_not_specialize=["count"])
def add_squares_kernel(table, count, kind: tl.constexpr):
    segment, length, blocks, _ = find_lanes(table, count)
    total = tl.zeros((PLACES, COLUMNS), tl.float32)
    for row in range(rows_of(segment)):
        total += load_squares(segment, 2, row, blocks, length) * tl.load(address_of(segment, 0, 0, tl.float32) + row)
    store_squares(segment, 0, blocks, length, total)


@triton.jit(do_not_specialize=["count"])
def replace_squares_kernel(table, count, floor, kind: tl.constexpr):
    segment, length, blocks, at = find_lanes(table, count)
    mean = load_squares(segment, 1, 0, blocks, length_of(segment, 1, length)) + LEAST
    weight = factor_of(segment)
    for row in range(rows_of(segment)):
        values = load_values(segment, 2, row, at, length, kind)
        own = values * values
        replaced = load_values(segment, 0, row, at, length, kind) + weight * (mean - own)
        least = weight * (floor * own)
        store_values(segment, 0, row, at, length, tl.where(replaced < least, least, replaced), kind)


@triton.jit
def find_lanes(table, count):
    """Return this program's segment, its length, the block of each lane, and the positions of its values."""
    segment, first_block = find_first_block(table, count)
    blocks = first_block + tl.arange(0, COLUMNS) // LANES
    return segment, tl.load(segment), blocks, (blocks * BLOCK + lanes())[None, :] + places() * LANES


@triton.jit
def store_squares(segment, row, blocks, length, squares):
    squares = finite(squares)
    logarithms = bits_of(tl.maximum(squares, LEAST))
    top = largest_of(logarithms)
    bottom = smallest_of(tl.where(squares != 0, logarithms, top))
    is_upper = logarithms >= bottom + ((top - bottom) >> 1)
    upper_levels, upper = round_band(logarithms, (squares != 0) & is_upper, 7)
    lower_levels, lower = round_band(logarithms, (squares != 0) & ~is_upper, 6)
    codes = tl.where(is_upper, 15 - upper_levels, 7 - lower_levels)
    store_blocks(segment, row, blocks, length, tl.where(squares != 0, codes, 0), upper << 16 | lower)


@triton.jit
def load_squares(segment, index, row, blocks, length):
    codes, headers = load_blocks(segment, index, row, blocks, length)
    words = tl.where(codes > 7, headers >> 16, headers) & 0xFFFF
    logarithms = (words >> 5 << 20) - (7 - (codes & 7)) * spacing_of(words).to(tl.int32)
    return float_of(tl.where(codes != 0, logarithms, 0))


@triton.jit
def round_band(logarithms, is_member, intervals: tl.constexpr):
    top = largest_of(tl.where(is_member, logarithms, 0))
    distances = tl.where(is_member, top - logarithms, 0)
    exact = bits_of(largest_of(distances).to(tl.float32) * (1 / intervals))
    word = (tl.maximum(exact, MIN_SPACING) - MIN_SPACING + (1 << 21) - 1) >> 21
    per_level = tl.div_rn(tl.full((COLUMNS,), 1, tl.float32), spacing_of(word))
    levels = (distances.to(tl.float32) * per_level + 0.5).to(tl.int32)
    base = tl.where(is_member, top % (1 << 23) + MIN_SPACING, 0)
    wanted = sum_of(float_of(base - distances).to(tl.int32))
    sent = sum_of(float_of(base - levels * spacing_of(word).to(tl.int32)).to(tl.int32))
    top = bits_of(float_of(top) * tl.div_rn(wanted, tl.maximum(sent, 1.0)))
    return levels, (top + (1 << 19)) >> 20 << 5 | word


@triton.jit
def spacing_of(words):
    return float_of(((words & 31) << 21) + MIN_SPACING)


@triton.jit
def load_blocks(segment, index, row, blocks, length):
    """Return the codes of a tile, and the headers of its blocks."""
    is_used = blocks * BLOCK < length
    packed = address_of(segment, index, row, tl.uint8) + blocks * SQUARE_BYTES
    words = load_words(packed + 4 * lanes(), is_used)
    return (words >> 4 * places()) & 15, load_words(packed + 4 * LANES, is_used)


@triton.jit
def store_blocks(segment, row, blocks, length, codes, headers):
    is_used = blocks * BLOCK < length
    packed = address_of(segment, 1, row, tl.uint8) + blocks * SQUARE_BYTES
    words = tl.sum(codes << 4 * places(), 0)
    for byte in tl.static_range(4):
        tl.store(packed + 4 * lanes() + byte, (words >> 8 * byte).to(tl.uint8), is_used)
    # Each of the first four lanes stores one byte of the header.
    tl.store(packed + 4 * LANES + lanes(), (headers >> lanes() % 4 * 8).to(tl.uint8), is_used & (lanes() < 4))


@triton.jit
def load_words(addresses, is_used):
    """Return 32-bit words, which need not be aligned."""
    words = tl.zeros(addresses.shape, tl.int32)
    for byte in tl.static_range(4):
        words |= tl.load(addresses + byte, is_used, 0).to(tl.int32) << 8 * byte
    return words


@triton.jit
def lanes():
    return tl.arange(0, COLUMNS) % LANES


@triton.jit
def places():
    return tl.arange(0, PLACES)[:, None]


@triton.jit
def finite(values):
    return tl.where(magnitude_of(values) < INFINITE, tl.minimum(tl.maximum(values, -LARGEST), LARGEST), 0.0)


@triton.jit
def largest_of(numbers):
    return for_each_lane(tl.max(tl.reshape(tl.max(numbers, 0), (ROWS, LANES)), 1))


@triton.jit
def smallest_of(numbers):
    return for_each_lane(tl.min(tl.reshape(tl.min(numbers, 0), (ROWS, LANES)), 1))


@triton.jit
def sum_of(numbers):
    return for_each_lane(tl.sum(tl.reshape(tl.sum(numbers, 0), (ROWS, LANES)), 1)).to(tl.float32)


@triton.jit
def for_each_lane(numbers):
    return tl.reshape(tl.broadcast_to(numbers[:, None], (ROWS, LANES)), (COLUMNS,))
