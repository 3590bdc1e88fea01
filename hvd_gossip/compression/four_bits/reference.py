"""The kernels as operators of PyTorch. They define the bits, and run on any device.

All vectors consist of whole blocks, and values are in float32. Temporary tensors are several times as large as they.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

__all__ = ["BLOCK", "BLOCK_BYTES", "add_up", "fingerprint", "first_sizes", "pack", "unpack"]

BLOCK = 64
BLOCK_BYTES = BLOCK // 2 + 3
LEVELS = 7
"""The number of levels on each side of zero."""
ZERO = 8
"""The code of a value that is rounded to zero."""
DOUBLING = 256
MAX_SIZE = 48 * DOUBLING
ERROR_LIMIT = 0.5
"""An error counts at most as this part of its value's range, so an outlier leaves almost nothing."""
CHANCE = (-4 * DOUBLING, 3 * DOUBLING // 2)
"""By so much, one sample of equally distributed values may lie below and above their geometric mean."""

# The bits of a positive float are ordered as its values are, and close to its logarithm. So adding to them multiplies
# the float, and ranges can be computed with integers, which neither round nor underflow.
SIZE_SHIFT = 15
"""Turns a size into an *offset*, which can be added to the bits of a float."""
TOP_SHIFT = 17
CAP_SHIFT = 19
"""So many low bits of the top and of the cap are not sent."""
CAP_BITS = 10
MAGNITUDE = 0x7FFFFFFF
INFINITE = 0x7F800000
ONE = 0x3F800000
COLUMNS = 1024
ODD = 0x4F6CDD1D
"""Multiplying by it mixes the bits of a position."""
MIN_RANGE = 0x02000000
"""About 1e-37, which keeps steps from being denormal or zero."""
NEAR_OVERFLOW = 0x7F000000
"""A block with a value of this magnitude drops its old errors, which could make it infinite."""


class Header(NamedTuple):
    """Two columns with one integer for each block.

    Attributes:
        top: the bits of the largest magnitude.
        cap: the offset from which on a value's range is the top.
    """

    top: Tensor
    cap: Tensor


def first_sizes(sizes: Tensor, mean: Tensor) -> None:
    """Write the sizes that one mean gradient suggests."""
    magnitudes = magnitudes_of(mean.view(-1, BLOCK))
    is_seen = (magnitudes > 0) & (magnitudes < INFINITE)
    deviations = deviations_of(magnitudes >> SIZE_SHIFT, is_seen)
    deviations -= deviations.clamp(*CHANCE)
    sizes.copy_((deviations + MAX_SIZE // 2).clamp_(0, MAX_SIZE).view(-1))


def pack(packed: Tensor, new_errors: Tensor, values: Tensor, errors: Tensor, sizes: Tensor) -> None:
    """Write values in 4 bits, and what is rounded away."""
    blocks = values.view(-1, BLOCK)
    round_blocks(packed, new_errors, blocks, blocks != 0, errors, offsets_of(sizes))


def add_up(packed: Tensor, new_errors: Tensor, parts: Tensor, factor: float, errors: Tensor, sizes: Tensor) -> None:
    """Write the packed sum of the rows of a matrix times a factor, and what is rounded away."""
    offsets = offsets_of(sizes)
    total = torch.zeros_like(offsets, dtype=torch.float32)
    is_present = torch.zeros_like(offsets, dtype=torch.bool)
    for part in parts:
        codes, header = load_blocks(part)
        total += values_of(codes, steps_of(header, offsets, factor))
        is_present |= codes != 0
    round_blocks(packed, new_errors, total, is_present, errors, offsets)


def unpack(values: Tensor | None, packed: Tensor, sizes: Tensor, growth: int | None) -> None:
    """Write the values unless they are None, and let the sizes learn unless `growth` is None."""
    codes, header = load_blocks(packed)
    offsets = offsets_of(sizes)
    if values is not None:
        values.copy_(values_of(codes, steps_of(header, offsets)).view(-1))
    if growth is not None:
        # Sizes learn from the levels that the values would have without the cap. Otherwise the size of a block's
        # largest value would grow forever.
        shrink = (ONE - (offsets - header.cap).clamp_(min=0)).view(torch.float32)
        levels = values_of(codes, shrink).round_().int()
        is_counted = (codes != 0) & (header.top < INFINITE)
        sizes += deviations_of(growth * levels.square(), is_counted).view(-1)
        sizes.clamp_(0, MAX_SIZE)


def deviations_of(numbers: Tensor, is_counted: Tensor) -> Tensor:
    """Return the deviations of some integers from their rounded mean in each block, and zeros for the others."""
    counts = is_counted.sum(1, keepdim=True, dtype=numbers.dtype)
    totals = (numbers * is_counted).sum(1, keepdim=True, dtype=numbers.dtype)
    means = (totals + counts // 2) // counts.clamp(min=1)
    return (numbers - means) * is_counted


def offsets_of(sizes: Tensor) -> Tensor:
    return (sizes.int() << SIZE_SHIFT).view(-1, BLOCK)


def magnitudes_of(values: Tensor) -> Tensor:
    return values.view(torch.int32) & MAGNITUDE


def find_header(values: Tensor, offsets: Tensor) -> Header:
    """Return the header with the smallest ranges that cover all values."""
    magnitudes = magnitudes_of(values)
    top = magnitudes.amax(1, keepdim=True).clamp_(min=MIN_RANGE)
    base = (magnitudes - offsets).amax(1, keepdim=True).clamp_(min=MIN_RANGE)
    return Header(top, top - base)


def round_header(exact: Header) -> Header:
    """Round the top to the nearest finite number that can be sent, and the cap down, which widens the ranges."""
    top = (exact.top + (1 << (TOP_SHIFT - 1))).clamp_(max=INFINITE - 1) >> TOP_SHIFT << TOP_SHIFT
    cap = (exact.cap + (top - exact.top)).clamp_(min=0) >> CAP_SHIFT << CAP_SHIFT
    return Header(top, cap)


def ranges_of(header: Header, offsets: Tensor) -> Tensor:
    """Return the bits of each value's highest level."""
    return torch.minimum(offsets, header.cap).add_(header.top - header.cap)


def steps_of(header: Header, offsets: Tensor, factor: float = 1.0) -> Tensor:
    scale = np.float32(factor) * np.float32(1 / LEVELS)
    return ranges_of(header, offsets).view(torch.float32).mul_(float(scale))


def add_errors(values: Tensor, is_present: Tensor, errors: Tensor, offsets: Tensor) -> Tensor:
    header = find_header(values, offsets)
    limits = ranges_of(header, offsets).view(torch.float32).mul_(ERROR_LIMIT)
    limited = errors.view(-1, BLOCK).float().clamp_(-limits, limits)
    return torch.where(is_present & (header.top < NEAR_OVERFLOW), values + limited, values)


def round_blocks(
    packed: Tensor, new_errors: Tensor, values: Tensor, is_present: Tensor, errors: Tensor, offsets: Tensor
) -> None:
    """Round blocks of values with their old errors, and write them packed and their new errors."""
    wanted = add_errors(values, is_present, errors, offsets)
    exact = find_header(wanted, offsets)
    header = round_header(exact)
    steps = steps_of(header, offsets)
    levels = (wanted / steps).round_()
    remainders = wanted - levels * steps
    # This rounds to bfloat16 with ties away from zero, which takes fewer instructions in C than ties to even.
    words = (remainders.view(torch.int32) + 0x8000) >> 16
    codes = (levels + ZERO) * is_present

    is_special = exact.top >= INFINITE
    special = (values.nan_to_num(0, LEVELS, -LEVELS) + ZERO) * ~values.isfinite()
    header.top.masked_fill_(is_special, INFINITE)
    header.cap.masked_fill_(is_special, 0)
    store_blocks(packed, torch.where(is_special, special, codes).to(torch.uint8), header)
    new_errors.view(torch.int16).copy_(words.masked_fill_(is_special, 0).view(-1))


def store_blocks(packed: Tensor, codes: Tensor, header: Header) -> None:
    low, high = codes.view(-1, 2, 2, 16).unbind(2)
    pairs = (low | high << 4).transpose(1, 2).flatten(1)
    fields = header.top >> TOP_SHIFT << CAP_BITS | header.cap >> CAP_SHIFT
    torch.cat([pairs, fields.view(torch.uint8)[:, :3]], dim=1, out=packed.view(-1, BLOCK_BYTES))


def load_blocks(packed: Tensor) -> tuple[Tensor, Header]:
    """Return the codes and the headers of packed blocks."""
    pairs, rest = packed.view(-1, BLOCK_BYTES).split(BLOCK // 2, dim=1)
    pairs = pairs.unflatten(1, (16, 2)).transpose(1, 2)
    codes = torch.stack([pairs & 15, pairs >> 4], dim=2).reshape(-1, BLOCK)
    fields = F.pad(rest, (0, 1)).view(torch.int32)
    top = fields >> CAP_BITS << TOP_SHIFT
    cap = (fields & ((1 << CAP_BITS) - 1)) << CAP_SHIFT
    return codes, Header(top, cap)


def values_of(codes: Tensor, steps: Tensor) -> Tensor:
    return ((codes.float() - ZERO) * steps).masked_fill_(codes == 0, 0)


def fingerprint(words: Tensor, first_row: int) -> Tensor:
    """Return the sum of integers in rows of `COLUMNS`, weighted by their column and their row. Overflows wrap."""
    rows = torch.nn.functional.pad(words, (0, -len(words) % COLUMNS)).view(-1, COLUMNS)
    sums = (rows * weights_of(0, COLUMNS, words.device)).sum(1)
    return (sums * weights_of(COLUMNS + first_row, len(rows), words.device)).sum()


def weights_of(first: int, count: int, device: torch.device) -> Tensor:
    """Return a pseudorandom weight for each position. They are odd, so that no change of one value is missed."""
    mixed = torch.arange(first + 1, first + 1 + count, dtype=torch.int32, device=device) * ODD
    mixed = (mixed ^ mixed >> 15) * ODD
    return (mixed ^ mixed >> 15 | 1).long()
