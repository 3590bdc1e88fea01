"""Cayley graphs: every rank has the same neighborhood, so that one row determines W and its eigenvalues."""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Iterable, Mapping

import numpy as np
import scipy

from hvd_gossip.graphs.topologies.base import Row, Topology, check_replicas, matrix_from_rows
from hvd_gossip.graphs.topologies.cliques import Cliques
from hvd_gossip.graphs.topologies.lattices import Lattice, lattice_of_row

__all__ = ["Cayley", "Circulant", "Shift"]

Shift = tuple[int, ...]
"""The difference of two ranks, one coordinate for each dimension of the group."""
MIN_FFT_DEGREE = 64
"""From this degree on, a Fourier transform is faster than a sparse matrix product."""
MAX_DENSE_REPLICAS = 128
"""Up to so many replicas a dense matrix product is as fast as a sparse one, and needs no import of scipy.sparse."""


class Cayley(Topology):
    r"""A Cayley graph of the group `Z_a x Z_b x …`: for each shift s, rank i receives from i + s with weight w(s).

    Ranks are numbered in row-major order. W is doubly stochastic and normal for any weights, and its eigenvalues are
    the Fourier transform of w.

    Args:
        name: the name or spec string of the graph.
        shape: the lengths a, b, …, whose product is the number of replicas.
        weights: maps each shift s to w(s). A shift has one coordinate per dimension, taken modulo the shape. The
            weights of coinciding shifts are added, and the self-weight is chosen so that each row sums to 1.

    Raises:
        ValueError: a weight is negative or not finite, or they sum to more than 1.

    Example:
        >>> Cayley("torus", (2, 3), {(1, 0): 0.25, (0, 1): 0.25, (0, -1): 0.25}).row(0).sources.tolist()
        [1, 2, 3]

    Source: Ying et al., Exponential Graph is Provably Efficient for Decentralized Deep Training (2021),
    arXiv:2110.13363 (spectra of circulant graphs).
    """

    def __init__(self, name: str, shape: Iterable[int], weights: Mapping[Shift, float]) -> None:
        self.shape = tuple(check_replicas(name, length) for length in shape)
        super().__init__(name, math.prod(self.shape))
        self._set_weights(weights)

    def _set_weights(self, weights: Mapping[Shift, float]) -> None:
        values = np.array([float(weight) for weight in weights.values()])
        if not np.all(np.isfinite(values)) or np.any(values < 0) or values.sum() > 1 + 1e-12:
            raise ValueError(f"graph {self.name!r}: weights must be finite, not negative, and sum to at most 1")
        shifts = np.array(list(weights), dtype=np.int64).reshape(len(weights), len(self.shape))
        offsets = np.ravel_multi_index(tuple((shifts % self.shape).T), self.shape)
        distinct, index = np.unique(offsets, return_inverse=True)
        totals = np.bincount(index, weights=values).astype(np.float64)
        is_edge = (distinct != 0) & (totals > 0)
        self._offsets, self._weights = distinct[is_edge], totals[is_edge]
        self._shifts = np.stack(np.unravel_index(self._offsets, self.shape), axis=1)
        self.self_weight = max(0.0, 1.0 - math.fsum(self._weights))

    def _neighbors(self, ranks: np.ndarray, sign: int) -> np.ndarray:
        coordinates = np.stack(np.unravel_index(ranks, self.shape), axis=-1)
        shifted = (coordinates[..., None, :] + sign * self._shifts) % self.shape
        return np.ravel_multi_index(tuple(shifted.T), self.shape).T

    def row(self, rank: int) -> Row:
        self.check_rank(rank)
        sources = self._neighbors(np.asarray(rank), 1)
        order = np.argsort(sources)
        destinations = np.sort(self._neighbors(np.asarray(rank), -1))
        return Row(self.self_weight, sources[order], self._weights[order], destinations)

    @property
    def edge_key(self) -> Hashable:
        return ("cayley", self.shape, self._offsets.tobytes())

    def matrix(self) -> scipy.sparse.csr_array:
        sources = self._neighbors(np.arange(self.n), 1)
        return matrix_from_rows(sources, np.tile(self._weights, (self.n, 1)), np.full(self.n, self.self_weight))

    def max_nnz(self) -> int:
        return self.n * (len(self._offsets) + 1)

    def in_degrees(self, ranks: np.ndarray) -> np.ndarray:
        return np.full(len(ranks), len(self._offsets))

    @property
    def degree(self) -> int:
        return len(self._offsets)

    def degrees(self) -> tuple[np.ndarray, np.ndarray]:
        degree = np.full(self.n, len(self._offsets))
        return degree, degree

    def _find_cliques(self) -> Cliques | None:
        size = len(self._offsets) + 1
        if size < 3 or self.n % size:
            return None
        if size == self.n:
            return Cliques(np.zeros(self.n, np.int64))
        # The shifts must form a subgroup, whose cosets are then the cliques.
        subgroup = np.append(0, self._offsets)
        if not all(np.isin(self._neighbors(offset, 1), subgroup).all() for offset in self._offsets):
            return None
        labels = np.full(self.n, -1)
        for rank in range(self.n):
            if labels[rank] < 0:
                labels[rank] = rank
                labels[self._neighbors(np.asarray(rank), 1)] = rank
        return Cliques(labels)

    def _find_lattice(self) -> Lattice | None:
        is_ring = max(self.shape) == self.n or self.degree == self.n - 1
        return lattice_of_row(self.n, self._offsets, self._weights) if is_ring else None

    @property
    def symmetric(self) -> bool:
        kernel = self._kernel()
        negated = np.roll(np.flip(kernel), 1, axis=tuple(range(kernel.ndim)))
        return bool(np.abs(kernel - negated).max() <= 1e-12)

    @property
    def doubly_stochastic(self) -> bool:
        return True

    def _kernel(self) -> np.ndarray:
        """Return row 0 of W in the shape of the group."""
        kernel = np.zeros(self.n)
        kernel[0] = self.self_weight
        kernel[self._offsets] = self._weights
        return kernel.reshape(self.shape)

    def eigenvalues(self) -> np.ndarray:
        """Return all n eigenvalues of W as a complex array with the shape of the group. The first entry is 1."""
        return np.conj(np.fft.fftn(self._kernel()))

    def mixing_function(self) -> Callable[[np.ndarray], np.ndarray]:
        if self.n <= MAX_DENSE_REPLICAS:
            ranks, matrix = np.arange(self.n), np.diag(np.full(self.n, self.self_weight))
            matrix[ranks[:, None], self._neighbors(ranks, 1)] = self._weights
            return matrix.__matmul__
        if len(self._offsets) < MIN_FFT_DEGREE:
            return super().mixing_function()
        spectrum = self.eigenvalues()[..., None]
        axes = tuple(range(len(self.shape)))

        def mix(x: np.ndarray) -> np.ndarray:
            transformed = np.fft.fftn(x.reshape(*self.shape, -1), axes=axes) * spectrum
            return np.fft.ifftn(transformed, axes=axes).real.reshape(x.shape)

        return mix

    def with_weights(self, name: str, weight: float | None = None, scale: float = 1.0) -> Cayley:
        """Return a graph with the same edges and different weights.

        Args:
            name: the name or spec string of the new graph.
            weight: the weight of every edge (default: the current weights).
            scale: a factor by which all weights are multiplied.
        """
        weights = self._weights if weight is None else np.full(len(self._weights), weight)
        pairs = zip(self._shifts.tolist(), weights.tolist(), strict=True)
        return Cayley(name, self.shape, {tuple(shift): scale * value for shift, value in pairs})


class Circulant(Cayley):
    """A graph in which rank i receives from i + s (mod n) for each shift s, with uniform weights 1/(degree + 1).

    Args:
        name: the name or spec string of the graph.
        n: the number of replicas.
        shifts: the sources of rank 0, taken modulo n. Zeros and duplicates are ignored.

    Example:
        >>> Circulant("ring", 4, (-1, 1)).row(0).sources.tolist()
        [1, 3]
    """

    def __init__(self, name: str, n: int, shifts: Iterable[int]) -> None:
        distinct = sorted({shift % check_replicas(name, n) for shift in shifts} - {0})
        super().__init__(name, (n,), {(shift,): 1.0 / (len(distinct) + 1) for shift in distinct})
        # Exactly the weight of the sources, so that the average of equal replicas equals them to the last bit.
        self.self_weight = 1.0 / (len(distinct) + 1)
