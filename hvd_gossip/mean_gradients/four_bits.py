"""The 4-bit format of gradients.

Each value has a *size*, which is its usual magnitude relative to the other values of its block. All ranks learn the
sizes from the means that they have all received, so sizes are never sent. A size is an integer that counts 1/256 of a
doubling, and so is the same on all hardware.

A value is divided by the *unit* that its size stands for, and rounded to one of 15 even levels. The largest value of
a block of 64 sets the *step* between the levels. A block takes 34 bytes: 64 codes, and its step in bfloat16.
The codes fill eight words of 32 bits. Word k holds those of the values k, k + 8, k + 16 and so on, from its lowest bit.

- Code 0 marks a value without a gradient. It stays exactly zero, and its size does not change.
- What is rounded away is kept as an *error* in bfloat16, and added to the next gradient.
- A block with values that are not finite has an infinite step, and keeps only these values. It changes no size, and
  leaves no error.

`four_bits.c` has the same functions for main memory. PyTorch's operators give the same bits on any device.

Sources: Seide et al., 1-Bit Stochastic Gradient Descent and its Application to Data-Parallel Distributed Training of
Speech DNNs (2014), doi:10.21437/Interspeech.2014-274, for the errors; Jayant, Adaptive Quantization With a One-Word
Memory (1973), doi:10.1002/j.1538-7305.1973.tb02008.x, for sizes that follow the codes.
"""

from __future__ import annotations

import ctypes
import math
from functools import lru_cache

import torch
from torch import Tensor

from hvd_gossip.mixing.kernels.packed_blocks import address
from hvd_gossip.utils.compiled import load_library

__all__ = ["BLOCK", "BLOCK_BYTES", "add_up", "first_sizes", "learn_sizes", "library", "pack", "unpack"]

BLOCK = 64
BLOCK_BYTES = BLOCK // 2 + 2
LEVELS = 7
"""The number of levels on each side of zero."""
ZERO = 8
"""The code of a value that is rounded to zero."""
DOUBLING = 256
MAX_SIZE = 48 * DOUBLING
GROWTH = 3
"""In each step, a size grows by this number times the square of its level, less the mean growth of its block."""
EARLY_GROWTH = 30
"""Sizes that are t steps old learn faster, by this number divided by t + 4."""
ERROR_LIMIT = 0.5
"""An error counts at most as this part of the largest value of its block, so an outlier leaves almost nothing."""
CHANCE = (-4 * DOUBLING, 3 * DOUBLING // 2)
"""By so much, one sample of equally distributed values may lie below and above their geometric mean."""
SMALLEST = torch.finfo(torch.float32).tiny


@lru_cache(maxsize=1)
def library() -> ctypes.CDLL | None:
    """Return the compiled kernels, or None if the package was installed without a compiler."""
    kernels = load_library("hvd_gossip.mean_gradients._four_bits")
    if kernels:
        kernels.fingerprint.restype = ctypes.c_uint64
    return kernels


def first_sizes(mean: Tensor) -> Tensor:
    """Return the sizes that one mean gradient suggests. Like all vectors here, it consists of whole blocks."""
    magnitudes = mean.float().abs().view(-1, BLOCK)
    is_seen = (magnitudes > 0) & magnitudes.isfinite()
    # The bits of a float are close to its logarithm.
    logarithms = magnitudes.view(torch.int32) >> 15
    deviations = deviations_of(logarithms, is_seen)
    deviations -= deviations.clamp(*CHANCE)
    return (deviations + MAX_SIZE // 2).clamp_(0, MAX_SIZE).to(torch.int16).view(-1)


def pack(values: Tensor, errors: Tensor, sizes: Tensor) -> tuple[Tensor, Tensor]:
    """Return a contiguous float32 vector in 4 bits, and the errors for the next call.

    Example:
        >>> values = torch.logspace(-6, 6, 64)
        >>> sizes = first_sizes(values)
        >>> packed, errors = pack(values, torch.zeros(64, dtype=torch.bfloat16), sizes)
        >>> len(packed), torch.allclose(unpack(packed, sizes) + errors, values, rtol=0.01, atol=0)
        (34, True)
    """
    if values.is_cpu and (kernels := library()):
        packed, new_errors = allocate(errors)
        kernels.pack(*map(address, (packed, new_errors, values, errors, sizes)), count_blocks(sizes))
        return packed, new_errors
    blocks = values.view(-1, BLOCK)
    units = units_of(sizes)
    return round_blocks(blocks / units, blocks != 0, errors, units)


def add_up(parts: Tensor, factor: float, errors: Tensor, sizes: Tensor) -> tuple[Tensor, Tensor]:
    """Return the packed sum of the packed rows of a matrix times a factor, and the errors for the next call."""
    if parts.is_cpu and (kernels := library()):
        packed, new_errors = allocate(errors)
        tensors = map(address, (packed, new_errors, parts, errors, sizes))
        kernels.add_up(*tensors, count_blocks(sizes), ctypes.c_size_t(len(parts)), ctypes.c_float(factor))
        return packed, new_errors
    units = units_of(sizes)
    total = torch.zeros_like(units)
    is_present = torch.zeros_like(units, dtype=torch.bool)
    for part in parts:
        codes, steps = load_blocks(part)
        total += values_of(codes, steps * factor)
        is_present |= codes != 0
    return round_blocks(total, is_present, errors, units)


def unpack(packed: Tensor, sizes: Tensor, out: Tensor | None = None) -> Tensor:
    """Return the values of a packed vector in float32, in `out` if that is given."""
    if out is None:
        out = torch.empty_like(sizes, dtype=torch.float32)
    if packed.is_cpu and (kernels := library()):
        kernels.unpack(*map(address, (out, packed, sizes)), count_blocks(sizes))
    else:
        torch.mul(values_of(*load_blocks(packed)), units_of(sizes), out=out.view(-1, BLOCK))
    return out


def learn_sizes(sizes: Tensor, packed: Tensor, age: int) -> None:
    """Let sizes that have followed `age` packed means follow another one, in place.

    They depend only on its codes. So they do not see the loss scale, and an outlier is no more than the highest level.
    """
    growth = GROWTH + EARLY_GROWTH // (age + 4)
    if packed.is_cpu and (kernels := library()):
        kernels.learn_sizes(address(sizes), address(packed), count_blocks(sizes), ctypes.c_int32(growth))
        return
    codes, steps = load_blocks(packed)
    changes = growth * (codes.int() - ZERO).square()
    sizes += deviations_of(changes, (codes != 0) & steps.isfinite()).view(-1)
    sizes.clamp_(0, MAX_SIZE)


def allocate(errors: Tensor) -> tuple[Tensor, Tensor]:
    """Return the memory for a packed vector and its errors."""
    return errors.new_empty(errors.numel() // BLOCK * BLOCK_BYTES, dtype=torch.uint8), torch.empty_like(errors)


def count_blocks(sizes: Tensor) -> ctypes.c_size_t:
    return ctypes.c_size_t(sizes.numel() // BLOCK)


def deviations_of(numbers: Tensor, is_counted: Tensor) -> Tensor:
    """Return the deviations of some integers from their rounded mean in each block, and zeros for the others."""
    counts = is_counted.sum(1, keepdim=True, dtype=numbers.dtype)
    totals = (numbers * is_counted).sum(1, keepdim=True, dtype=numbers.dtype)
    means = (totals + counts // 2) // counts.clamp(min=1)
    return (numbers - means) * is_counted


def units_of(sizes: Tensor) -> Tensor:
    """Return about `2 ** (size / DOUBLING)` as blocks. Units are at least 1, so that no division overflows."""
    return ((sizes.int() + 127 * DOUBLING) << 15).view(torch.float32).view(-1, BLOCK)


def round_blocks(values: Tensor, is_present: Tensor, errors: Tensor, units: Tensor) -> tuple[Tensor, Tensor]:
    """Round blocks of values that are given in their units; return them packed, and the new errors."""
    top = values.abs().amax(1, keepdim=True)
    limit = top * ERROR_LIMIT
    wanted = values + (errors.view(-1, BLOCK) / units).clamp_(-limit, limit)
    wanted.masked_fill_(~is_present, 0)
    # A GPU would multiply by the reciprocal of a plain number.
    steps = wanted.abs().amax(1, keepdim=True) / torch.full_like(top, LEVELS)
    steps = steps.clamp_(min=SMALLEST).bfloat16()
    levels = (wanted * steps.float().reciprocal()).round_()
    new_errors = (wanted - levels * steps) * units
    codes = (levels + ZERO) * is_present

    is_finite = top.isfinite()
    special = (values.nan_to_num(0, LEVELS, -LEVELS) + ZERO) * ~values.isfinite()
    codes = torch.where(is_finite, codes, special).to(torch.uint8)
    steps.masked_fill_(~is_finite, math.inf)
    new_errors.masked_fill_(~is_finite, 0)
    low, high = codes.view(-1, 4, 2, 8).unbind(2)
    pairs = (low | high << 4).transpose(1, 2).flatten(1)
    packed = torch.cat([pairs, steps.view(torch.uint8)], dim=1)
    return packed.view(-1), new_errors.bfloat16().view(-1)


def load_blocks(packed: Tensor) -> tuple[Tensor, Tensor]:
    """Return the codes of packed blocks, and their steps as a column."""
    pairs, steps = packed.view(-1, BLOCK_BYTES).split(BLOCK // 2, dim=1)
    steps = steps.clone(memory_format=torch.contiguous_format).view(torch.bfloat16)
    pairs = pairs.unflatten(1, (8, 4)).transpose(1, 2)
    return torch.stack([pairs & 15, pairs >> 4], dim=2).view(-1, BLOCK), steps.float()


def values_of(codes: Tensor, steps: Tensor) -> Tensor:
    return ((codes.float() - ZERO) * steps).masked_fill_(codes == 0, 0)
