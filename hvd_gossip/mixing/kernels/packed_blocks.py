"""What the packed formats share: a block of 64 values is stored as their codes, followed by a scale of 16 bits.

These functions use PyTorch's operators, and give the same bits as those of `blocks.h`.
"""

from __future__ import annotations

import ctypes

import torch
from torch import Tensor

from hvd_gossip.utils import accelerator

__all__ = [
    "BLOCK",
    "INFINITE",
    "address",
    "block_bytes",
    "count_blocks",
    "is_plain",
    "load_block",
    "round_scales",
    "scales_of",
    "store_block",
    "sum_of",
]

BLOCK = 64
INFINITE = 0x7F800000


def block_bytes(bits: int) -> int:
    """Return the size of a packed block whose codes have so many bits."""
    return BLOCK * bits // 8 + 2


def count_blocks(length: int) -> int:
    """Return the number of blocks that hold so many values."""
    return -(-length // BLOCK)


def address(tensor: Tensor | None) -> ctypes.c_void_p:
    """Return a tensor as the argument of a compiled function."""
    return ctypes.c_void_p(None if tensor is None else tensor.data_ptr())


def is_plain(*tensors: Tensor) -> bool:
    """Return whether compiled functions can use these tensors: contiguous float32 in main memory."""
    return all(t.dtype == torch.float32 and t.is_contiguous() and not accelerator.is_on_device(t) for t in tensors)


def sum_of(blocks: Tensor) -> Tensor:
    """Return the sum of each block as a column, added in a fixed order."""
    first, second, third, fourth = blocks.chunk(4, dim=1)
    lanes = (first + second) + (third + fourth)
    while lanes.shape[1] > 1:
        lanes = torch.add(*lanes.chunk(2, dim=1))
    return lanes


def planes(bits: int) -> list[tuple[int, int]]:
    """Return the width and the lowest bit of the parts of a code. Each width divides a byte.

    Example:
        >>> planes(4), planes(3)
        ([(4, 0)], [(2, 1), (1, 0)])
    """
    return [(width, bits % width) for width in (8, 4, 2, 1) if bits & width]


def positions(width: int, like: Tensor) -> Tensor:
    """Return the lowest bit of each code in a byte, as a column."""
    return torch.arange(0, 8, width, dtype=torch.uint8, device=like.device)[:, None]


def round_scales(scales: Tensor) -> Tensor:
    """Return the bits of scales in bfloat16. A scale that is negative or not finite becomes zero."""
    exact = scales.view(torch.int32)
    return torch.where((exact >= 0) & (exact < INFINITE - 0x8000), (exact + 0x8000) >> 16, 0)


def scales_of(words: Tensor) -> Tensor:
    """Return the scales that `round_scales` has rounded."""
    return (words << 16).view(torch.float32)


def store_block(codes: Tensor, words: Tensor, bits: int) -> Tensor:
    """Return packed blocks, given their codes as bytes and the 16 bits of their scales as a column."""
    parts = []
    for width, lowest in planes(bits):
        plane = codes if width == bits else (codes >> lowest) & (2**width - 1)
        shifted = plane.view(-1, 8 // width, 8 * width) << positions(width, codes)
        parts.append(shifted.sum(1, dtype=torch.uint8))
    return torch.cat([*parts, words.to(torch.int16).view(torch.uint8)], dim=1)


def load_block(packed: Tensor, bits: int) -> tuple[Tensor, Tensor]:
    """Return the codes of packed blocks as bytes, `[blocks, 64]`, and the 16 bits of their scales as a column."""
    *parts, rounded = packed.view(-1, block_bytes(bits)).split([8 * width for width, _ in planes(bits)] + [2], dim=1)
    codes = None
    for part, (width, lowest) in zip(parts, planes(bits), strict=True):
        plane = (part[:, None] >> positions(width, packed)).bitwise_and_(2**width - 1).view(-1, BLOCK)
        if lowest:
            plane <<= lowest
        codes = plane if codes is None else codes.bitwise_or_(plane)
    assert codes is not None
    return codes, rounded.clone(memory_format=torch.contiguous_format).view(torch.int16).int() & 0xFFFF
