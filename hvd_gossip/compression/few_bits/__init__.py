"""The formats of gossip: differences of parameters in 1 to 8 bits, and squared gradients in 4 bits.

Both have blocks of 64 values. Zeros stay zero, and a value that is not finite counts as zero.

**Differences** are rounded to the nearest of some even levels, so no error is larger than its value. As in `four_bits`,
all ranks learn a *size* for each value from the means that they receive; here it is the recent peak of its magnitude.
A value whose size is small gets a finer step. Whatever the sizes are, no step is coarser than that of levels which
span the largest value of the block.

**Squares** have no state. The geometric mean of a block's extremes divides it into two *bands*. Each band has levels
from its largest to its smallest square, which are even on a logarithmic scale, and keeps its sum. So no levels are
wasted on the gap between rare gradients and weight decay, or between features of different scales.

Three sets of kernels give the same bits: `cpu.c`, `gpu` in Triton, and `reference` in PyTorch's operators.

Source: Jayant, Adaptive Quantization With a One-Word Memory (1973), doi:10.1002/j.1538-7305.1973.tb02008.x.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor

from hvd_gossip.compression.few_bits import reference
from hvd_gossip.compression.few_bits.reference import LEAST, SQUARE_BYTES, block_bytes
from hvd_gossip.mixing.kernels.segments import BLOCK, Kernels, Segment, count_blocks, pieces
from hvd_gossip.mixing.kernels.updates import Correction
from hvd_gossip.mixing.packed_means import Leftovers, Packed, Place
from hvd_gossip.utils import accelerator

__all__ = [
    "MAX_BITS",
    "SQUARE_BYTES",
    "STORED_FORMAT",
    "Floor",
    "Gradients",
    "PackedDifferences",
    "PackedSquares",
    "Replacement",
    "Source",
    "apply_mean",
    "first_sizes",
    "new_packed",
    "new_sizes",
    "pack",
    "pack_squares",
    "replace_squares",
    "unpack",
]

MAX_BITS = 8
STORED_FORMAT = 3
"""The number of these formats in checkpoints. `hvd_gossip.migrations.few_bits` reads the earlier ones."""


def new_sizes(length: int, device: torch.device) -> Tensor:
    """Return the sizes of so many values of which nothing is known."""
    with torch.inference_mode(False):
        return torch.zeros(count_blocks(length) * BLOCK, dtype=torch.int16, device=device)


def first_sizes(magnitudes: Tensor) -> Tensor:
    """Return the sizes of values that usually have these magnitudes."""
    sizes = new_sizes(len(magnitudes), magnitudes.device)
    sizes.view(torch.bfloat16)[: len(magnitudes)].copy_(magnitudes).nan_to_num_(0.0, 0.0)
    return sizes.bitwise_or_(sizes != 0)


def new_packed(rows: int, sizes: Tensor, bits: int) -> Tensor:
    """Return the memory for a matrix of packed differences."""
    return sizes.new_empty(rows, len(sizes) // BLOCK * block_bytes(bits), dtype=torch.uint8)


class Source(NamedTuple):
    """Values whose differences are packed.

    Attributes:
        values: a real matrix with a contiguous row for each replica.
        packed: the matrix of bytes that is written.
        sizes: of the values in a row.
        anchor: a vector in float32 or better that is subtracted from each row, or None. A value that is exactly zero is
            neither sent nor moved unless its anchor is zero too, since the script has pruned it.
    """

    values: Tensor
    packed: Tensor
    sizes: Tensor
    anchor: Tensor | None = None

    def part(self, at: slice, place: slice) -> Source:
        """Return the blocks at these positions among the values and among the bytes."""
        anchor = None if self.anchor is None else self.anchor[at]
        return Source(self.values[:, at], self.packed[:, place], self.sizes[at], anchor)


def pack(sources: Iterable[Source], bits: int) -> None:
    """Pack differences.

    Example:
        >>> values = torch.logspace(-6, 6, 64)[None]
        >>> sizes = first_sizes(values[0])
        >>> packed = new_packed(1, sizes, bits=4)
        >>> pack([Source(values, packed, sizes)], bits=4)
        >>> packed.numel(), torch.allclose(unpack(packed, sizes, bits=4), values, rtol=0.3)
        (35, True)
    """
    segments = []
    for values, packed, sizes, anchor in sources:
        if KERNELS.supports(values):
            segments.append(Segment([values, packed, sizes, anchor], values.shape[1], len(values)))
            continue
        for at, place in pieces(values.shape[1], block_bytes(bits)):
            part = values[:, at]
            if anchor is not None:
                part = (part - anchor[at]).masked_fill_(part == 0, 0)
            part = part.float()
            if KERNELS.supports(part):
                pack([Source(part, packed[:, place], sizes[at])], bits)
            else:
                packed[:, place] = reference.pack(whole_blocks(part), sizes[at], bits)
    KERNELS.run("pack", segments, bits)


def unpack(packed: Tensor, sizes: Tensor, bits: int, learns: bool = False) -> Tensor:
    """Return packed rows in float32 and in whole blocks. With `learns`, the sizes then follow the only row."""
    values = packed.new_empty(len(packed), len(sizes), dtype=torch.float32)
    if KERNELS.supports(values):
        KERNELS.run("unpack", [Segment([values, packed, sizes], len(sizes), len(packed))], bits, int(learns))
        return values
    for at, place in pieces(len(sizes), block_bytes(bits)):
        values[:, at] = reference.unpack(packed[:, place], sizes[at], bits)
        if learns:
            reference.learn(sizes[at], values[0, at])
    return values


def apply_mean(
    sources: Sequence[Source], mean: Tensor, bits: int, takes_part: Tensor, corrections: Mapping[int, Correction]
) -> None:
    """Complete an average of differences: `values += mean - own` and `anchor += mean`; then let the sizes learn.

    Args:
        sources: what was packed; the values may have changed since.
        mean: a packed vector, with the blocks of one source after the other.
        bits: of each value.
        takes_part: for each replica, whether its values change.
        corrections: are applied in the same pass, to the sources with these addresses. The kernels must support them.
    """
    segments = []
    means = mean.split([source.packed.shape[1] for source in sources])
    for source, part in zip(sources, means, strict=True):
        values, packed, sizes, anchor = source
        tensors = [values, part, sizes, anchor, packed, takes_part]
        if corrections and (correction := corrections.get(values.data_ptr())):
            *_, momentum, squares, factor = correction
            segments.append(Segment([*tensors, momentum, squares], momentum.numel(), 1, factor))
        elif KERNELS.supports(values):
            segments.append(Segment(tensors, values.shape[1], len(values)))
        else:
            apply_by_operators(source, part, bits, takes_part)
    KERNELS.run("apply_mean", segments, bits)


def apply_by_operators(source: Source, mean: Tensor, bits: int, takes_part: Tensor) -> None:
    values, packed, sizes, anchor = source
    assert anchor is not None
    for at, place in pieces(len(anchor), block_bytes(bits)):
        part = values[:, at]
        own = unpack(packed[:, place], sizes[at], bits)[:, : part.shape[1]]
        common = unpack(mean[None, place], sizes[at], bits, learns=True)[0, : part.shape[1]]
        is_kept = ((part == 0) & (anchor[at] != 0)) | ~takes_part[:, None]
        part += (common - own).masked_fill_(is_kept, 0)
        anchor[at] += common


class PackedDifferences(Packed):
    """Packed differences on their way to a mean. See `Packed` for the other arguments.

    Args:
        bits: of each value.
        sizes: of each vector.
        leftovers: for the error feedback of the sums, or None to drop their rounding errors. With them, the ranks of a
            node must have the same vectors.
    """

    def __init__(
        self,
        vectors: Sequence[Tensor],
        bits: int,
        sizes: Sequence[Tensor],
        nodes: tuple[int, ...] = (),
        leftovers: Leftovers | None = None,
    ) -> None:
        super().__init__(vectors, block_bytes(bits), "the parameters", nodes, is_equal_on_node=leftovers is not None)
        self._bits = bits
        self._sizes = sizes
        self._leftovers = leftovers

    def sum(self, parts: Tensor, weights: Sequence[float], place: Place) -> Tensor:
        # A transport may have added blocks of zeros at the end.
        total = parts.new_zeros(parts.shape[1])
        length = len(total) // self.block_bytes * BLOCK
        # A checkpoint may have been loaded on another device, and MPI sums in main memory.
        sizes = self._sizes[place.vector][place.first_block * BLOCK :][:length].to(parts.device)
        leftover = None
        if self._leftovers is not None:
            leftover = self._leftovers.get(place.key)
            if leftover is None or len(leftover) != length:
                with torch.inference_mode(False):
                    leftover = parts.new_zeros(length, dtype=torch.float32)
            leftover = self._leftovers[place.key] = leftover.to(parts.device)
        factors = as_factors(weights, parts.device)
        if KERNELS.supports(factors):
            segment = Segment([factors, total, sizes, parts, leftover], len(sizes), len(parts))
            KERNELS.run("add_up", [segment], self._bits)
            return total
        for at, bytes_at in pieces(len(sizes), self.block_bytes):
            values = factors.new_zeros(len(sizes[at])) if leftover is None else leftover[at]
            for part, factor in zip(parts, factors, strict=True):
                values += reference.unpack(part[bytes_at], sizes[at], self._bits) * factor
            total[bytes_at] = reference.pack(values, sizes[at], self._bits)
            values -= reference.unpack(total[bytes_at], sizes[at], self._bits)
        return total


class Floor(NamedTuple):
    """Raises squares to `factor min(momentum^2, limit moment)`, and drops negligible ones. Both are like the values."""

    momentum: Tensor
    moment: Tensor
    factor: float


class Gradients(NamedTuple):
    """Values whose squares are packed. The first two fields are those of `Source`."""

    values: Tensor
    packed: Tensor
    floor: Floor | None = None

    def part(self, at: slice, place: slice) -> Gradients:
        """Return the blocks at these positions among the values and among the bytes."""
        floor = self.floor and Floor(self.floor.momentum[:, at], self.floor.moment[:, at], self.floor.factor)
        return Gradients(self.values[:, at], self.packed[:, place], floor)


def pack_squares(sources: Iterable[Gradients], limit: float = 1.0) -> None:
    """Pack squares. `limit` is that of `Floor`."""
    segments = []
    for values, packed, floor in sources:
        momentum, moment, factor = floor or (None, None, 0.0)
        if KERNELS.supports(values):
            segments.append(Segment([values, packed, momentum, moment], values.shape[1], len(values), factor))
            continue
        for at, place in pieces(values.shape[1], SQUARE_BYTES):
            part = values[:, at].float()
            own_floor = floor and Floor(floor.momentum[:, at].float(), floor.moment[:, at].float(), factor)
            if KERNELS.supports(part):
                pack_squares([Gradients(part, packed[:, place], own_floor)], limit)
                continue
            squares = reference.raise_squares(part.square(), *own_floor, limit) if own_floor else part.square()
            packed[:, place] = reference.pack_squares(whole_blocks(squares))
    KERNELS.run("pack_squares", segments, limit)


class PackedSquares(Packed):
    """One vector of packed squares on its way to a mean. See `Packed` for the arguments."""

    def __init__(self, vector: Tensor, nodes: tuple[int, ...] = ()) -> None:
        super().__init__([vector], SQUARE_BYTES, "the second moments", nodes, is_equal_on_node=False)

    def sum(self, parts: Tensor, weights: Sequence[float], place: Place) -> Tensor:
        total = parts.new_empty(parts.shape[1])
        length = len(total) // SQUARE_BYTES * BLOCK
        factors = as_factors(weights, parts.device)
        if KERNELS.supports(factors):
            KERNELS.run("add_squares", [Segment([factors, total, parts], length, len(parts))])
            return total
        for _, at in pieces(length, SQUARE_BYTES):
            terms = (reference.unpack_squares(part[at]) * factor for part, factor in zip(parts, factors, strict=True))
            total[at] = reference.pack_squares(sum(terms, next(terms)))
        return total


class Replacement(NamedTuple):
    """`moment <- max(moment + weight (mean - values^2), weight floor values^2)`.

    Attributes:
        moment: a real second moment, with the replicas stacked in its first dimension if there are several.
        weight: of one square in it.
        mean: packed squares, or None for zeros.
        values: a matrix with a contiguous row for each replica, or None for zeros.
        rows: the number of replicas.
        shape: of the real parameter.
        dim: the dimension of the parameter over which the moment holds means, or None.
    """

    moment: Tensor
    weight: float
    mean: Tensor | None
    values: Tensor | None
    rows: int
    shape: torch.Size
    dim: int | None = None


def replace_squares(replacements: Iterable[Replacement], floor: float) -> None:
    """Put the mean square of all replicas in the place of their own squares."""
    segments = []
    for moment, weight, mean, values, rows, shape, dim in replacements:
        length = shape.numel() // rows
        mean = mean if mean is None or mean.device == moment.device else mean.to(moment.device)
        is_alike = values is None or (values.dtype, values.device) == (moment.dtype, moment.device)
        if dim is None and is_alike and moment.is_contiguous() and KERNELS.supports(moment):
            segments.append(Segment([moment.view(rows, -1), mean, values], length, rows, weight))
            continue
        dtype = torch.promote_types(moment.dtype, torch.float32)
        own = moment.new_zeros(shape, dtype=dtype) if values is None else values.to(moment.device, dtype).square()
        own = own.view(shape)
        difference = -own
        difference.view(rows, -1).add_(LEAST if mean is None else unpack_squares(mean)[:length])
        if dim is not None:
            own = own.mean(dim, keepdim=True)
            difference = difference.mean(dim, keepdim=True)
        moment.copy_(torch.add(moment, difference, alpha=weight).clamp_(min=own.mul_(weight * floor)))
    KERNELS.run("replace_squares", segments, float(floor))


def unpack_squares(packed: Tensor) -> Tensor:
    """Return the squares of a packed vector, plus `LEAST`."""
    squares = packed.new_zeros(len(packed) // SQUARE_BYTES * BLOCK, dtype=torch.float32)
    if KERNELS.supports(squares):
        KERNELS.run("replace_squares", [Segment([squares, packed], len(squares), factor=1.0)], 0.0)
        return squares
    for at, place in pieces(len(squares), SQUARE_BYTES):
        squares[at] = reference.unpack_squares(packed[place]) + LEAST
    return squares


def whole_blocks(values: Tensor) -> Tensor:
    return F.pad(values, (0, -values.shape[1] % BLOCK))


def as_factors(weights: Sequence[float], device: torch.device) -> Tensor:
    return accelerator.to_device(torch.tensor(weights, dtype=torch.float32, device="cpu"), device)


def example(device: torch.device, dtype: torch.dtype = torch.float32) -> list[Tensor]:
    numbers = torch.arange(2 * 1100, dtype=torch.float32, device="cpu").view(2, -1)
    values = (numbers.cos() * (numbers % 5) ** 3).to(device, dtype)
    anchor = numbers[0].sin().to(device)
    sizes = new_sizes(len(anchor), device)
    source = Source(values, new_packed(2, sizes, 2), sizes, anchor)
    pack([source], 2)
    mean = PackedDifferences([], 2, [sizes], leftovers={}).sum(source.packed, [0.5, 0.5], Place(0, 0, ()))
    apply_mean([source], mean, 2, values.new_ones(2, dtype=torch.bool), {})
    fine = new_packed(2, sizes, 5)
    pack([Source(values, fine, sizes)], 5)

    squares = mean.new_empty(2, count_blocks(len(anchor)) * SQUARE_BYTES)
    pack_squares([Gradients(values, squares)])
    mean = PackedSquares(squares).sum(squares, [0.5, 0.5], Place(0, 0, ()))
    moment = values.abs()
    replace_squares([Replacement(moment, 0.25, mean, values, 2, values.shape)], 0.5)
    return [values, anchor, unpack(fine, sizes, 5), moment]


KERNELS = Kernels(f"{__name__}._cpu", f"{__name__}.gpu", example)
