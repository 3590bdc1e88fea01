"""The format as operators of PyTorch. They define the bits, and run on any device.

Values are in float32 and in whole blocks, `[..., blocks, 64]`. Temporary tensors are several times as large as they.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

__all__ = ["Format", "add_up", "learn", "pack", "raise_squares", "unpack"]

BLOCK = 64
DOUBLING = 128
"""A size has the bits of a magnitude in bfloat16, which grow by this number when the magnitude doubles."""
LEAST_SLACKS = (DOUBLING, 3 * DOUBLING)
"""A unit makes up for the distance of a size from the largest one in its block, less a slack. These are the slacks of
large distances, for differences and for squares."""
SLACK_END = 9 * DOUBLING
"""Towards smaller distances than this, the slack grows by up to two doublings. They may be chance, and units that
followed them would let the errors grow."""
RANGE = 64 * DOUBLING
DECAYS = (4, 2)
"""By so much a size falls in each mean that does not raise it, for differences and for squares."""
DESCENT = DOUBLING // 2
"""By so much it falls while its difference has only ever been rounded to zero."""
LEAST = 2.0**-100
LARGEST = 2.0**120
"""Values in their units are limited to this, so that no sum overflows."""
UNEVEN_BITS = 3
"""With up to so many bits, differences have no code for absent values, but one more level on one side of zero."""
STEP_FACTOR = 0.8
"""Their step is then at most this part of `sum x^2 / sum |x|`. That clips the largest values of a dense block."""
SHIFTS = 31
"""The lowest 5 bits of the word of squares tell how far their lowest level lies below the highest one."""
EXCESS = 6
"""The lowest level is at most so many doublings above the smallest square."""
THRESHOLDS = (2896, 23170)
"""Halfway between the levels 1/64, 1/8 and 1 on a logarithmic scale, where the largest square is 65536."""
USUAL_SHIFTS = 4
"""Beyond this shift of the lowest level, the middle one moves down with it. A rare gradient whose square fell to the
level of its neighbors' weight decay would otherwise be missing from the other replicas' second moments."""
REACH = 5
"""The two upper levels then take the squares that are up to so many doublings smaller."""
MIN_SQUARE = 1e-30
"""Far below the square of any optimizer's epsilon, and far above the numbers that float32 rounds coarsely."""


class Format(NamedTuple):
    """What packed blocks hold.

    Attributes:
        bits: of each value.
        is_square: whether the values are squares or differences.
    """

    bits: int
    is_square: bool

    @property
    def block_bytes(self) -> int:
        """The size of a packed block."""
        return 8 * self.bits + 2


def pack(values: Tensor, sizes: Tensor, form: Format) -> Tensor:
    """Return the packed rows of a matrix of differences or squares."""
    blocks = values.unflatten(-1, (-1, BLOCK))
    is_present = (blocks != 0) & blocks.isfinite()
    scaled = in_units(blocks.masked_fill(~is_present, 0), shifts_of(sizes, form))
    return store_blocks(*round_blocks(scaled, is_present, form), form.bits)


def raise_squares(squares: Tensor, momentum: Tensor, moment: Tensor, factor: float, limit: float) -> Tensor:
    """Return squares that are at least their floor."""
    own = momentum.square()
    most = moment * limit
    least = torch.where(own < most, own, most) * factor
    return torch.where(squares < least, least, squares)


def add_up(parts: Tensor, weights: Tensor, leftover: Tensor | None, sizes: Tensor, form: Format) -> Tensor:
    """Return the packed sum of the weighted rows and a leftover, which is replaced by what is rounded away."""
    total = parts.new_zeros(len(sizes) // BLOCK, BLOCK, dtype=torch.float32)
    is_present = torch.zeros_like(total, dtype=torch.bool)
    for part, weight in zip(parts, weights, strict=True):
        codes, words = load_blocks(part, form.bits)
        total += decode(codes, words, form) * weight
        is_present |= codes != 0
    if leftover is not None:
        total += in_units(leftover.view_as(total), shifts_of(sizes, form))
        is_present |= leftover.view_as(total) != 0
    codes, words = round_blocks(total, is_present, form)
    if leftover is not None:
        torch.mul(total - decode(codes, words, form), units_of(shifts_of(sizes, form)), out=leftover.view_as(total))
    return store_blocks(codes, words, form.bits)


def unpack(packed: Tensor, sizes: Tensor, form: Format) -> Tensor:
    """Return the values of the packed rows of a matrix."""
    return (decode(*load_blocks(packed, form.bits), form) * units_of(shifts_of(sizes, form))).flatten(-2)


def learn(sizes: Tensor, packed: Tensor, form: Format) -> None:
    """Let sizes follow a packed vector. An odd size has been confirmed by a value above the lowest level."""
    codes, words = load_blocks(packed, form.bits)
    old = sizes.view(-1, BLOCK).int()
    magnitudes = bits_of(decode(codes, words, form).abs()) >> 16
    is_present = magnitudes != 0
    found = (magnitudes + shifts_of(sizes, form)) * is_present
    was_confirmed = old & 1
    if form.is_square:
        is_confirmed = codes >= form.bits
        guess = found
    else:
        is_confirmed = is_present
        steps = words & 0x7FFF
        guess = torch.where(old == 0, steps, old) - DESCENT
        is_present = is_present | ((steps != 0) & ((codes != 0) | (form.bits <= UNEVEN_BITS)))
    peak = torch.maximum((old - DECAYS[form.is_square]) * was_confirmed, found)
    new = torch.where(is_confirmed | was_confirmed.bool(), peak.clamp(min=2) | 1, guess.clamp(min=2) & ~1)
    sizes.copy_(torch.where(is_present, new, old).view(-1))


def shifts_of(sizes: Tensor, form: Format) -> Tensor:
    """Return the logarithms of the units as blocks; the largest unit is 1."""
    blocks = sizes.view(-1, BLOCK).int()
    distances = (blocks.amax(1, keepdim=True) - blocks) * (blocks != 0)
    if form.is_square:
        # A square without a size gets the smallest confirmed unit, since too large a unit would inflate it.
        distances = torch.where(blocks == 0, (distances * (blocks & 1)).amax(1, keepdim=True), distances)
    least = LEAST_SLACKS[form.is_square]
    slack = (SLACK_END - distances).clamp_(least, least + 2 * DOUBLING)
    return (slack - distances).clamp_(-RANGE, 0)


def units_of(shifts: Tensor) -> Tensor:
    return float_of((127 * DOUBLING + shifts) << 16)


def in_units(values: Tensor, shifts: Tensor) -> Tensor:
    return (values / units_of(shifts)).clamp_(-LARGEST, LARGEST)


def round_blocks(values: Tensor, is_present: Tensor, form: Format) -> tuple[Tensor, Tensor]:
    """Return the codes of values that are given in their units, and the word of each block as a column."""
    exact_top = values.abs().amax(-1, keepdim=True)
    top = exact_top.clamp(min=LEAST)
    if form.is_square:
        codes, words = round_squares(values, is_present, top, form.bits)
    else:
        codes, words = round_differences(values, is_present, top, form.bits)
    return codes, words * (exact_top != 0)


def round_differences(values: Tensor, is_present: Tensor, top: Tensor, bits: int) -> tuple[Tensor, Tensor]:
    zero = zero_code(bits)
    steps = divide(top, 2**bits - 1 - zero)
    if bits <= UNEVEN_BITS:
        # Sums of integers do not depend on their order.
        scale = divide(1023, top)
        numbers = (values * scale).int()
        usual = sum_of(numbers.square()).float() / sum_of(numbers.abs()).clamp_(min=1).float() / scale
        steps = torch.minimum((usual * STEP_FACTOR).clamp_(min=LEAST), steps)
        steps = torch.where(sum_of(numbers.abs() * numbers) < 0, -steps, steps)
    words = steps.bfloat16().view(torch.int16).int() & 0xFFFF
    codes = (values * divide(1, float_of(words << 16))).round_().int() + zero
    if bits <= UNEVEN_BITS:
        return codes.clamp_(0, 2**bits - 1), words
    return codes.clamp_(1, 2**bits - 1) * is_present, words


def round_squares(values: Tensor, is_present: Tensor, top: Tensor, bits: int) -> tuple[Tensor, Tensor]:
    scale = divide(65536, top)
    numbers = (values * scale).int()
    total = sum_of(numbers)
    # The bits of a float are close to its logarithm. With one bit, a zero takes the lowest level down to zero.
    counted = values if bits == 1 else values.masked_fill(~is_present, LARGEST)
    lowest = bits_of(counted.amin(-1, keepdim=True)) + (EXCESS << 23)
    if bits == 1:
        codes = (numbers * BLOCK >= total).int()
        weight = sum_of(codes).float()
        low_count = BLOCK - sum_of(codes)
        low_total = sum_of(numbers * (1 - codes))
        high = (total - low_total).float() / weight / scale
        low = (low_total + low_count).float() / low_count.clamp(min=1).float() / scale
        shifts = ((bits_of(high) - torch.minimum(bits_of(low), lowest) + (1 << 22)) >> 23).clamp_(0, SHIFTS)
    else:
        codes = (1 + (numbers > THRESHOLDS[0]).int() + (numbers > THRESHOLDS[1])) * is_present
        low = bits_of(values.masked_fill(codes != 1, 0).amax(-1, keepdim=True)) - (1 << 23)
        shifts = ((bits_of(top) - torch.minimum(low, lowest) - (5 << 23)) >> 24).clamp_(0, SHIFTS)
        middle = middle_shift(shifts)
        below = bits_of(top) - bits_of(values)
        wide_codes = 1 + (below < (middle + REACH) << 23).int() + (below < middle.clamp(max=2 * REACH) << 22)
        codes = torch.where(shifts > USUAL_SHIFTS, wide_codes * is_present, codes)
        weight = sum_of(codes == 3).clamp_(min=1).float() + sum_of(codes == 2).float() * units_of(-DOUBLING * middle)
        low_count = sum_of(codes == 1)
    # The highest level keeps the sum of the block.
    high = total.float() / (weight + low_count.float() * lowest_level(shifts, bits)) / scale
    return codes, (bits_of(high) + (1 << 19)) >> 20 << 5 | shifts


def decode(codes: Tensor, words: Tensor, form: Format) -> Tensor:
    """Return the values of blocks in their units."""
    if not form.is_square:
        levels = codes - zero_code(form.bits)
        levels = levels if form.bits <= UNEVEN_BITS else levels * (codes != 0)
        return levels.float() * float_of(words << 16)
    high = float_of(words >> 5 << 20)
    low = high * lowest_level(words & SHIFTS, form.bits)
    if form.bits == 1:
        return torch.where(codes == 1, high, low)
    middle = high * units_of(-DOUBLING * middle_shift(words & SHIFTS))
    return torch.where(codes == 3, high, torch.where(codes == 2, middle, low * (codes == 1)))


def zero_code(bits: int) -> int:
    return 2 ** (bits - 1) - (bits <= UNEVEN_BITS)


def middle_shift(shifts: Tensor) -> Tensor:
    return shifts.clamp(min=USUAL_SHIFTS) - 1


def lowest_level(shifts: Tensor, bits: int) -> Tensor:
    if bits == 1:
        return units_of(-DOUBLING * shifts) * (shifts != SHIFTS)
    return units_of(-DOUBLING * (6 + 2 * shifts))


def store_blocks(codes: Tensor, words: Tensor, bits: int) -> Tensor:
    """Return packed blocks. Lane k has the codes k, k + 8 and so on, and byte k of row j has byte j of that lane."""
    places = torch.arange(8, device=codes.device)[:, None]
    lanes = (codes.unflatten(-1, (8, 8)).long() << places * bits).sum(-2, keepdim=True)
    rows = (lanes >> 8 * places[:bits]).flatten(-2)
    return torch.cat([rows, words, words >> 8], dim=-1).to(torch.uint8).flatten(-2)


def load_blocks(packed: Tensor, bits: int) -> tuple[Tensor, Tensor]:
    """Return the codes of packed blocks, and their words as a column."""
    blocks = packed.unflatten(-1, (-1, 8 * bits + 2))
    places = torch.arange(8, device=packed.device)[:, None]
    lanes = (blocks[..., :-2].unflatten(-1, (bits, 8)).long() << 8 * places[:bits]).sum(-2, keepdim=True)
    codes = (lanes >> places * bits).flatten(-2).int() & (2**bits - 1)
    return codes, blocks[..., -2:-1].int() | blocks[..., -1:].int() << 8


def divide(first: Tensor | int, second: Tensor | int) -> Tensor:
    """Return a quotient that is rounded once. With a plain number, PyTorch would multiply by a reciprocal."""
    if isinstance(first, int):
        assert isinstance(second, Tensor)
        first = torch.full_like(second, first)
    return first / (torch.full_like(first, second) if isinstance(second, int) else second)


def sum_of(numbers: Tensor) -> Tensor:
    return numbers.sum(-1, keepdim=True, dtype=torch.int32)


def bits_of(values: Tensor) -> Tensor:
    return values.view(torch.int32)


def float_of(bits: Tensor) -> Tensor:
    return bits.view(torch.float32)
