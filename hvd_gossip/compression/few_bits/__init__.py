"""The format in which replicas on a graph share their squared gradients: 4 bits each, in blocks of 64.

Zeros stay zero, and a value that is not finite counts as zero. The format has no state. The geometric mean of a block's
extremes divides it into two *bands*. Each band has levels from its largest to its smallest square, which are even on a
logarithmic scale, and keeps its sum. So no levels are wasted on the gap between rare gradients and weight decay, or
between features of different scales.

Three sets of kernels give the same bits: `cpu.c`, `gpu` in Triton, and `reference` in PyTorch's operators.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from hvd_gossip.compression.few_bits import reference
from hvd_gossip.compression.few_bits.reference import LEAST, SQUARE_BYTES
from hvd_gossip.mixing.kernels.segments import (
    ALL_BLOCKS,
    BLOCK,
    Kernels,
    Spans,
    column_of,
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
    real,
    same_kind,
)
from hvd_gossip.mixing.packed_means import Packed, Place

__all__ = [
    "SQUARE_BYTES",
    "STORED_FORMAT",
    "Floor",
    "Gradients",
    "PackedSquares",
    "Replacements",
    "pack_matrix_squares",
    "pack_squares",
    "pack_values",
    "replace_squares",
]

STORED_FORMAT = 3
"""The number of this format in checkpoints. `hvd_gossip.migrations.few_bits` reads the earlier ones."""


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
        KERNELS.run("pack_squares", [values, packed, momentum, moment], values.shape[1], len(values), factor, limit)
        return
    for at, place in pieces(values.shape[1], SQUARE_BYTES):
        part = values[:, at].float()
        own_floor = floor and Floor(floor.momentum[:, at].float(), floor.moment[:, at].float(), floor.factor)
        if KERNELS.supports(part):
            pack_matrix_squares(part, packed[:, place], own_floor, limit)
            continue
        squares = reference.raise_squares(part.square(), *own_floor, limit) if own_floor else part.square()
        packed[:, place] = reference.pack_squares(whole_blocks(squares))


def pack_values(squares: Tensor) -> Tensor:
    """Pack a vector of squares, or one for each replica."""
    roots = torch.atleast_2d(squares.sqrt())
    packed = roots.new_empty(len(roots), SQUARE_BYTES * count_blocks(roots.shape[1]), dtype=torch.uint8)
    pack_matrix_squares(roots, packed)
    return packed.squeeze(0)


class PackedSquares(Packed):
    """One vector of packed squares on its way to a mean."""

    def __init__(self, vector: Tensor) -> None:
        super().__init__([vector], SQUARE_BYTES, "the second moments")

    def sum(self, parts: Tensor, factor: float, place: Place) -> Tensor:
        total = parts.new_empty(parts.shape[1])
        length = parts.shape[1] // SQUARE_BYTES * BLOCK
        factors = parts.new_full((len(parts),), factor, dtype=torch.float32)
        if KERNELS.supports(factors):
            KERNELS.run("add_squares", [factors, total, parts], length, parts.shape[0], 0.0)
            return total
        for _, at in pieces(length, SQUARE_BYTES):
            terms = (reference.unpack_squares(part[at]) * factors[0] for part in parts)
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
            Column(0) if near_mean is None else column_of(near_mean, spans.first_blocks * SQUARE_BYTES),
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
        KERNELS.run("replace_squares", [squares, packed], len(squares), 1, 1.0, 0.0)
        return squares
    for at, place in pieces(len(squares), SQUARE_BYTES):
        squares[at] = reference.unpack_squares(packed[place]) + LEAST
    return squares


def whole_blocks(values: Tensor) -> Tensor:
    return F.pad(values, (0, -values.shape[1] % BLOCK))


def example(device: torch.device, dtype: torch.dtype = torch.float32) -> list[Tensor]:
    numbers = torch.arange(2 * 1100, dtype=torch.float32, device="cpu").view(2, -1)
    values = (numbers.cos() * (numbers % 5) ** 3).to(device, dtype)
    squares = values.new_empty(2, count_blocks(values.shape[1]) * SQUARE_BYTES, dtype=torch.uint8)
    pack_matrix_squares(values, squares)
    mean = PackedSquares(squares).sum(squares, 0.5, Place(0, 0))
    moment = values.abs()
    spans = spans_of((values.shape[1],))
    replace_squares(Replacements(TensorList([moment]), np.array([0.25]), mean, TensorList([values]), 2, spans), 0.5)
    return [values, moment]


KERNELS = Kernels(f"{__name__}._cpu", f"{__name__}.gpu", example)
