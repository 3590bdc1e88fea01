"""The format as operators of PyTorch. They define the bits, and run on any device.

Values are in float32 and in whole blocks. Temporary tensors are several times as large as they. The bits of a positive
float are ordered as its values are, and close to its logarithm. Unlike `log2`, they are the same on all devices.
"""

from __future__ import annotations

import torch
from torch import Tensor

__all__ = ["pack_squares", "raise_squares", "unpack_squares"]

BLOCK = 64
LEAST = 2.0**-100
"""The smallest square. It is far below the square of any optimizer's epsilon."""
LARGEST = 2.0**120
"""Values are limited to this, so that no sum overflows."""
SQUARE_BYTES = 36
NEGLIGIBLE = 2.0**-5
"""A square below this part of its second moment hardly changes that, but would spread the levels of its block."""
MIN_SPACING = 0x49800000
"""The bits of the float 2^20. Levels of squares whose bits differ by 2^20 are an eighth of a doubling apart."""


def raise_squares(squares: Tensor, momentum: Tensor, moment: Tensor, factor: float, limit: float) -> Tensor:
    """Return squares that are at least their floor, or zero where they are negligible."""
    own = momentum.square()
    most = moment * limit
    least = torch.where(own < most, own, most) * factor
    squares = torch.where(squares < least, least, squares)
    return squares.masked_fill_(squares < moment * NEGLIGIBLE, 0)


def pack_squares(squares: Tensor) -> Tensor:
    """Return packed squares. The upper band has the codes 8 to 15, and the lower one 1 to 7."""
    blocks = finite_blocks(squares)
    is_present = blocks != 0
    logarithms = bits_of(blocks.clamp(min=LEAST))
    top = logarithms.amax(-1, keepdim=True)
    bottom = torch.where(is_present, logarithms, top).amin(-1, keepdim=True)
    is_upper = logarithms >= bottom + ((top - bottom) >> 1)
    upper_levels, upper = round_band(logarithms, is_present & is_upper, 7)
    lower_levels, lower = round_band(logarithms, is_present & ~is_upper, 6)
    codes = torch.where(is_upper, 15 - upper_levels, 7 - lower_levels)
    return store_blocks(codes * is_present, upper << 16 | lower)


def round_band(logarithms: Tensor, is_member: Tensor, intervals: int) -> tuple[Tensor, Tensor]:
    """Return the levels, counted from the top, and a word: the highest level in 11 bits, and the spacing in 5."""
    top = (logarithms * is_member).amax(-1, keepdim=True)
    distances = (top - logarithms) * is_member
    exact = bits_of(distances.amax(-1, keepdim=True).float() * (1 / intervals))
    word = (exact.clamp_(min=MIN_SPACING) - MIN_SPACING + (1 << 21) - 1) >> 21
    levels = (distances.float() * divide(1, spacing_of(word)) + 0.5).int()
    # All levels move together, so that the band keeps its sum. Sums are taken in integers, with the top near 2^20.
    base = MIN_SPACING + top % (1 << 23)
    wanted = sum_of(float_of(base - distances).int() * is_member)
    sent = sum_of(float_of(base - levels * spacing_of(word).int()).int() * is_member)
    top = bits_of(float_of(top) * (wanted.float() / sent.clamp_(min=1).float()))
    return levels, (top + (1 << 19)) >> 20 << 5 | word


def spacing_of(words: Tensor) -> Tensor:
    return float_of(((words & 31) << 21) + MIN_SPACING)


def unpack_squares(packed: Tensor) -> Tensor:
    """Return the values of packed squares."""
    codes, headers = load_blocks(packed)
    words = torch.where(codes > 7, headers >> 16, headers) & 0xFFFF
    logarithms = (words >> 5 << 20) - (~codes & 7) * spacing_of(words).int()
    return float_of(logarithms * (codes != 0)).flatten(-2)


def finite_blocks(values: Tensor) -> Tensor:
    return values.nan_to_num(0, 0, 0).clamp_(-LARGEST, LARGEST).unflatten(-1, (-1, BLOCK))


def store_blocks(codes: Tensor, headers: Tensor) -> Tensor:
    """Return packed blocks: eight lanes of four bytes, and the header. Lane k has the codes k, k + 8 and so on."""
    places = torch.arange(8, device=codes.device)
    lanes = (codes.unflatten(-1, (8, 8)).long() << 4 * places[:, None]).sum(-2)
    words = torch.cat([lanes, headers], dim=-1)
    return (words[..., None] >> 8 * places[:4]).to(torch.uint8).flatten(-3)


def load_blocks(packed: Tensor) -> tuple[Tensor, Tensor]:
    """Return the codes of packed blocks, and their headers as a column."""
    places = torch.arange(8, device=packed.device)
    words = (packed.unflatten(-1, (-1, SQUARE_BYTES // 4, 4)).long() << 8 * places[:4]).sum(-1)
    codes = (words[..., None, :8] >> 4 * places[:, None]).flatten(-2).int() & 15
    return codes, words[..., 8:].int()


def divide(number: int, divisors: Tensor) -> Tensor:
    """Return quotients that are rounded once. With a plain number, PyTorch would multiply by a reciprocal."""
    return torch.full_like(divisors, number) / divisors


def sum_of(numbers: Tensor) -> Tensor:
    return numbers.sum(-1, keepdim=True, dtype=torch.int32)


def bits_of(values: Tensor) -> Tensor:
    return values.view(torch.int32)


def float_of(bits: Tensor) -> Tensor:
    return bits.view(torch.float32)
