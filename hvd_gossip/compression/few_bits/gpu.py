"""The kernels of `cpu.c` in Triton. `reference` explains the arithmetic."""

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
    find_segment,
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


@triton.jit(do_not_specialize=["count"])
def pack_squares_kernel(table, count, limit, kind: tl.constexpr):
    segment, length, blocks, at = find_segment(table, count)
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
    segment, length, blocks, _ = find_segment(table, count)
    total = tl.zeros((ROWS, BLOCK), tl.float32)
    for row in range(rows_of(segment)):
        total += load_squares(segment, 2, row, blocks, length) * tl.load(address_of(segment, 0, 0, tl.float32) + row)
    store_squares(segment, 0, blocks, length, total)


@triton.jit(do_not_specialize=["count"])
def replace_squares_kernel(table, count, floor, kind: tl.constexpr):
    segment, length, blocks, at = find_segment(table, count)
    mean = load_squares(segment, 1, 0, blocks, length_of(segment, 1, length)) + LEAST
    weight = factor_of(segment)
    for row in range(rows_of(segment)):
        values = load_values(segment, 2, row, at, length, kind)
        own = values * values
        replaced = load_values(segment, 0, row, at, length, kind) + weight * (mean - own)
        least = weight * (floor * own)
        store_values(segment, 0, row, at, length, tl.where(replaced < least, least, replaced), kind)


@triton.jit
def store_squares(segment, row, blocks, length, squares):
    squares = finite(squares)
    logarithms = bits_of(tl.maximum(squares, LEAST))
    top = largest_of(logarithms)
    bottom = tl.min(tl.where(squares != 0, logarithms, top), 1)[:, None]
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
    levels = (distances.to(tl.float32) * tl.div_rn(column(1), spacing_of(word)) + 0.5).to(tl.int32)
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
    """Return the codes of a tile, and its headers as a column."""
    is_used = blocks * BLOCK < length
    packed = address_of(segment, index, row, tl.uint8) + blocks * SQUARE_BYTES
    columns = tl.arange(0, BLOCK)[None, :]
    pairs = tl.load(packed + columns % 8 * 4 + columns // 16, is_used, 0).to(tl.int32)
    headers = tl.zeros((ROWS, 1), tl.int32)
    for byte in tl.static_range(4):
        headers |= tl.load(packed + 32 + byte, is_used, 0).to(tl.int32) << 8 * byte
    return (pairs >> columns // 8 % 2 * 4) & 15, headers


@triton.jit
def store_blocks(segment, row, blocks, length, codes, headers):
    is_used = blocks * BLOCK < length
    packed = address_of(segment, 1, row, tl.uint8) + blocks * SQUARE_BYTES
    columns = tl.arange(0, BLOCK)[None, :]
    places = tl.arange(0, 8)[None, :, None]
    lanes = tl.sum(tl.reshape(codes, (ROWS, 8, 8)).to(tl.int64) << places * 4, 1)
    rows = tl.reshape(lanes[:, None, :] >> 8 * places, (ROWS, BLOCK))
    tl.store(packed + columns % 8 * 4 + columns // 8, rows.to(tl.uint8), is_used & (columns < 32))
    for byte in tl.static_range(4):
        tl.store(packed + 32 + byte, (headers >> 8 * byte).to(tl.uint8), is_used)


@triton.jit
def finite(values):
    return tl.where(magnitude_of(values) < INFINITE, tl.minimum(tl.maximum(values, -LARGEST), LARGEST), 0.0)


@triton.jit
def column(number: tl.constexpr):
    return tl.full((ROWS, 1), number, tl.float32)


@triton.jit
def largest_of(numbers):
    return tl.max(numbers, 1)[:, None]


@triton.jit
def sum_of(numbers):
    return tl.sum(numbers, 1)[:, None].to(tl.float32)
