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

from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import repeat
from typing import NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from hvd_gossip.compression.few_bits import reference
from hvd_gossip.compression.few_bits.reference import LEAST, SQUARE_BYTES, block_bytes
from hvd_gossip.mixing.kernels.segments import (
    ALL_BLOCKS,
    BLOCK,
    Kernels,
    Segment,
    Spans,
    count_blocks,
    fill_table,
    pieces,
    spans_of,
)
from hvd_gossip.mixing.kernels.tensor_lists import (
    CACHE_SIZE,
    CONTIGUOUS,
    Column,
    Forms,
    Mask,
    TensorList,
    indices_of,
    real,
    same_kind,
)
from hvd_gossip.mixing.kernels.updates import Corrections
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
    "Replacements",
    "Source",
    "apply_mean",
    "first_sizes",
    "new_packed",
    "new_sizes",
    "pack",
    "pack_matrix_squares",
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
    return sizes.new_empty(rows, sizes.shape[0] // BLOCK * block_bytes(bits), dtype=torch.uint8)


class Source(NamedTuple):
    """Values whose differences are packed.

    Attributes:
        values: a real matrix with a contiguous row for each replica.
        packed: the matrix of bytes that is written.
        sizes: of the values in a row.
        anchor: a vector in float32 or better that is subtracted from each row, or None. A value that is exactly zero is
            neither sent nor moved unless its anchor is zero too, since the script has pruned it.
        spans: the parts of a row that begin a new block. By default, the whole row is one span.
    """

    values: Tensor
    packed: Tensor
    sizes: Tensor
    anchor: Tensor | None = None
    spans: Spans | None = None

    def locate(self, blocks: range = ALL_BLOCKS) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Return the first value, the first block and the length of each span's part in a range of blocks."""
        spans = self.spans or spans_of((self.values.shape[1],))
        offsets, first_blocks, lengths = spans.within(blocks)
        return spans.starts + offsets, first_blocks, lengths

    def pieces(self, bits: int, blocks: range = ALL_BLOCKS) -> Iterator[tuple[Source, slice]]:
        """Yield pieces that are short enough for PyTorch's operators, each with its place among the packed bytes."""
        size = block_bytes(bits)
        for start, first_block, length in zip(*(column.tolist() for column in self.locate(blocks)), strict=True):
            for at, place in pieces(length, size):
                values_at = slice(start + at.start, start + min(at.stop, length))
                bytes_at = slice(first_block * size + place.start, first_block * size + place.stop)
                sizes = self.sizes[first_block * BLOCK :][at]
                anchor = None if self.anchor is None else self.anchor[values_at]
                yield Source(self.values[:, values_at], self.packed[:, bytes_at], sizes, anchor), bytes_at


def column_of(tensor: Tensor | None, indices: np.ndarray) -> Column:
    """Return the addresses of some indices in a vector, or in the rows of a matrix."""
    if tensor is None:
        return Column(0)
    row_bytes = tensor.stride(0) * tensor.itemsize if tensor.ndim > 1 else 0
    return Column(tensor.data_ptr() + indices * tensor.itemsize, row_bytes)


def pack(source: Source, bits: int, blocks: range = ALL_BLOCKS) -> None:
    """Pack differences, or only a range of their blocks.

    Example:
        >>> values = torch.logspace(-6, 6, 64)[None]
        >>> sizes = first_sizes(values[0])
        >>> packed = new_packed(1, sizes, bits=4)
        >>> pack(Source(values, packed, sizes), bits=4)
        >>> packed.numel(), torch.allclose(unpack(packed, sizes, bits=4), values, rtol=0.3)
        (35, True)
    """
    if KERNELS.supports(source.values):
        starts, first_blocks, lengths = source.locate(blocks)
        columns = [
            column_of(source.values, starts),
            column_of(source.packed, first_blocks * block_bytes(bits)),
            column_of(source.sizes, first_blocks * BLOCK),
            column_of(source.anchor, starts),
        ]
        KERNELS.run_table("pack", source.values, fill_table(columns, lengths, source.values.shape[0]), bits)
        return
    for (values, packed, sizes, anchor, _), _ in source.pieces(bits, blocks):
        part = values if anchor is None else (values - anchor).masked_fill_(values == 0, 0)
        part = part.float()
        if KERNELS.supports(part):
            KERNELS.run("pack", [Segment([part, packed, sizes], part.shape[1], len(part))], bits)
        else:
            packed.copy_(reference.pack(whole_blocks(part), sizes, bits))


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
    source: Source, mean: Tensor, bits: int, takes_part: Tensor, corrections: Corrections | None = None
) -> None:
    """Complete an average of differences: `values += mean - own` and `anchor += mean`; then let the sizes learn.

    Args:
        source: What was packed. The values may have changed since.
        mean: The packed mean.
        bits: The number of bits per value.
        takes_part: For each replica, whether its values change.
        corrections: Applied in the same pass to the spans that begin with their parameters. The kernels must support
            their tensors.
    """
    if not KERNELS.supports(source.values):
        for piece, place in source.pieces(bits):
            apply_by_operators(piece, mean[place], bits, takes_part)
        return
    starts, first_blocks, lengths = source.locate()
    values = column_of(source.values, starts)
    columns = [
        values,
        column_of(mean, first_blocks * block_bytes(bits)),
        column_of(source.sizes, first_blocks * BLOCK),
        column_of(source.anchor, starts),
        column_of(source.packed, first_blocks * block_bytes(bits)),
        Column(takes_part.data_ptr()),
    ]
    factors: np.ndarray | float = 0.0
    if corrections:
        parameters, _, momenta, squares, all_factors = corrections
        due = indices_of(all_factors != 0)
        by_address = dict(zip(parameters.addresses[due].tolist(), due, strict=True))
        indices = np.array(list(map(by_address.get, np.asarray(values.addresses).tolist(), repeat(-1))), np.int64)
        is_corrected = indices >= 0
        columns += [Column(tensors.current().addresses[indices] * is_corrected) for tensors in (momenta, squares)]
        # A span may end with a gap, which the momentum does not have.
        lengths = np.where(is_corrected, momenta.forms.lengths[indices], lengths)
        factors = all_factors[indices]
    KERNELS.run_table("apply_mean", source.values, fill_table(columns, lengths, source.values.shape[0], factors), bits)


def apply_by_operators(piece: Source, mean: Tensor, bits: int, takes_part: Tensor) -> None:
    values, packed, sizes, anchor, _ = piece
    assert anchor is not None
    own = unpack(packed, sizes, bits)[:, : len(anchor)]
    common = unpack(mean[None], sizes, bits, learns=True)[0, : len(anchor)]
    is_kept = ((values == 0) & (anchor != 0)) | ~takes_part[:, None]
    values += (common - own).masked_fill_(is_kept, 0)
    anchor += common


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
        length = parts.shape[1] // self.block_bytes * BLOCK
        # A checkpoint may have been loaded on another device, and MPI sums in main memory.
        sizes = self._sizes[place.vector][place.first_block * BLOCK :][:length].to(parts.device)
        leftover = None
        if self._leftovers is not None:
            leftover = self._leftovers.get(place.key)
            if leftover is None or leftover.shape[0] != length:
                with torch.inference_mode(False):
                    leftover = parts.new_zeros(length, dtype=torch.float32)
            leftover = self._leftovers[place.key] = leftover.to(parts.device)
        factors = as_factors(weights, parts.device)
        if KERNELS.supports(factors):
            segment = Segment([factors, total, sizes, parts, leftover], sizes.shape[0], parts.shape[0])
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
    """Tensors whose squares are packed one after the other.

    Attributes:
        values: Real tensors with a contiguous row for each replica. Missing tensors are skipped.
        packed: The matrix of bytes that is written.
        spans: The length of a row of each tensor.
        momenta: The momentum of each tensor's `Floor`, in the dtype and the layout of the values.
        moments: The second moment of each `Floor`.
        factors: The factor of each `Floor`, or zero for a tensor without one.
    """

    values: TensorList
    packed: Tensor
    spans: Spans
    momenta: TensorList
    moments: TensorList
    factors: np.ndarray


def pack_squares(gradients: Gradients, where: Mask, limit: float, blocks: range = ALL_BLOCKS) -> None:
    """Pack the squares of the selected tensors that lie in a range of blocks. `limit` is that of `Floor`."""
    values, packed, spans, momenta, moments, factors = gradients
    rows = packed.shape[0]
    offsets, first_blocks, lengths = spans.within(blocks)
    kinds, others = KERNELS.split(values, where & (lengths > 0), where)
    if kinds:
        skipped = offsets * values.forms.itemsizes
        columns = [Column(values.addresses + skipped, values.forms.row_bytes)]
        columns.append(column_of(packed, first_blocks * SQUARE_BYTES))
        has_floor = factors != 0
        columns += [Column((own.addresses + skipped) * has_floor, own.forms.row_bytes) for own in (momenta, moments)]
        table = fill_table(columns, lengths, rows, factors)
        for like, selected in kinds:
            KERNELS.run_table("pack_squares", like, table[selected], limit)
    for index in others:
        at = slice(int(offsets[index]), int(offsets[index] + lengths[index]))
        floor = None
        if factors[index]:
            momentum, moment = (own.tensors[index].view(rows, -1)[:, at] for own in (momenta, moments))
            floor = Floor(momentum, moment, float(factors[index]))
        matrix = values.tensors[index].view(rows, -1)[:, at]
        pack_matrix_squares(matrix, packed[:, int(first_blocks[index]) * SQUARE_BYTES :], floor, limit)


def pack_matrix_squares(values: Tensor, packed: Tensor, floor: Floor | None = None, limit: float = 1.0) -> None:
    """Pack the squares of one matrix of any real dtype into the first bytes of each row of `packed`."""
    if KERNELS.supports(values):
        momentum, moment, factor = floor or (None, None, 0.0)
        segment = Segment([values, packed, momentum, moment], values.shape[1], len(values), factor)
        KERNELS.run("pack_squares", [segment], limit)
        return
    for at, place in pieces(values.shape[1], SQUARE_BYTES):
        part = values[:, at].float()
        own_floor = floor and Floor(floor.momentum[:, at].float(), floor.moment[:, at].float(), floor.factor)
        if KERNELS.supports(part):
            pack_matrix_squares(part, packed[:, place], own_floor, limit)
            continue
        squares = reference.raise_squares(part.square(), *own_floor, limit) if own_floor else part.square()
        packed[:, place] = reference.pack_squares(whole_blocks(squares))


class PackedSquares(Packed):
    """One vector of packed squares on its way to a mean. See `Packed` for the arguments."""

    def __init__(self, vector: Tensor, nodes: tuple[int, ...] = ()) -> None:
        super().__init__([vector], SQUARE_BYTES, "the second moments", nodes, is_equal_on_node=False)

    def sum(self, parts: Tensor, weights: Sequence[float], place: Place) -> Tensor:
        total = parts.new_empty(parts.shape[1])
        length = parts.shape[1] // SQUARE_BYTES * BLOCK
        factors = as_factors(weights, parts.device)
        if KERNELS.supports(factors):
            KERNELS.run("add_squares", [Segment([factors, total, parts], length, parts.shape[0])])
            return total
        for _, at in pieces(length, SQUARE_BYTES):
            terms = (reference.unpack_squares(part[at]) * factor for part, factor in zip(parts, factors, strict=True))
            total[at] = reference.pack_squares(sum(terms, next(terms)))
        return total


class Replacements(NamedTuple):
    """`moment <- max(moment + weight (mean - values^2), weight floor values^2)` for each tensor of a list.

    Attributes:
        moments: The second moments, with the replicas stacked in their first dimension if there are several.
        weights: The weight of one square in each moment. Moments with a weight of zero are skipped.
        mean: The packed squares of all tensors, or None for zeros.
        values: Real tensors with a contiguous row for each replica, or None for zeros.
        rows: The number of replicas.
        spans: The length of a row of each parameter.
        dim: The dimension of the parameters over which the moments hold means, or None.
        shapes: The shapes of the parameters, which are only needed with `dim`.
    """

    moments: TensorList
    weights: np.ndarray
    mean: Tensor | None
    values: TensorList | None
    rows: int
    spans: Spans
    dim: int | None = None
    shapes: Sequence[torch.Size] = ()


def replace_squares(replacements: Replacements, floor: float) -> None:
    """Put the mean square of all replicas in the place of their own squares."""
    moments, weights, mean, values, rows, spans, dim, _ = replacements
    if moments.forms.has_complex:
        moments = TensorList(None if moment is None else real(moment) for moment in moments.tensors)
    fits = can_replace(moments.forms, (values or moments).forms, rows, spans, dim)
    kinds, others = KERNELS.split(moments, moments.forms.is_present & (weights != 0), fits)
    for like, selected in kinds:
        near_mean = None if mean is None else mean.to(like.device)
        columns = [
            Column(moments.addresses, spans.lengths * like.itemsize),
            column_of(near_mean, spans.first_blocks * SQUARE_BYTES),
            values.column if values else Column(0),
        ]
        table = fill_table(columns, spans.lengths, rows, weights)
        KERNELS.run_table("replace_squares", like, table[selected], float(floor))
    for index in others:
        replace_by_operators(replacements, index, floor)


@lru_cache(maxsize=CACHE_SIZE)
def can_replace(moments: Forms, values: Forms, rows: int, spans: Spans, dim: int | None) -> Mask:
    """Return which second moments have the layout that the kernel needs."""
    is_whole = (moments.lengths == rows * spans.lengths) & (dim is None)
    return is_whole & (moments.layouts & CONTIGUOUS > 0) & same_kind(moments, values)


def replace_by_operators(replacements: Replacements, index: int, floor: float) -> None:
    moments, weights, mean, values, rows, spans, dim, shapes = replacements
    moment = real(moments.tensors[index])
    weight = float(weights[index])
    length = int(spans.lengths[index])
    shape = moment.shape if dim is None else shapes[index]
    dtype = torch.promote_types(moment.dtype, torch.float32)
    if values:
        own = values.tensors[index].to(moment.device, dtype).square().reshape(shape)
    else:
        own = moment.new_zeros(shape, dtype=dtype)
    difference = -own
    if mean is None:
        difference += LEAST
    else:
        packed = mean[int(spans.first_blocks[index]) * SQUARE_BYTES :][: count_blocks(length) * SQUARE_BYTES]
        difference.view(rows, length).add_(unpack_squares(packed.to(moment.device))[:length])
    if dim is not None:
        own = own.mean(dim, keepdim=True)
        difference = difference.mean(dim, keepdim=True)
    moment.copy_(torch.add(moment, difference, alpha=weight).clamp_(min=own.mul_(weight * floor)))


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
    pack(source, 2)
    mean = PackedDifferences([], 2, [sizes], leftovers={}).sum(source.packed, [0.5, 0.5], Place(0, 0, ()))
    apply_mean(source, mean, 2, values.new_ones(2, dtype=torch.bool))
    fine = new_packed(2, sizes, 5)
    pack(Source(values, fine, sizes), 5)

    squares = mean.new_empty(2, count_blocks(len(anchor)) * SQUARE_BYTES)
    pack_matrix_squares(values, squares)
    mean = PackedSquares(squares).sum(squares, [0.5, 0.5], Place(0, 0, ()))
    moment = values.abs()
    spans = spans_of((len(anchor),))
    replace_squares(Replacements(TensorList([moment]), np.array([0.25]), mean, TensorList([values]), 2, spans), 0.5)
    return [values, anchor, unpack(fine, sizes, 5), moment]


KERNELS = Kernels(f"{__name__}._cpu", f"{__name__}.gpu", example)
