"""W applied to vectors: one row to those of a rank and its neighbors, or all rows to those of all replicas."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from itertools import accumulate

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.graphs import Row, Topology
from hvd_gossip.graphs.topologies.derived import Shuffled
from hvd_gossip.mixing.dtypes import accumulation_dtype, round_to, sent_dtype
from hvd_gossip.mixing.kernels import compiled_mean
from hvd_gossip.mixing.kernels.compiled_mean import CompiledMeans
from hvd_gossip.mixing.kernels.updates import lerp, subtract
from hvd_gossip.mixing.kernels.window_means import WindowMeans

__all__ = ["MatrixAverage", "WeightedAverage", "WeightedMean", "matrix_average", "rounded", "weighted_average"]


def weighted_average(row: Row, compression: torch.dtype | None = None) -> WeightedAverage:
    """Return the average of a row; rows with the same weights share it, whoever their neighbors are."""
    return _average_of(row.self_weight, tuple(row.source_weights.tolist()), compression)


@lru_cache(maxsize=64)
def _average_of(self_weight: float, weights: tuple[float, ...], compression: torch.dtype | None) -> WeightedAverage:
    anybody = np.arange(len(weights))
    return WeightedAverage(Row(self_weight, anybody, np.array(weights), anybody), compression)


def rounded(values: Tensor, dtype: torch.dtype) -> Tensor:
    """Return `round_to(values, dtype)` of a contiguous vector, in one pass over memory."""
    if dtype == values.dtype or not compiled_mean.can_average(values, dtype):
        return round_to(values, dtype)
    out = torch.empty_like(values, dtype=dtype)
    compiled_mean.round_into(out, values)
    return out


class WeightedAverage:
    """`out <- W[i, i] own + sum_j W[i, j] part_j`, for many chunks of one row; sums in float32 or better.

    Args:
        row: the weights.
        compression: the dtype that parts are rounded to, or None.
    """

    def __init__(self, row: Row, compression: torch.dtype | None = None) -> None:
        self._compression = compression
        self.weights = [row.self_weight, *row.source_weights.tolist()]
        self.mean = WeightedMean(self.weights) if min(self.weights) >= 0 else None
        self._differences = CompiledMeans(self.weights, compression=compression)

    def compute(self, out: Tensor, own: Tensor, parts: Sequence[Tensor]) -> None:
        """Write the average of one chunk; `out` may be `own`, and either all parts are rounded already or none is."""
        self.prepare(out, own, parts)()

    def prepare(self, out: Tensor, own: Tensor, parts: Sequence[Tensor]) -> Callable[[], object]:
        """Return a function that does `compute`, for vectors that stay where they are."""
        mean, terms, is_rounded = self.mean, [own, *parts], self._compression not in (None, own.dtype)
        if mean and self.is_compiled(out):
            if is_rounded:
                return self._differences.prepare([out], terms)
            return mean.compiled.prepare([out], mean.select(terms))
        if is_rounded:
            return partial(self._add_differences, out, own, parts)
        return partial(mean.compute, out, terms) if mean else partial(weighted_sum, out, self.weights, terms)

    def is_compiled(self, vector: Tensor) -> bool:
        """Return whether vectors like this one take one pass over memory, and no temporaries."""
        return self.mean is not None and not self.mean.scaled and compiled_mean.can_average(vector, self._compression)

    def _add_differences(self, out: Tensor, own: Tensor, parts: Sequence[Tensor]) -> None:
        """Write `own + sum_j W[i, j] (part_j - Q(own))`, with Q the rounding that the parts went through.

        Were the parts averaged as they are, every round would draw replicas that agree towards rounded values.
        """
        dtype = accumulation_dtype(own.dtype)
        total = self._correction(own, parts, dtype)
        if dtype == own.dtype:
            torch.add(own, total, out=out)
        else:
            out.copy_(own.to(dtype) + total)

    def compute_correction(self, out: Tensor, own: Tensor, parts: Sequence[Tensor]) -> None:
        """Write what `compute` adds to the rank's own values, of which it is enough to know the rounded ones."""
        if self.is_compiled(out):
            self._differences.compute([out], [own, *parts])
        else:
            out.copy_(self._correction(own, parts, out.dtype))

    def _correction(self, own: Tensor, parts: Sequence[Tensor], dtype: torch.dtype) -> Tensor:
        weights = self.weights[1:]
        sent = self._compression or own.dtype
        own_rounded = round_to(own, sent).to(dtype)
        total = own_rounded.nan_to_num(0.0, 0.0, 0.0).mul_(self.weights[0] + sum(weights) - 1)
        for weight, part in zip(weights, parts, strict=True):
            total.add_(subtract(round_to(part, sent).to(dtype), own_rounded), alpha=weight)
        return total


class WeightedMean:
    """`t <- t + w_j/(w_0 + … + w_j) (t_j - t)`, times the sum of all weights where that is not 1.

    This takes one pass less over memory than a sum, and equal terms stay as they are. Terms without weight are not
    read.

    Args:
        weights: none below zero.
    """

    def __init__(self, weights: Sequence[float]) -> None:
        partial_sums = list(accumulate(weights))
        self._kept = [index for index, weight in enumerate(weights) if weight]
        self.fractions = [weights[index] / partial_sums[index] for index in self._kept]
        self._total = partial_sums[-1]
        self.scaled = abs(self._total - 1) > 1e-12 * len(weights)
        self.compiled = compiled_mean.CompiledMeans(self.fractions)

    def compute(self, out: Tensor, terms: Sequence[Tensor]) -> None:
        """Write the mean of the terms; `out` may be the first of them."""
        terms = self.select(terms)
        if not terms:
            out.zero_()
        # A factor after the compiled function would round 16 bits a second time.
        elif compiled_mean.can_average(out) and (out.itemsize > 2 or not self.scaled):
            self.compiled.compute([out], terms)
            if self.scaled:
                out.mul_(self._total)
        else:
            self._compute_by_torch(out, terms)

    def select[T](self, terms: Sequence[T]) -> Sequence[T]:
        """Return the terms that have a weight."""
        return terms if len(self._kept) == len(terms) else [terms[index] for index in self._kept]

    def _compute_by_torch(self, out: Tensor, terms: Sequence[Tensor]) -> None:
        dtype = accumulation_dtype(out.dtype)
        total = out if dtype == out.dtype else torch.empty_like(out, dtype=dtype)
        mean = terms[0]
        for fraction, term in zip(self.fractions[1:], terms[1:], strict=True):
            mean = lerp(mean.to(dtype), term.to(dtype), fraction, out=total)
        if self.scaled:
            mean = torch.mul(mean.to(dtype), self._total, out=total)
        if mean is not out:
            out.copy_(mean)


def weighted_sum(out: Tensor, weights: Sequence[float], terms: Sequence[Tensor]) -> None:
    """Write `sum_j w_j t_j`, for weights of any sign, whose partial sums may be zero."""
    dtype = accumulation_dtype(out.dtype)
    total = out if dtype == out.dtype else torch.empty_like(out, dtype=dtype)
    torch.mul(terms[0].to(dtype), weights[0], out=total)
    for weight, term in zip(weights[1:], terms[1:], strict=True):
        total.add_(term.to(dtype), alpha=weight)
    if total is not out:
        out.copy_(total)


CACHE_BYTES = 4 << 20
"""Without compiled functions, a piece of all vectors together fits into a cache of this size."""
MIN_PIECE_BYTES = 128 << 10
"""In smaller pieces, calls of PyTorch cost more than memory."""
MAX_WEIGHTS = 4 << 20
"""Replicas times the largest number of weights in a row, up to which W is prepared for the compiled functions."""


@lru_cache(maxsize=32)
def matrix_average(topology: Topology, compression: torch.dtype | None) -> MatrixAverage:
    """Return the average of a topology, prepared once."""
    return MatrixAverage(topology, compression)


class MatrixAverage:
    """`x_i <- sum_j W[i, j] x_j` for all i; each is bit for bit what a rank computes that holds row i alone.

    Args:
        topology: W.
        compression: the dtype that exchanged values are rounded to, or None.

    Attributes:
        size: the number of replicas.
    """

    def __init__(self, topology: Topology, compression: torch.dtype | None) -> None:
        self.size, self._compression, self._topology = topology.n, compression, topology
        self._compiled: dict[torch.dtype | None, CompiledMeans | None] = {}

    def compiled(self, compression: torch.dtype | None = None) -> CompiledMeans | None:
        """Return W for the compiled functions; None for negative or too many weights, or rows that do not sum to 1."""
        if compression not in self._compiled:
            self._compiled[compression] = compiled_means(self._topology, compression)
        return self._compiled[compression]

    def prepare(self, vectors: Sequence[Tensor]) -> Callable[[], object]:
        """Return a function that computes `X <- W X` in place, for contiguous real vectors of one length."""
        dtype = sent_dtype(vectors[0].dtype, self._compression)
        graph, compression = self._topology, None if dtype == vectors[0].dtype else dtype
        if graph.lattice:
            windows = WindowMeans(graph.lattice, 0, self.size)
            return windows.prepare(vectors, [vectors[rank] for rank in windows.sources.tolist()], dtype)
        if compiled_mean.can_average(vectors[0], dtype):
            if isinstance(graph, Shuffled) and (even := even_rows(graph.base, compression)):
                # The numbers of the rows stay in each round, and only their terms change.
                (means, rows), ranks = even, graph.permutation.tolist()
                rows = [[rank, *sorted([ranks[j] for j in sources])] for rank, sources in zip(ranks, rows, strict=True)]
                terms = [vectors[rank] for row in rows for rank in row]
                return means.prepare_terms([vectors[rank] for rank in ranks], terms, in_place=True)
            if compiled := self.compiled(compression):
                return compiled.prepare(vectors, vectors)
        return lambda: self._compute_by_torch(vectors, dtype)

    def _compute_by_torch(self, vectors: Sequence[Tensor], dtype: torch.dtype) -> None:
        length = max(MIN_PIECE_BYTES, CACHE_BYTES // (self.size + 1)) // vectors[0].element_size()
        rows = [self._topology.row(rank) for rank in range(self.size)]
        averages = [(WeightedAverage(row, dtype), row.sources.tolist()) for row in rows]
        for start in range(0, len(vectors[0]), length):
            pieces = [vector[start : start + length] for vector in vectors]
            sent = [piece.clone() if dtype == piece.dtype else round_to(piece, dtype) for piece in pieces]
            for rank, (average, sources) in enumerate(averages):
                average.compute(pieces[rank], pieces[rank], [sent[j] for j in sources])


@lru_cache(maxsize=4)
def even_rows(topology: Topology, compression: torch.dtype | None) -> tuple[CompiledMeans, list[list[int]]] | None:
    """Return W and the sources of each row, if their order does not matter: all have one weight, and none has 0."""
    rows, means = [topology.row(rank) for rank in range(topology.n)], compiled_means(topology, compression)
    is_even = all(row.self_weight and all(row.source_weights) and len(set(row.source_weights)) < 2 for row in rows)
    return (means, [row.sources.tolist() for row in rows]) if means and is_even else None


def compiled_means(topology: Topology, compression: torch.dtype | None) -> CompiledMeans | None:
    """Return every row of W as a rank computes it: its own term first, then the others in order."""
    n, (rows, columns, weights) = topology.n, topology.coordinates()
    kept = weights != 0
    rows, columns, weights = rows[kept], columns[kept], weights[kept]
    if compression is not None:
        # Differences are added to the own term, also where that has no weight.
        without = np.setdiff1d(np.arange(n), rows[rows == columns], assume_unique=True)
        rows, columns, weights = np.r_[rows, without], np.r_[columns, without], np.r_[weights, 0.0 * without]
    # Ranks fold their own term first, then the others in order; another order would round differently.
    order = np.lexsort((columns, columns != rows, rows))
    rows, columns, weights = rows[order], columns[order], weights[order]
    counts = np.bincount(rows, minlength=n)
    if not len(weights) or counts.min() == 0 or n * counts.max() > MAX_WEIGHTS or weights.min() < 0:
        return None
    starts = np.concatenate([[0], np.cumsum(counts)])
    place = np.arange(len(rows)) - starts[rows]
    partial_sums = np.zeros((n, counts.max()))
    partial_sums[rows, place] = weights
    partial_sums = np.cumsum(partial_sums, axis=1)
    if (np.abs(partial_sums[:, -1] - 1) > 1e-12 * (counts + 1)).any():
        return None
    numbers = weights / partial_sums[rows, place] if compression is None else weights
    return CompiledMeans(numbers, starts, columns, compression)
