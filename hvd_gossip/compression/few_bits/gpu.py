"""The kernels of `cpu.c` in Triton. `reference` explains the arithmetic."""

from __future__ import annotations

import triton
import triton.language as tl

from hvd_gossip.compression.few_bits import reference
from hvd_gossip.mixing.kernels.gpu_tiles import (
    BLOCK,
    INFINITE,
    ROUNDER,
    ROWS,
    address_of,
    bits_of,
    factor_of,
    find_segment,
    float_of,
    from_bfloat16,
    launch,
    length_of,
    load_values,
    magnitude_of,
    root_of,
    rows_of,
    store_values,
    to_bfloat16,
)

__all__ = ["launch"]

LEAST = tl.constexpr(reference.LEAST)
LARGEST = tl.constexpr(reference.LARGEST)
MAX_SHIFT = tl.constexpr(reference.MAX_SHIFT)
DECAY = tl.constexpr(reference.DECAY)
DESCENT = tl.constexpr(reference.DESCENT)
UNEVEN_BITS = tl.constexpr(reference.UNEVEN_BITS)
STEP_FACTOR = tl.constexpr(reference.STEP_FACTOR)
NEGLIGIBLE = tl.constexpr(reference.NEGLIGIBLE)
MIN_SPACING = tl.constexpr(reference.MIN_SPACING)


@triton.jit(do_not_specialize=["count", "bits"])
def pack_kernel(table, count, bits, kind: tl.constexpr):
    segment, length, blocks, at = find_segment(table, count)
    _, shifts = load_sizes(segment, at, blocks * BLOCK < length)
    anchor = load_values(segment, 3, 0, at, length, 0)
    for row in range(rows_of(segment)):
        values = load_values(segment, 0, row, at, length, kind)
        codes, headers = encode(tl.where(values != 0, values - anchor, 0.0), shifts, bits)
        store_blocks(segment, row, blocks, length, codes, headers, bits, 3)


@triton.jit(do_not_specialize=["count", "bits"])
def add_up_kernel(table, count, bits, kind: tl.constexpr):
    segment, length, blocks, at = find_segment(table, count)
    _, shifts = load_sizes(segment, at, at < length)
    total = load_values(segment, 4, 0, at, length, 0)
    for row in range(rows_of(segment)):
        weight = tl.load(address_of(segment, 0, 0, tl.float32) + row)
        total += load_differences(segment, 3, row, blocks, length, shifts, bits) * weight
    codes, headers = encode(total, shifts, bits)
    store_blocks(segment, 0, blocks, length, codes, headers, bits, 3)
    store_values(segment, 4, 0, at, length_of(segment, 4, length), total - decode(codes, headers, shifts, bits), 0)


@triton.jit(do_not_specialize=["count", "bits", "learns"])
def unpack_kernel(table, count, bits, learns, kind: tl.constexpr):
    segment, length, blocks, at = find_segment(table, count)
    sizes, shifts = load_sizes(segment, at, at < length)
    for row in range(rows_of(segment)):
        values = load_differences(segment, 1, row, blocks, length, shifts, bits)
        store_values(segment, 0, row, at, length, values, kind)
        if learns != 0:
            learn(segment, at, sizes, values)


@triton.jit(do_not_specialize=["count", "bits"])
def apply_mean_kernel(table, count, bits, kind: tl.constexpr):
    segment, length, blocks, at = find_segment(table, count)
    sizes, shifts = load_sizes(segment, at, blocks * BLOCK < length)
    mean = load_differences(segment, 1, 0, blocks, length, shifts, bits)
    learn(segment, at, sizes, mean)
    anchor = load_values(segment, 3, 0, at, length, 0)
    for row in range(rows_of(segment)):
        change = mean - load_differences(segment, 4, row, blocks, length, shifts, bits)
        used = tl.where(tl.load(address_of(segment, 5, 0, tl.int8) + row) != 0, length, 0)
        before = load_values(segment, 0, row, at, used, kind)
        values = tl.where((before == 0) & (anchor != 0), before, before + change)
        store_values(segment, 0, row, at, used, values, kind)
        roots = tl.where(at < length_of(segment, 7, used), root_of(load_values(segment, 7, row, at, used, 0)), 1.0)
        momentum = load_values(segment, 6, row, at, used, 0)
        momentum += factor_of(segment) * tl.where(before == values, 0.0, before - values) * roots
        store_values(segment, 6, row, at, length_of(segment, 6, used), momentum, 0)
    store_values(segment, 3, 0, at, length, anchor + mean, 0)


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
def load_sizes(segment, at, is_used):
    """Return the sizes of a tile, and their shifts."""
    sizes = tl.load(address_of(segment, 2, 0, tl.int16) + at, is_used, 0).to(tl.int32)
    return sizes, tl.where(sizes != 0, tl.minimum((largest_of(sizes) - sizes) << 16, MAX_SHIFT), 0)


@triton.jit
def learn(segment, at, old, mean):
    found = magnitude_of(mean) >> 16
    top = largest_of(found)
    peak = tl.maximum(tl.maximum((old - DECAY) * (old & 1), found), 2) | 1
    guess = tl.maximum(tl.where(old == 0, top, old) - DESCENT, 2) & -2
    new = tl.where((found | old & 1) != 0, peak, guess)
    # The blocks behind the end have a mean of zero too.
    tl.store(address_of(segment, 2, 0, tl.int16) + at, new.to(tl.int16), top != 0)


@triton.jit
def encode(values, shifts, bits):
    """Return the codes of differences, and their headers as a column."""
    zero = mask_of(bits - 1)
    values = finite(values)
    magnitudes = magnitude_of(values)
    exact_top = largest_of(magnitudes)
    shifts = tl.where(magnitudes >= 1 << 23, shifts, 0)
    lift = (largest_of(shifts - (exact_top - magnitudes)) + (1 << 21) - 1) >> 21
    values = float_of(bits_of(values) + tl.maximum(shifts - (lift << 21), 0))
    top = tl.maximum(float_of(exact_top), LEAST)
    steps = top * tl.div_rn(column(1), column(0) + tl.where(bits <= UNEVEN_BITS, zero + 1, zero).to(tl.float32))
    if bits <= UNEVEN_BITS:
        scale = tl.div_rn(column(1023), top)
        numbers = (values * scale).to(tl.int32)
        usual = tl.div_rn(sum_of(numbers * numbers), tl.maximum(sum_of(tl.abs(numbers)), 1.0) * scale)
        steps = tl.minimum(tl.maximum(usual * STEP_FACTOR, LEAST), steps)
        steps = tl.where(sum_of(tl.abs(numbers) * numbers) < 0, -steps, steps)
    words = to_bfloat16(steps) & 0xFFFF
    shifted = values * tl.div_rn(column(1), from_bfloat16(words)) + ROUNDER
    codes = tl.minimum(tl.maximum(bits_of(shifted) - bits_of(column(ROUNDER)) + zero, 0), mask_of(bits))
    return codes, tl.where(exact_top != 0, words, 0) | lift << 16


@triton.jit
def decode(codes, headers, shifts, bits):
    scaled = (codes - mask_of(bits - 1)).to(tl.float32) * from_bfloat16(headers)
    shifts = tl.maximum(shifts - (headers >> 16 << 21), 0)
    return float_of(bits_of(scaled) - tl.minimum(shifts, magnitude_of(scaled)))


@triton.jit
def load_differences(segment, index, row, blocks, length, shifts, bits):
    codes, headers = load_blocks(segment, index, row, blocks, length, bits, 3)
    return decode(codes, headers, shifts, bits)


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
    store_blocks(segment, row, blocks, length, tl.where(squares != 0, codes, 0), upper << 16 | lower, 4, 4)


@triton.jit
def load_squares(segment, index, row, blocks, length):
    codes, headers = load_blocks(segment, index, row, blocks, length, 4, 4)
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
def load_blocks(segment, index, row, blocks, length, bits, header_bytes: tl.constexpr):
    """Return the codes of a tile, and its headers as a column. A code may begin in one byte and end in the next."""
    is_used = blocks * BLOCK < length
    packed = address_of(segment, index, row, tl.uint8) + blocks * (8 * bits + header_bytes)
    first_bit = tl.arange(0, BLOCK)[None, :] // 8 * bits
    pairs = tl.load(packed + place_of(first_bit // 8, bits), is_used, 0).to(tl.int32)
    is_split = is_used & (first_bit % 8 + bits > 8)
    pairs |= tl.load(packed + place_of(first_bit // 8 + 1, bits), is_split, 0).to(tl.int32) << 8
    headers = tl.zeros((ROWS, 1), tl.int32)
    for byte in tl.static_range(header_bytes):
        headers |= tl.load(packed + 8 * bits + byte, is_used, 0).to(tl.int32) << 8 * byte
    return (pairs >> first_bit % 8) & mask_of(bits), headers


@triton.jit
def store_blocks(segment, row, blocks, length, codes, headers, bits, header_bytes: tl.constexpr):
    is_used = blocks * BLOCK < length
    packed = address_of(segment, 1, row, tl.uint8) + blocks * (8 * bits + header_bytes)
    columns = tl.arange(0, BLOCK)[None, :]
    places = tl.arange(0, 8)[None, :, None]
    lanes = tl.sum(tl.reshape(codes, (ROWS, 8, 8)).to(tl.int64) << places * bits, 1)
    rows = tl.reshape(lanes[:, None, :] >> 8 * places, (ROWS, BLOCK))
    tl.store(packed + place_of(columns // 8, bits), rows.to(tl.uint8), is_used & (columns < 8 * bits))
    for byte in tl.static_range(header_bytes):
        tl.store(packed + 8 * bits + byte, (headers >> 8 * byte).to(tl.uint8), is_used)


@triton.jit
def place_of(byte, bits):
    """Return the place in a block of one byte of each column's lane."""
    lanes = tl.arange(0, BLOCK)[None, :] % 8
    return tl.where(byte < tl.minimum(bits // 4, 1) * 4, 4 * lanes + byte, 8 * byte + lanes)


@triton.jit
def mask_of(bits):
    return (tl.full((1, 1), 1, tl.int32) << bits) - 1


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
