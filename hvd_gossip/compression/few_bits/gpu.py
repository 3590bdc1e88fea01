"""The kernels of `cpu.c` in Triton. `reference` explains the arithmetic."""

from __future__ import annotations

import triton
import triton.language as tl

from hvd_gossip.compression.few_bits import reference
from hvd_gossip.mixing.kernels.gpu_tiles import (
    BLOCK,
    INFINITE,
    ONE,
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
    rows_of,
    store_values,
    to_bfloat16,
)

__all__ = ["launch"]

DOUBLING = tl.constexpr(reference.DOUBLING)
LEAST_SLACKS = tl.constexpr(reference.LEAST_SLACKS)
SLACK_END = tl.constexpr(reference.SLACK_END)
RANGE = tl.constexpr(reference.RANGE)
DECAYS = tl.constexpr(reference.DECAYS)
DESCENT = tl.constexpr(reference.DESCENT)
LEAST = tl.constexpr(reference.LEAST)
LARGEST = tl.constexpr(reference.LARGEST)
UNEVEN_BITS = tl.constexpr(reference.UNEVEN_BITS)
STEP_FACTOR = tl.constexpr(reference.STEP_FACTOR)
SHIFTS = tl.constexpr(reference.SHIFTS)
EXCESS = tl.constexpr(reference.EXCESS)
THRESHOLDS = tl.constexpr(reference.THRESHOLDS)
USUAL_SHIFTS = tl.constexpr(reference.USUAL_SHIFTS)
REACH = tl.constexpr(reference.REACH)
MIN_SQUARE = tl.constexpr(reference.MIN_SQUARE)


@triton.jit(do_not_specialize=["count"])
def pack_kernel(table, count, bits: tl.constexpr, is_square: tl.constexpr, limit, kind: tl.constexpr):
    segment, length, blocks, at = find_segment(table, count)
    _, shifts = load_sizes(segment, at, blocks * BLOCK < length, is_square)
    anchor = load_values(segment, 3, 0, at, length, 0)
    for row in range(rows_of(segment)):
        loaded = load_values(segment, 0, row, at, length, kind)
        if is_square:
            momentum = load_values(segment, 4, row, at, length, kind)
            most = load_values(segment, 5, row, at, length, kind) * limit
            least = tl.where(momentum * momentum < most, momentum * momentum, most) * factor_of(segment)
            loaded = tl.where(loaded * loaded < least, least, loaded * loaded)
        values = loaded - anchor
        is_present = (loaded != 0) & (values != 0) & (magnitude_of(values) < INFINITE)
        codes, words = round_blocks(in_units(tl.where(is_present, values, 0.0), shifts), is_present, bits, is_square)
        store_blocks(segment, row, blocks, length, codes, words, bits)


@triton.jit(do_not_specialize=["count"])
def add_up_kernel(table, count, bits: tl.constexpr, is_square: tl.constexpr, kind: tl.constexpr):
    segment, length, blocks, at = find_segment(table, count)
    total = tl.zeros((ROWS, BLOCK), tl.float32)
    seen = tl.zeros((ROWS, BLOCK), tl.int32)
    for row in range(rows_of(segment)):
        codes, words = load_blocks(segment, 3, row, blocks, length, bits)
        total += decode(codes, words, bits, is_square) * tl.load(address_of(segment, 0, 0, tl.float32) + row)
        seen |= codes
    leftover_length = length_of(segment, 4, length)
    _, shifts = load_sizes(segment, at, at < leftover_length, is_square)
    leftover = load_values(segment, 4, 0, at, length, 0)
    total += in_units(leftover, shifts)
    codes, words = round_blocks(total, (seen != 0) | (leftover != 0), bits, is_square)
    store_blocks(segment, 0, blocks, length, codes, words, bits)
    leftover = (total - decode(codes, words, bits, is_square)) * units_of(shifts)
    store_values(segment, 4, 0, at, leftover_length, leftover, 0)


@triton.jit(do_not_specialize=["count"])
def unpack_kernel(table, count, bits: tl.constexpr, is_square: tl.constexpr, kind: tl.constexpr):
    segment, length, blocks, at = find_segment(table, count)
    _, shifts = load_sizes(segment, at, at < length, is_square)
    for row in range(rows_of(segment)):
        codes, words = load_blocks(segment, 1, row, blocks, length, bits)
        store_values(segment, 0, row, at, length, decode(codes, words, bits, is_square) * units_of(shifts), kind)


@triton.jit(do_not_specialize=["count"])
def learn_kernel(table, count, bits: tl.constexpr, is_square: tl.constexpr, kind: tl.constexpr):
    segment, length, blocks, at = find_segment(table, count)
    learn_blocks(segment, length, blocks, at, bits, is_square)


@triton.jit(do_not_specialize=["count"])
def apply_mean_kernel(table, count, bits: tl.constexpr, kind: tl.constexpr):
    segment, length, blocks, at = find_segment(table, count)
    mean, units = learn_blocks(segment, length, blocks, at, bits, False)
    mean *= units
    anchor = load_values(segment, 3, 0, at, length, 0)
    for row in range(rows_of(segment)):
        codes, words = load_blocks(segment, 4, row, blocks, length, bits)
        change = mean - decode(codes, words, bits, False) * units
        values = load_values(segment, 0, row, at, length, kind)
        values = tl.where((values == 0) & (anchor != 0), values, values + change)
        takes_part = tl.load(address_of(segment, 5, 0, tl.int8) + row) != 0
        store_values(segment, 0, row, at, tl.where(takes_part, length, 0), values, kind)
    store_values(segment, 3, 0, at, length, anchor + mean, 0)


@triton.jit(do_not_specialize=["count"])
def replace_squares_kernel(table, count, bits: tl.constexpr, floor, kind: tl.constexpr):
    segment, length, blocks, at = find_segment(table, count)
    mean_length = length_of(segment, 1, length)
    _, shifts = load_sizes(segment, at, blocks * BLOCK < mean_length, True)
    codes, words = load_blocks(segment, 1, 0, blocks, mean_length, bits)
    mean = decode(codes, words, bits, True) * units_of(shifts) + MIN_SQUARE
    weight = factor_of(segment)
    for row in range(rows_of(segment)):
        values = load_values(segment, 3, row, at, length, kind)
        own = values * values
        replaced = load_values(segment, 0, row, at, length, kind) + weight * (mean - own)
        least = weight * (floor * own)
        store_values(segment, 0, row, at, length, tl.where(replaced < least, least, replaced), kind)


@triton.jit
def learn_blocks(segment, length, blocks, at, bits: tl.constexpr, is_square: tl.constexpr):
    """Let the sizes follow the segment's packed vector, and return its values in their units, and the old units."""
    is_used = blocks * BLOCK < length
    old, shifts = load_sizes(segment, at, is_used, is_square)
    codes, words = load_blocks(segment, 1, 0, blocks, length, bits)
    values = decode(codes, words, bits, is_square)
    magnitudes = magnitude_of(values) >> 16
    is_present = magnitudes != 0
    found = tl.where(is_present, magnitudes + shifts, 0)
    if is_square:
        is_confirmed = codes >= bits
        guess = found
    else:
        is_confirmed = is_present
        guess = tl.where(old == 0, words & 0x7FFF, old) - DESCENT
        is_present |= (words & 0x7FFF != 0) & (codes >= (0 if bits <= UNEVEN_BITS else 1))
    peak = tl.maximum((old - DECAYS[is_square]) * (old & 1), found)
    new = tl.where(is_confirmed | (old & 1 != 0), tl.maximum(peak, 2) | 1, tl.maximum(guess, 2) & -2)
    tl.store(address_of(segment, 2, 0, tl.int16) + at, tl.where(is_present, new, old).to(tl.int16), is_used)
    return values, units_of(shifts)


@triton.jit
def load_sizes(segment, at, is_used, is_square: tl.constexpr):
    """Return the sizes of a tile, and the logarithms of their units."""
    sizes = tl.load(address_of(segment, 2, 0, tl.int16) + at, is_used, 0).to(tl.int32)
    distances = tl.where(sizes != 0, tl.max(sizes, 1)[:, None] - sizes, 0)
    if is_square:
        distances = tl.where(sizes != 0, distances, tl.max(distances * (sizes & 1), 1)[:, None])
    least: tl.constexpr = LEAST_SLACKS[is_square]
    slack = tl.maximum(tl.minimum(-distances + SLACK_END, least + 2 * DOUBLING), least)
    return sizes, tl.maximum(tl.minimum(slack - distances, 0), -RANGE)


@triton.jit
def units_of(shifts):
    return float_of(shifts * 65536 + ONE)


@triton.jit
def in_units(values, shifts):
    return tl.minimum(tl.maximum(tl.div_rn(values, units_of(shifts)), -LARGEST), LARGEST)


@triton.jit
def round_blocks(values, is_present, bits: tl.constexpr, is_square: tl.constexpr):
    exact_top = tl.max(magnitude_of(values), 1)[:, None]
    top = tl.maximum(float_of(exact_top), LEAST)
    if is_square:
        codes, words = round_squares(values, is_present, top, bits)
    else:
        codes, words = round_differences(values, is_present, top, bits)
    return codes, tl.where(exact_top != 0, words, 0)


@triton.jit
def round_differences(values, is_present, top, bits: tl.constexpr):
    zero: tl.constexpr = (1 << bits - 1) - (bits <= UNEVEN_BITS)
    steps = tl.div_rn(top, column((1 << bits) - 1 - zero))
    if bits <= UNEVEN_BITS:
        scale = tl.div_rn(column(1023), top)
        numbers = (values * scale).to(tl.int32)
        usual = quotient(sum_of(numbers * numbers), tl.maximum(sum_of(tl.abs(numbers)), 1), scale)
        steps = tl.minimum(tl.maximum(usual * STEP_FACTOR, LEAST), steps)
        steps = tl.where(sum_of(tl.abs(numbers) * numbers) < 0, -steps, steps)
    words = to_bfloat16(steps) & 0xFFFF
    shifted = values * tl.div_rn(column(1), from_bfloat16(words)) + ROUNDER
    codes = tl.minimum(bits_of(shifted) - bits_of(column(ROUNDER)) + zero, (1 << bits) - 1)
    codes = tl.maximum(codes, 0) if bits <= UNEVEN_BITS else tl.where(is_present, tl.maximum(codes, 1), 0)
    return codes, words


@triton.jit
def round_squares(values, is_present, top, bits: tl.constexpr):
    scale = tl.div_rn(column(65536), top)
    numbers = (values * scale).to(tl.int32)
    total = sum_of(numbers)
    counted = values if bits == 1 else tl.where(is_present, values, LARGEST)
    lowest = tl.min(bits_of(counted), 1)[:, None] + (EXCESS << 23)
    if bits == 1:
        codes = (numbers * BLOCK >= total).to(tl.int32)
        weight = sum_of(codes).to(tl.float32)
        low_count = sum_of(1 - codes)
        low_total = sum_of(numbers * (1 - codes))
        high = quotient(total - low_total, weight, scale)
        low = quotient(low_total + low_count, tl.maximum(low_count, 1), scale)
        shifts = (bits_of(high) - tl.minimum(bits_of(low), lowest) + (1 << 22)) >> 23
        shifts = tl.minimum(tl.maximum(shifts, 0), SHIFTS)
    else:
        codes = 1 + (numbers > THRESHOLDS[0]).to(tl.int32) + (numbers > THRESHOLDS[1]).to(tl.int32)
        codes = tl.where(is_present, codes, 0)
        low = tl.max(tl.where(codes == 1, bits_of(values), 0), 1)[:, None] - (1 << 23)
        shifts = (bits_of(top) - tl.minimum(low, lowest) - (5 << 23)) >> 24
        shifts = tl.minimum(tl.maximum(shifts, 0), SHIFTS)
        middle = middle_shift(shifts)
        below = bits_of(top) - bits_of(values)
        is_high = below < tl.minimum(middle, 2 * REACH) << 22
        wide_codes = 1 + (below < (middle + REACH) << 23).to(tl.int32) + is_high.to(tl.int32)
        codes = tl.where((shifts > USUAL_SHIFTS) & is_present, wide_codes, codes)
        weight = tl.maximum(sum_of((codes == 3).to(tl.int32)), 1).to(tl.float32)
        weight += sum_of((codes == 2).to(tl.int32)).to(tl.float32) * units_of(-middle * DOUBLING)
        low_count = sum_of((codes == 1).to(tl.int32))
    high = quotient(total, weight + low_count.to(tl.float32) * lowest_level(shifts, bits), scale)
    return codes, (bits_of(high) + (1 << 19)) >> 20 << 5 | shifts


@triton.jit
def decode(codes, words, bits: tl.constexpr, is_square: tl.constexpr):
    if is_square:
        high = float_of(words >> 5 << 20)
        low = high * lowest_level(words & SHIFTS, bits)
        values = tl.where(codes == (1 << bits) - 1, high, low)
        if bits == 2:
            middle = high * units_of(-middle_shift(words & SHIFTS) * DOUBLING)
            values = tl.where(codes == 2, middle, tl.where(codes == 0, 0.0, values))
    elif bits <= UNEVEN_BITS:
        values = (codes - ((1 << bits - 1) - 1)).to(tl.float32) * from_bfloat16(words)
    else:
        values = tl.where(codes != 0, codes - (1 << bits - 1), 0).to(tl.float32) * from_bfloat16(words)
    return values


@triton.jit
def middle_shift(shifts):
    return tl.maximum(shifts, USUAL_SHIFTS) - 1


@triton.jit
def lowest_level(shifts, bits: tl.constexpr):
    if bits == 1:
        levels = tl.where(shifts != SHIFTS, units_of(-shifts * DOUBLING), 0.0)
    else:
        levels = units_of(-(6 + 2 * shifts) * DOUBLING)
    return levels


@triton.jit
def load_blocks(segment, index, row, blocks, length, bits: tl.constexpr):
    """Return the codes of a tile, and its words as a column. A code may begin in one row and end in the next."""
    is_used = blocks * BLOCK < length
    packed = address_of(segment, index, row, tl.uint8) + blocks * (8 * bits + 2)
    columns = tl.arange(0, BLOCK)[None, :]
    first_bit = columns // 8 * bits
    first = packed + first_bit // 8 * 8 + columns % 8
    pairs = tl.load(first, is_used, 0).to(tl.int32)
    pairs |= tl.load(first + 8, is_used & (first_bit % 8 + bits > 8), 0).to(tl.int32) << 8
    words = tl.load(packed + 8 * bits, is_used, 0).to(tl.int32)
    words |= tl.load(packed + 8 * bits + 1, is_used, 0).to(tl.int32) << 8
    return (pairs >> first_bit % 8) & ((1 << bits) - 1), words


@triton.jit
def store_blocks(segment, row, blocks, length, codes, words, bits: tl.constexpr):
    is_used = blocks * BLOCK < length
    packed = address_of(segment, 1, row, tl.uint8) + blocks * (8 * bits + 2)
    columns = tl.arange(0, BLOCK)[None, :]
    places = tl.arange(0, 8)[None, :, None]
    lanes = tl.sum(tl.reshape(codes, (ROWS, 8, 8)).to(tl.int64) << places * bits, 1)
    rows = tl.reshape(lanes[:, None, :] >> 8 * places, (ROWS, BLOCK))
    tl.store(packed + columns, rows.to(tl.uint8), is_used & (columns < 8 * bits))
    tl.store(packed + 8 * bits, words.to(tl.uint8), is_used)
    tl.store(packed + 8 * bits + 1, (words >> 8).to(tl.uint8), is_used)


@triton.jit
def quotient(first, second, third):
    return tl.div_rn(tl.div_rn(first.to(tl.float32), second.to(tl.float32)), third)


@triton.jit
def column(number: tl.constexpr):
    return tl.full((ROWS, 1), number, tl.float32)


@triton.jit
def sum_of(numbers):
    return tl.sum(numbers, 1)[:, None]
