"""Differences between parameters and their anchor, in 1 to 8 bits each.

A block of 64 values is rotated by random signs and a Hadamard transform, which makes any values about normally
distributed. Without that, a few large values would take most of the levels. The rotated values are rounded to evenly
spaced levels, and the scale of the block is the one with the least squared error. So the error is always smaller than
the block itself, as error feedback requires. A block that is not finite counts as zero.

The functions of `differences.c` do this in one pass over memory. PyTorch's operators give the same bits on other
devices, in a number of operations that does not depend on the size of the model.

Source: Vargaftik et al., EDEN: Communication-Efficient and Robust Distributed Mean Estimation for Federated Learning
(2022), arXiv:2108.08842, for the rotation; Max, Quantizing for Minimum Distortion (1960), doi:10.1109/TIT.1960.1057548.
"""

from __future__ import annotations

import ctypes
import math
from collections.abc import Sequence
from functools import lru_cache

import torch
from torch import Tensor

from hvd_gossip.mixing.kernels.packed_blocks import (
    BLOCK,
    address,
    block_bytes,
    count_blocks,
    is_plain,
    load_block,
    round_scales,
    scales_of,
    store_block,
    sum_of,
)
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.compiled import load_library

__all__ = ["MAX_BITS", "apply_differences", "pack_differences", "sum_differences", "unpack_differences"]

MAX_BITS = 8
STEPS = (1.596, 0.996, 0.586, 0.335, 0.188, 0.104, 0.057, 0.031)
"""For each number of bits, the best distance between levels for a standard normal distribution."""
NEGATED = 0x9E3779B97F4A7C15
"""The values of a block whose sign is changed before the Hadamard transform."""
MIN_STEP = 1e-30
MAX_SCALE = 1e30
"""A block with a larger scale counts as zero, so that no sum can overflow."""


@lru_cache(maxsize=1)
def library() -> ctypes.CDLL | None:
    """Return the compiled functions, or None if the package was installed without a compiler."""
    return load_library("hvd_gossip.mixing.kernels._differences")


def compiled_for(*tensors: Tensor) -> ctypes.CDLL | None:
    """Return the compiled functions if they can use these tensors."""
    return library() if is_plain(*tensors) else None


def step_factor(bits: int) -> float:
    """Return the distance between levels, as a multiple of the sum of a block's magnitudes."""
    return STEPS[bits - 1] * math.sqrt(math.pi / 2) / BLOCK


def pack_differences(values: Tensor, anchor: Tensor | None, bits: int) -> Tensor:
    """Return `values - anchor`, packed.

    Args:
        values: a real vector, or a matrix with a row for each replica.
        anchor: a vector in float32 or better, or None for zeros.
        bits: of each value.

    Example:
        >>> values = torch.linspace(-1, 1, 100) ** 5
        >>> packed = pack_differences(values, None, 4)
        >>> error = unpack_differences(packed, 100, 4) - values
        >>> len(packed), bool(error.norm() < 0.15 * values.norm())
        (68, True)
    """
    if anchor is not None and not compiled_for(values, anchor):
        values = values - anchor
        anchor = None
    values = values.float().contiguous()
    *rows, length = values.shape
    shape = (*rows, count_blocks(length) * block_bytes(bits))
    if compiled := compiled_for(values):
        packed = values.new_empty(shape, dtype=torch.uint8)
        sizes = map(ctypes.c_size_t, (math.prod(rows), length))
        factor = ctypes.c_float(step_factor(bits))
        compiled.pack_differences(*map(address, (packed, values, anchor)), *sizes, bits, factor)
        return packed
    blocks = torch.nn.functional.pad(values, (0, -length % BLOCK)).view(-1, BLOCK)
    # Each of these is as large as the model.
    del values
    blocks = hadamard(blocks.mul_(signs(blocks.device)))
    return round_blocks(blocks, bits).view(shape)


def unpack_differences(packed: Tensor, length: int, bits: int) -> Tensor:
    """Return the first values of a packed vector, or of each row of a packed matrix, in float32."""
    *rows, nbytes = packed.shape
    if not accelerator.is_on_device(packed) and (compiled := library()):
        values = packed.new_empty(*rows, length, dtype=torch.float32)
        sizes = map(ctypes.c_size_t, (math.prod(rows), length))
        compiled.unpack_differences(address(values), address(packed.contiguous()), *sizes, bits)
        return values
    blocks = hadamard(rotated_values(packed, bits, 1 / BLOCK)).mul_(signs(packed.device))
    return blocks.view(*rows, nbytes // block_bytes(bits) * BLOCK)[..., :length]


def apply_differences(values: Tensor, anchor: Tensor, own: Tensor, mean: Tensor, bits: int, takes_part: Tensor) -> None:
    """Complete an average: `anchor += mean` and `values += mean - own`.

    Args:
        values: a real vector, or a matrix with a row for each replica.
        anchor: a vector.
        own: what `pack_differences` has returned for the values.
        mean: a packed vector.
        bits: of each value.
        takes_part: for each replica, whether its values change.
    """
    length = len(anchor)
    if compiled := compiled_for(values, anchor):
        sizes = map(ctypes.c_size_t, (takes_part.numel(), length))
        compiled.apply_differences(*map(address, (values, anchor, own, mean, takes_part)), *sizes, bits)
        return
    common = unpack_differences(mean, length, bits)
    anchor += common
    change = unpack_differences(own, length, bits).neg_().add_(common)
    values += change.masked_fill_(~takes_part[..., None], 0)


def sum_differences(parts: Tensor, weights: Sequence[float], leftover: Tensor, bits: int) -> Tensor:
    """Return the weighted sum of the rows of a packed matrix, packed again.

    Args:
        parts: a contiguous matrix.
        weights: of its rows.
        leftover: is added to the sum, and replaced by what is rounded away. It has 64 rotated values for each block.
        bits: of each value.
    """
    count, nbytes = parts.shape
    if compiled := compiled_for(leftover):
        packed = parts.new_empty(nbytes)
        factors = (ctypes.c_float * count)(*weights)
        sizes = map(ctypes.c_size_t, (count, nbytes // block_bytes(bits)))
        factor = ctypes.c_float(step_factor(bits))
        compiled.sum_differences(*map(address, (packed, parts, leftover)), factors, *sizes, bits, factor)
        return packed
    total = leftover.view(-1, BLOCK)
    codes, words = load_block(parts, bits)
    scales = scales_of(words)
    for row_codes, row_scales, weight in zip(codes.chunk(count), scales.chunk(count), weights, strict=True):
        total += levels_of(row_codes, bits).mul_(row_scales * weight)
    packed = round_blocks(total, bits)
    total -= rotated_values(packed, bits, 1.0)
    return packed.view(-1)


@lru_cache
def signs(device: torch.device) -> Tensor:
    with torch.inference_mode(False):
        values = [-1.0 if NEGATED >> index & 1 else 1.0 for index in range(BLOCK)]
        return accelerator.to_device(torch.tensor(values, dtype=torch.float32, device="cpu"), device)


def hadamard(blocks: Tensor) -> Tensor:
    """Return the Hadamard transform of each block, which is 8 times too large; the blocks are overwritten."""
    spare = torch.empty_like(blocks)
    for _ in range(BLOCK.bit_length() - 1):
        halves = blocks.chunk(2, dim=1)
        torch.add(*halves, out=spare[:, 0::2])
        torch.sub(*halves, out=spare[:, 1::2])
        blocks, spare = spare, blocks
    return blocks


def levels_of(codes: Tensor, bits: int) -> Tensor:
    return codes.float().sub_((2**bits - 1) / 2)


def round_blocks(blocks: Tensor, bits: int) -> Tensor:
    steps = (sum_of(blocks.abs()) * step_factor(bits)).clamp_(min=MIN_STEP)
    codes = (blocks * steps.reciprocal_()).add_(2 ** (bits - 1)).clamp_(0, 2**bits - 1).to(torch.uint8)
    levels = levels_of(codes, bits)
    scales = sum_of(levels * blocks) / sum_of(levels.square_())
    return store_block(codes, round_scales(torch.where(scales < MAX_SCALE, scales, 0)), bits)


def rotated_values(packed: Tensor, bits: int, weight: float) -> Tensor:
    codes, words = load_block(packed, bits)
    return levels_of(codes, bits).mul_(scales_of(words) * weight)
