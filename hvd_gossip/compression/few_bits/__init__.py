"""The format of gossip: differences of parameters in 1 to 8 bits, and squared gradients in 1 or 2 bits.

As in `four_bits`, each value has a *size*, which all ranks learn from the means that they receive. Here it is the
recent peak of the value's magnitude. It rises at once and falls slowly, because a size that is too small lets its value
crowd out the others. A value that is much smaller than the largest one of its block of 64 is divided by a *unit* that
makes up for that. A packed block has the codes of these quotients, followed by a *word* of 16 bits.

- Differences are rounded to the nearest of some even levels, whose distance is the word in bfloat16. Zero is a level,
  so a value that nobody changes stays as it is, and no error is larger than its value.
- Squares have two or three levels on a logarithmic scale, and zeros stay zero. The lowest level follows the smallest
  square of the block, so no neighbor can inflate a square more than 64 times.
- A value that is not finite counts as zero.

Three sets of kernels give the same bits: `cpu.c`, `gpu` in Triton, and `reference` in PyTorch's operators.

Source: Jayant, Adaptive Quantization With a One-Word Memory (1973), doi:10.1002/j.1538-7305.1973.tb02008.x.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor

from hvd_gossip.compression.few_bits import reference
from hvd_gossip.compression.few_bits.reference import MIN_SQUARE, Format
from hvd_gossip.mixing.kernels.segments import BLOCK, Kernels, Segment, count_blocks, pieces
from hvd_gossip.mixing.packed_means import Leftovers, Packed, Place
from hvd_gossip.utils import accelerator

__all__ = [
    "MAX_BITS",
    "STORED_FORMAT",
    "Floor",
    "Format",
    "PackedVectors",
    "Replacement",
    "Source",
    "apply_mean",
    "first_sizes",
    "learn_sizes",
    "new_packed",
    "new_sizes",
    "pack",
    "replace_squares",
    "unpack",
]

MAX_BITS = 8
STORED_FORMAT = 2
"""The number of this format in checkpoints. `hvd_gossip.compat.few_bits` reads the first one."""


def new_sizes(length: int, device: torch.device) -> Tensor:
    """Return the sizes of so many values of which nothing is known."""
    with torch.inference_mode(False):
        return torch.zeros(count_blocks(length) * BLOCK, dtype=torch.int16, device=device)


def first_sizes(magnitudes: Tensor) -> Tensor:
    """Return the sizes of values that usually have these magnitudes."""
    sizes = new_sizes(len(magnitudes), magnitudes.device)
    sizes.view(torch.bfloat16)[: len(magnitudes)].copy_(magnitudes).nan_to_num_(0.0, 0.0)
    return sizes.bitwise_or_(sizes != 0)


def new_packed(rows: int, sizes: Tensor, form: Format) -> Tensor:
    """Return a packed matrix of zeros."""
    return sizes.new_zeros(rows, len(sizes) // BLOCK * form.block_bytes, dtype=torch.uint8)


class Floor(NamedTuple):
    """No square is less than `factor min(momentum^2, limit moment)`. Both are matrices like the values."""

    momentum: Tensor
    moment: Tensor
    factor: float


class Source(NamedTuple):
    """Values to be packed.

    Attributes:
        values: a real matrix with a contiguous row for each replica.
        packed: the matrix of bytes that is written.
        sizes: of the values in a row.
        anchor: a vector in float32 or better that is subtracted from each row, or None. A value that is exactly zero is
            neither sent nor moved unless its anchor is zero too, since the script has pruned it.
        floor: of squares, or None.
    """

    values: Tensor
    packed: Tensor
    sizes: Tensor
    anchor: Tensor | None = None
    floor: Floor | None = None


def pack(sources: Iterable[Source], form: Format, limit: float = 1.0) -> None:
    """Pack differences or squares. `limit` is that of `Floor`.

    Example:
        >>> values, form = torch.logspace(-6, 6, 64)[None], Format(4, is_square=False)
        >>> sizes = first_sizes(values[0])
        >>> packed = new_packed(1, sizes, form)
        >>> pack([Source(values, packed, sizes)], form)
        >>> packed.numel(), bool(((unpack(packed, sizes, form) - values).abs() <= values).all())
        (34, True)
    """
    segments = []
    for values, packed, sizes, anchor, floor in sources:
        moments = floor[:2] if floor else ()
        factor = floor.factor if floor else 0.0
        if KERNELS.supports(values):
            segments.append(Segment([values, packed, sizes, anchor, *moments], values.shape[1], len(values), factor))
            continue
        for at, place in pieces(values.shape[1], form.block_bytes):
            part = values[:, at]
            if anchor is not None:
                part = (part - anchor[at]).masked_fill_(part == 0, 0)
            part = part.float()
            own_floor = floor and Floor(floor.momentum[:, at].float(), floor.moment[:, at].float(), factor)
            if KERNELS.supports(part):
                pack([Source(part, packed[:, place], sizes[at], floor=own_floor)], form, limit)
                continue
            if form.is_square:
                part = part.square()
            if own_floor:
                part = reference.raise_squares(part, *own_floor, limit)
            packed[:, place] = reference.pack(F.pad(part, (0, -part.shape[1] % BLOCK)), sizes[at], form)
    KERNELS.run("pack", segments, *form, limit)


def unpack(packed: Tensor, sizes: Tensor, form: Format) -> Tensor:
    """Return the values of the rows of a packed matrix, in float32 and in whole blocks."""
    values = packed.new_empty(len(packed), len(sizes), dtype=torch.float32)
    if KERNELS.supports(values):
        KERNELS.run("unpack", [Segment([values, packed, sizes], len(sizes), len(packed))], *form)
        return values
    for at, place in pieces(len(sizes), form.block_bytes):
        values[:, at] = reference.unpack(packed[:, place], sizes[at], form)
    return values


def learn_sizes(sizes: Tensor, mean: Tensor, form: Format) -> None:
    """Let sizes follow a packed mean, in place."""
    like = sizes.new_empty(0, dtype=torch.float32)
    if KERNELS.supports(like):
        KERNELS.run("learn", [Segment([like, mean, sizes], len(sizes))], *form)
        return
    for at, place in pieces(len(sizes), form.block_bytes):
        reference.learn(sizes[at], mean[place], form)


def apply_mean(sources: Sequence[Source], mean: Tensor, bits: int, takes_part: Tensor) -> None:
    """Complete an average of differences: `values += mean - own` and `anchor += mean`; then let the sizes learn.

    Args:
        sources: what was packed; the values may have changed since.
        mean: a packed vector, with the blocks of one source after the other.
        bits: of each value.
        takes_part: for each replica, whether its values change.
    """
    segments = []
    means = mean.split([source.packed.shape[1] for source in sources])
    for source, part in zip(sources, means, strict=True):
        values, packed, sizes, anchor, _ = source
        if KERNELS.supports(values):
            segments.append(Segment([values, part, sizes, anchor, packed, takes_part], values.shape[1], len(values)))
        else:
            apply_by_operators(source, part, Format(bits, is_square=False), takes_part)
    KERNELS.run("apply_mean", segments, bits)


def apply_by_operators(source: Source, mean: Tensor, form: Format, takes_part: Tensor) -> None:
    values, packed, sizes, anchor, _ = source
    assert anchor is not None
    for at, place in pieces(len(anchor), form.block_bytes):
        part = values[:, at]
        common = unpack(mean[None, place], sizes[at], form)[0, : part.shape[1]]
        change = common - unpack(packed[:, place], sizes[at], form)[:, : part.shape[1]]
        is_kept = ((part == 0) & (anchor[at] != 0)) | ~takes_part[:, None]
        part += change.masked_fill_(is_kept, 0)
        anchor[at] += common
    learn_sizes(sizes, mean, form)


class Replacement(NamedTuple):
    """`moment <- max(moment + weight (mean - values^2), weight floor values^2)`.

    Attributes:
        moment: a real second moment, with the replicas stacked in its first dimension if there are several.
        weight: of one square in it.
        mean: packed squares, or None for zeros.
        sizes: of packed squares.
        values: a matrix with a contiguous row for each replica, or None for zeros.
        rows: the number of replicas.
        shape: of the real parameter.
        dim: the dimension of the parameter over which the moment holds means, or None.
    """

    moment: Tensor
    weight: float
    mean: Tensor | None
    sizes: Tensor
    values: Tensor | None
    rows: int
    shape: torch.Size
    dim: int | None = None


def replace_squares(replacements: Iterable[Replacement], bits: int, floor: float) -> None:
    """Put the mean square of all replicas in the place of their own squares."""
    segments = []
    for moment, weight, mean, sizes, values, rows, shape, dim in replacements:
        length = shape.numel() // rows
        is_alike = moment.device == sizes.device and (values is None or values.dtype == moment.dtype)
        if dim is None and is_alike and moment.is_contiguous() and KERNELS.supports(moment):
            segments.append(Segment([moment.view(rows, -1), mean, sizes, values], length, rows, weight))
            continue
        dtype = torch.promote_types(moment.dtype, torch.float32)
        own = sizes.new_zeros(shape, dtype=dtype) if values is None else values.to(dtype).square().view(shape)
        difference = MIN_SQUARE - own
        if mean is not None:
            squares = unpack(mean[None], sizes, Format(bits, is_square=True))[0]
            difference.view(rows, -1).add_(squares[:length])
        if dim is not None:
            own = own.mean(dim, keepdim=True)
            difference = difference.mean(dim, keepdim=True)
        replaced = torch.add(moment, difference.to(moment.device), alpha=weight)
        moment.copy_(replaced.clamp_(min=own.to(moment.device).mul_(weight * floor)))
    KERNELS.run("replace_squares", segments, bits, float(floor))


class PackedVectors(Packed):
    """Packed vectors on their way to a mean. See `Packed` for the other arguments.

    Args:
        form: their format.
        sizes: of each vector.
        leftovers: for the error feedback of the sums, or None to drop their rounding errors. With them, the ranks of a
            node must have the same vectors.
    """

    def __init__(
        self,
        vectors: Sequence[Tensor],
        form: Format,
        sizes: Sequence[Tensor],
        nodes: tuple[int, ...] = (),
        leftovers: Leftovers | None = None,
    ) -> None:
        description = "the second moments" if form.is_square else "the parameters"
        super().__init__(vectors, form.block_bytes, description, nodes, is_equal_on_node=leftovers is not None)
        self.form = form
        self._sizes = sizes
        self._leftovers = leftovers

    def sum(self, parts: Tensor, weights: Sequence[float], place: Place) -> Tensor:
        # A transport may have added blocks of zeros at the end.
        total = parts.new_zeros(parts.shape[1])
        length = len(total) // self.block_bytes * BLOCK
        sizes = self._sizes[place.vector][place.first_block * BLOCK :][:length]
        leftover = None
        if self._leftovers is not None:
            leftover = self._leftovers.get(place.key)
            if leftover is None or len(leftover) != length:
                with torch.inference_mode(False):
                    leftover = parts.new_zeros(length, dtype=torch.float32)
            # A checkpoint may have been loaded on another device, and MPI sums in main memory.
            leftover = self._leftovers[place.key] = leftover.to(parts.device)
            sizes = sizes.to(parts.device)
        factors = accelerator.to_device(torch.tensor(weights, dtype=torch.float32, device="cpu"), parts.device)
        if KERNELS.supports(factors):
            segment = Segment([factors, total, sizes, parts, leftover], len(sizes), len(parts))
            KERNELS.run("add_up", [segment], *self.form)
            return total
        for at, bytes_at in pieces(len(sizes), self.block_bytes):
            part = None if leftover is None else leftover[at]
            total[bytes_at] = reference.add_up(parts[:, bytes_at], factors, part, sizes[at], self.form)
        return total


def example(device: torch.device) -> list[Tensor]:
    numbers = torch.arange(2 * 1100, dtype=torch.float32, device="cpu").view(2, -1)
    values = (numbers.cos() * (numbers % 5) ** 4).to(device)
    anchor = numbers[0].sin().to(device)
    results = []
    for form in (Format(2, is_square=False), Format(2, is_square=True)):
        sizes = new_sizes(len(anchor), device)
        source = Source(values, new_packed(2, sizes, form), sizes, None if form.is_square else anchor)
        pack([source], form)
        mean = PackedVectors([], form, [sizes], leftovers={}).sum(source.packed, [0.5, 0.5], Place(0, 0, ()))
        if form.is_square:
            learn_sizes(sizes, mean, form)
            results.append(values.abs())
            replace_squares([Replacement(results[-1], 0.25, mean, sizes, values, 2, values.shape)], form.bits, 0.5)
        else:
            apply_mean([source], mean, form.bits, values.new_ones(2, dtype=torch.bool))
        results.append(unpack(source.packed, sizes, form))
    return [values, anchor, *results]


KERNELS = Kernels(f"{__name__}._cpu", f"{__name__}.gpu", example)
