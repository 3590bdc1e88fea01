"""The kernels as operators of PyTorch. They define the bits, and run on any device.

All vectors consist of whole blocks, and values are in float32. Temporary tensors are several times as large as they.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor

__all__ = ["BLOCK", "BLOCK_BYTES", "add_up", "first_sizes", "learn_sizes", "pack", "unpack"]

BLOCK = 64
BLOCK_BYTES = BLOCK // 2 + 2
LEVELS = 7
"""The number of levels on each side of zero."""
ZERO = 8
"""The code of a value that is rounded to zero."""
DOUBLING = 256
MAX_SIZE = 48 * DOUBLING
ERROR_LIMIT = 0.5
"""An error counts at most as this part of the largest value of its block, so an outlier leaves almost nothing."""
CHANCE = (-4 * DOUBLING, 3 * DOUBLING // 2)
"""By so much, one sample of equally distributed values may lie below and above their geometric mean."""
SMALLEST = torch.finfo(torch.float32).tiny


def first_sizes(sizes: Tensor, mean: Tensor) -> None:
    """Write the sizes that one mean gradient suggests."""
    magnitudes = mean.abs().view(-1, BLOCK)
    is_seen = (magnitudes > 0) & magnitudes.isfinite()
    # The bits of a float are close to its logarithm.
    logarithms = magnitudes.view(torch.int32) >> 15
    deviations = deviations_of(logarithms, is_seen)
    deviations -= deviations.clamp(*CHANCE)
    sizes.copy_((deviations + MAX_SIZE // 2).clamp_(0, MAX_SIZE).view(-1))


def pack(packed: Tensor, new_errors: Tensor, values: Tensor, errors: Tensor, sizes: Tensor) -> None:
    """Write values in 4 bits, and what is rounded away."""
    blocks = values.view(-1, BLOCK)
    units = units_of(sizes)
    round_blocks(packed, new_errors, blocks / units, blocks != 0, errors, units)


def add_up(packed: Tensor, new_errors: Tensor, parts: Tensor, factor: float, errors: Tensor, sizes: Tensor) -> None:
    """Write the packed sum of the rows of a matrix times a factor, and what is rounded away."""
    units = units_of(sizes)
    total = torch.zeros_like(units)
    is_present = torch.zeros_like(units, dtype=torch.bool)
    for part in parts:
        codes, steps = load_blocks(part)
        total += values_of(codes, steps * factor)
        is_present |= codes != 0
    round_blocks(packed, new_errors, total, is_present, errors, units)


def unpack(values: Tensor, packed: Tensor, sizes: Tensor) -> None:
    """Write the values of a packed vector."""
    torch.mul(values_of(*load_blocks(packed)), units_of(sizes), out=values.view(-1, BLOCK))


def learn_sizes(sizes: Tensor, packed: Tensor, growth: int) -> None:
    """Let sizes follow the codes of a packed vector."""
    codes, steps = load_blocks(packed)
    changes = growth * (codes.int() - ZERO).square()
    sizes += deviations_of(changes, (codes != 0) & steps.isfinite()).view(-1)
    sizes.clamp_(0, MAX_SIZE)


def deviations_of(numbers: Tensor, is_counted: Tensor) -> Tensor:
    """Return the deviations of some integers from their rounded mean in each block, and zeros for the others."""
    counts = is_counted.sum(1, keepdim=True, dtype=numbers.dtype)
    totals = (numbers * is_counted).sum(1, keepdim=True, dtype=numbers.dtype)
    means = (totals + counts // 2) // counts.clamp(min=1)
    return (numbers - means) * is_counted


def units_of(sizes: Tensor) -> Tensor:
    """Return about `2 ** (size / DOUBLING)` as blocks. Units are at least 1, so that no division overflows."""
    return ((sizes.int() + 127 * DOUBLING) << 15).view(torch.float32).view(-1, BLOCK)


def round_blocks(
    packed: Tensor, new_errors: Tensor, values: Tensor, is_present: Tensor, errors: Tensor, units: Tensor
) -> None:
    """Round blocks of values that are given in their units, and write them packed and their new errors."""
    top = values.abs().amax(1, keepdim=True)
    limit = top * ERROR_LIMIT
    wanted = values + (errors.view(-1, BLOCK) / units).clamp_(-limit, limit)
    wanted.masked_fill_(~is_present, 0)
    # A GPU would multiply by the reciprocal of a plain number.
    steps = wanted.abs().amax(1, keepdim=True) / torch.full_like(top, LEVELS)
    steps = steps.clamp_(min=SMALLEST).bfloat16()
    levels = (wanted * steps.float().reciprocal()).round_()
    remainders = (wanted - levels * steps) * units
    codes = (levels + ZERO) * is_present

    is_finite = top.isfinite()
    special = (values.nan_to_num(0, LEVELS, -LEVELS) + ZERO) * ~values.isfinite()
    codes = torch.where(is_finite, codes, special).to(torch.uint8)
    steps.masked_fill_(~is_finite, math.inf)
    new_errors.copy_(remainders.masked_fill_(~is_finite, 0).view(-1))
    low, high = codes.view(-1, 4, 2, 8).unbind(2)
    pairs = (low | high << 4).transpose(1, 2).flatten(1)
    torch.cat([pairs, steps.view(torch.uint8)], dim=1, out=packed.view(-1, BLOCK_BYTES))


def load_blocks(packed: Tensor) -> tuple[Tensor, Tensor]:
    """Return the codes of packed blocks, and their steps as a column."""
    pairs, steps = packed.view(-1, BLOCK_BYTES).split(BLOCK // 2, dim=1)
    steps = steps.clone(memory_format=torch.contiguous_format).view(torch.bfloat16)
    pairs = pairs.unflatten(1, (8, 4)).transpose(1, 2)
    return torch.stack([pairs & 15, pairs >> 4], dim=2).view(-1, BLOCK), steps.float()


def values_of(codes: Tensor, steps: Tensor) -> Tensor:
    return ((codes.float() - ZERO) * steps).masked_fill_(codes == 0, 0)
