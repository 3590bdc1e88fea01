"""The formats as operators of PyTorch. They define the bits, and run on any device.

Values are in float32 and in whole blocks. Temporary tensors are several times as large as they. The bits of a positive
float are ordered as its values are, and close to its logarithm. Unlike `log2`, they are the same on all devices.
"""

from __future__ import annotations

import torch
from torch import Tensor

__all__ = ["block_bytes", "learn", "pack", "pack_squares", "raise_squares", "unpack", "unpack_squares"]

BLOCK = 64
LEAST = 2.0**-100
"""The smallest square and the smallest range of differences. It is far below the square of any optimizer's epsilon."""
LARGEST = 2.0**120
"""Values are limited to this, so that no sum overflows."""
MAX_SHIFT = 255 << 21
"""Adding a shift to the bits of a float scales it up. A lift is sent as one byte, in quarters of a doubling."""
DECAY = 4
"""A size has the bits of a bfloat16, where 128 is a doubling. By so much it falls in a mean that does not raise it."""
DESCENT = 64
"""By so much it falls while its difference has only ever been rounded to zero."""
UNEVEN_BITS = 3
"""With up to so many bits, differences have one more level on one side of zero."""
STEP_FACTOR = 0.8
"""Their step is then at most this part of `sum x^2 / sum |x|`. That clips the largest values of a dense block."""
SQUARE_BYTES = 36
NEGLIGIBLE = 2.0**-5
"""A square below this part of its second moment hardly changes that, but would spread the levels of its block."""
MIN_SPACING = 0x49800000
"""The bits of the float 2^20. Levels of squares whose bits differ by 2^20 are an eighth of a doubling apart."""


def block_bytes(bits: int) -> int:
    """Return the size of a block of differences: its codes, its step in bfloat16, and its lift."""
    return 8 * bits + 3


def pack(values: Tensor, sizes: Tensor, bits: int) -> Tensor:
    """Return packed differences."""
    blocks = finite_blocks(values)
    magnitudes = bits_of(blocks.abs())
    top = magnitudes.amax(-1, keepdim=True)
    # Zeros and denormal numbers cannot be scaled through their bits.
    shifts = shifts_of(sizes) * (magnitudes >= 1 << 23)
    # The lift lowers all shifts until no scaled value exceeds the largest value.
    lift = ((shifts - (top - magnitudes)).amax(-1, keepdim=True) + (1 << 21) - 1) >> 21
    scaled = float_of(bits_of(blocks) + (shifts - (lift << 21)).clamp_(min=0))
    words = find_steps(scaled, float_of(top).clamp(min=LEAST), bits).bfloat16().view(torch.int16).int() & 0xFFFF
    codes = (scaled * divide(1, float_of(words << 16))).round_().int() + zero_code(bits)
    return store_blocks(codes.clamp_(0, 2**bits - 1), words * (top != 0) | lift << 16, bits, 3)


def find_steps(values: Tensor, top: Tensor, bits: int) -> Tensor:
    """Return the distance between the levels of each block. Its sign tells which side has more levels."""
    widest = top * (1 / (zero_code(bits) + (bits <= UNEVEN_BITS)))
    if bits > UNEVEN_BITS:
        return widest
    # Sums of integers do not depend on their order.
    scale = divide(1023, top)
    numbers = (values * scale).int()
    usual = sum_of(numbers.square()).float() / (sum_of(numbers.abs()).clamp_(min=1).float() * scale)
    steps = torch.minimum((usual * STEP_FACTOR).clamp_(min=LEAST), widest)
    return torch.where(sum_of(numbers.abs() * numbers) < 0, -steps, steps)


def unpack(packed: Tensor, sizes: Tensor, bits: int) -> Tensor:
    """Return the values of packed differences."""
    codes, headers = load_blocks(packed, bits, 3)
    scaled = (codes - zero_code(bits)).float() * float_of(headers << 16)
    shifts = (shifts_of(sizes) - (headers >> 16 << 21)).clamp_(min=0)
    return float_of(bits_of(scaled) - torch.minimum(shifts, bits_of(scaled.abs()))).flatten(-2)


def learn(sizes: Tensor, mean: Tensor) -> None:
    """Let sizes follow an unpacked mean. An odd size has been confirmed by a value that was not rounded to zero."""
    old = sizes.view(-1, BLOCK).int()
    found = bits_of(mean.abs()).view_as(old) >> 16
    top = found.amax(1, keepdim=True)
    peak = torch.maximum((old - DECAY) * (old & 1), found).clamp_(min=2) | 1
    guess = (torch.where(old == 0, top, old) - DESCENT).clamp_(min=2) & ~1
    new = torch.where((found | old & 1) != 0, peak, guess)
    sizes.copy_(torch.where(top != 0, new, old).view(-1))


def shifts_of(sizes: Tensor) -> Tensor:
    """Return how far each size lies below the largest one of its block, or 0 if it is unknown."""
    blocks = sizes.view(-1, BLOCK).int()
    return ((blocks.amax(1, keepdim=True) - blocks) << 16).clamp_(max=MAX_SHIFT) * (blocks != 0)


def zero_code(bits: int) -> int:
    return 2 ** (bits - 1) - 1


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
    return store_blocks(codes * is_present, upper << 16 | lower, 4, 4)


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
    codes, headers = load_blocks(packed, 4, 4)
    words = torch.where(codes > 7, headers >> 16, headers) & 0xFFFF
    logarithms = (words >> 5 << 20) - (~codes & 7) * spacing_of(words).int()
    return float_of(logarithms * (codes != 0)).flatten(-2)


def finite_blocks(values: Tensor) -> Tensor:
    return values.nan_to_num(0, 0, 0).clamp_(-LARGEST, LARGEST).unflatten(-1, (-1, BLOCK))


def store_blocks(codes: Tensor, headers: Tensor, bits: int, header_bytes: int) -> Tensor:
    """Return packed blocks.

    Lane k has the codes k, k + 8 and so on. If lanes have four bytes or more, their first four are stored lane by lane.
    The other bytes follow in rows, with one byte of each lane.
    """
    places = torch.arange(8, device=codes.device)[:, None]
    lanes = (codes.unflatten(-1, (8, 8)).long() << places * bits).sum(-2, keepdim=True)
    first, rows = (lanes >> 8 * places[:bits]).tensor_split([4 * (bits >= 4)], dim=-2)
    parts = [first.mT.flatten(-2), rows.flatten(-2), headers >> 8 * places[:header_bytes, 0]]
    return torch.cat(parts, dim=-1).to(torch.uint8).flatten(-2)


def load_blocks(packed: Tensor, bits: int, header_bytes: int) -> tuple[Tensor, Tensor]:
    """Return the codes of packed blocks, and their headers as a column."""
    blocks = packed.unflatten(-1, (-1, 8 * bits + header_bytes)).long()
    first, rows, headers = blocks.tensor_split([32 * (bits >= 4), 8 * bits], dim=-1)
    rows = torch.cat([first.unflatten(-1, (8, -1)).mT, rows.unflatten(-1, (-1, 8))], dim=-2)
    places = torch.arange(8, device=packed.device)[:, None]
    lanes = (rows << 8 * places[:bits]).sum(-2, keepdim=True)
    codes = (lanes >> places * bits).flatten(-2).int() & (2**bits - 1)
    return codes, (headers << 8 * places[:header_bytes, 0]).sum(-1, keepdim=True).int()


def divide(number: int, divisors: Tensor) -> Tensor:
    """Return quotients that are rounded once. With a plain number, PyTorch would multiply by a reciprocal."""
    return torch.full_like(divisors, number) / divisors


def sum_of(numbers: Tensor) -> Tensor:
    return numbers.sum(-1, keepdim=True, dtype=torch.int32)


def bits_of(values: Tensor) -> Tensor:
    return values.view(torch.int32)


def float_of(bits: Tensor) -> Tensor:
    return bits.view(torch.float32)
