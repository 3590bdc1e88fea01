"""W applied to vectors: one row to those of a rank and its neighbors, or all rows to those of all replicas."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from itertools import accumulate
from typing import TypeVar

import numpy as np
import scipy.sparse as sp
import torch
from torch import Tensor

from hvd_gossip.graphs import Row, Topology
from hvd_gossip.mixing.dtypes import accumulation_dtype, round_to, sent_dtype
from hvd_gossip.mixing.kernels import compiled_mean
from hvd_gossip.mixing.kernels.compiled_mean import CompiledMeans

__all__ = ["MatrixAverage", "WeightedAverage", "WeightedMean", "matrix_average"]

T = TypeVar("T")


class WeightedAverage:
    """`out <- W[i, i] own + sum_j W[i, j] part_j`, for many chunks of one row; sums in float32 or better.

    Args:
        row: the weights.
        compression: the dtype that parts were rounded to, or None where they were not.
    """

    def __init__(self, row: Row, compression: torch.dtype | None = None) -> None:
        self._row, self._compression = row, compression
        self.weights = [row.self_weight, *row.source_weights.tolist()]
        self.mean = WeightedMean(self.weights) if min(self.weights) >= 0 else None

    def compute(self, out: Tensor, own: Tensor, parts: Sequence[Tensor]) -> None:
        """Write the average of one chunk; `out` may be `own`."""
        if self._compression not in (None, own.dtype):
            self._add_differences(out, own, parts)
        elif self.mean:
            self.mean.compute(out, [own, *parts])
        else:
            weighted_sum(out, self.weights, [own, *parts])

    def _add_differences(self, out: Tensor, own: Tensor, parts: Sequence[Tensor]) -> None:
        """Write `own + sum_j W[i, j] (part_j - Q(own))`, with Q the rounding that the parts went through.

        Were the parts averaged as they are, every round would draw replicas that agree towards rounded values.
        """
        weights, dtype = self.weights[1:], accumulation_dtype(own.dtype)
        sent = parts[0].dtype if parts else own.dtype
        rounded = round_to(own, sent).to(dtype)
        total = torch.mul(rounded, self._row.self_weight + sum(weights) - 1)
        for weight, part in zip(weights, parts, strict=True):
            total.add_(part.to(dtype) - rounded, alpha=weight)
        torch.add(own, total, out=out) if dtype == own.dtype else out.copy_(own.to(dtype) + total)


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
        elif compiled_mean.can_average(out):
            self.compiled.compute([out], terms)
            if self.scaled:
                out.mul_(self._total)
        else:
            self._compute_by_torch(out, terms)

    def select(self, terms: Sequence[T]) -> Sequence[T]:
        """Return the terms that have a weight."""
        return terms if len(self._kept) == len(terms) else [terms[index] for index in self._kept]

    def _compute_by_torch(self, out: Tensor, terms: Sequence[Tensor]) -> None:
        dtype = accumulation_dtype(out.dtype)
        total = out if dtype == out.dtype else torch.empty_like(out, dtype=dtype)
        mean = terms[0]
        for fraction, term in zip(self.fractions[1:], terms[1:], strict=True):
            mean = torch.lerp(mean.to(dtype), term.to(dtype), fraction, out=total)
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
        means: W for the compiled functions, or None where it has negative weights, rows that do not sum to 1, or too
            many weights.
    """

    def __init__(self, topology: Topology, compression: torch.dtype | None) -> None:
        self.size, self._compression, self._topology = topology.n, compression, topology
        matrix = topology.matrix()
        self.means = compiled_means(matrix)

    def prepare(self, vectors: Sequence[Tensor]) -> Callable[[], object]:
        """Return a function that computes `X <- W X` in place, for contiguous real vectors of one length."""
        dtype = sent_dtype(vectors[0].dtype, self._compression)
        if self.means and dtype == vectors[0].dtype and compiled_mean.can_average(vectors[0]):
            return self.means.prepare_in_place(vectors)
        return lambda: self._compute_by_torch(vectors, dtype)

    def _compute_by_torch(self, vectors: Sequence[Tensor], dtype: torch.dtype) -> None:
        length = max(MIN_PIECE_BYTES, CACHE_BYTES // (self.size + 1)) // vectors[0].element_size()
        rows = [self._topology.row(rank) for rank in range(self.size)]
        averages = [(WeightedAverage(row, dtype), row.sources.tolist()) for row in rows]
        for start in range(0, len(vectors[0]), length):
            pieces = [vector[start : start + length] for vector in vectors]
            rounded = [piece.clone() if dtype == piece.dtype else round_to(piece, dtype) for piece in pieces]
            for rank, (average, sources) in enumerate(averages):
                average.compute(pieces[rank], pieces[rank], [rounded[j] for j in sources])


def compiled_means(matrix: sp.csr_array) -> CompiledMeans | None:
    """Return every row of W as a running mean: its own term first, then the others in order, without zero weights."""
    entries, n = matrix.tocoo(), matrix.shape[0]
    kept = entries.data != 0
    rows, columns, weights = entries.row[kept], entries.col[kept], entries.data[kept]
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
    return CompiledMeans(weights / partial_sums[rows, place], starts, columns)
