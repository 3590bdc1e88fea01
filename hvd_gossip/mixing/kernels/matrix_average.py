"""All rows of W applied to the vectors of all replicas: `X <- W X`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache

import numpy as np
import scipy.sparse as sp
import torch
from torch import Tensor

from hvd_gossip.graphs import Topology
from hvd_gossip.mixing.dtypes import round_to, sent_dtype
from hvd_gossip.mixing.kernels import compiled_mean
from hvd_gossip.mixing.kernels.compiled_mean import CompiledMeans
from hvd_gossip.mixing.kernels.weighted_average import WeightedAverage

__all__ = ["MatrixAverage", "matrix_average"]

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
