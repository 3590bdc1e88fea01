"""W given by a sparse matrix, or by what gives it: a function from ranks to their rows, or edges."""

from __future__ import annotations

import hashlib
from abc import abstractmethod
from collections.abc import Callable, Hashable

import numpy as np
import scipy

from hvd_gossip.graphs.topologies.base import (
    Row,
    Topology,
    edges_of,
    matrix_from_edges,
    matrix_from_rows,
    self_weight_of,
)
from hvd_gossip.graphs.topologies.cliques import Cliques, cliques_of_edges
from hvd_gossip.graphs.topologies.lattices import MIN_DEGREE, Lattice
from hvd_gossip.graphs.topologies.rounding import undo_rounding

__all__ = [
    "EdgeList",
    "LocalTopology",
    "MatrixTopology",
    "MetropolisTopology",
    "NeighborFunction",
    "metropolis_weights",
]

NeighborFunction = Callable[[np.ndarray], tuple[np.ndarray, np.ndarray]]
"""From ranks, int64 of shape [m], to their sources and weights, both of shape [m, d]."""


class MatrixTopology(Topology):
    """A graph given by its mixing matrix W.

    Args:
        name: a name for the graph.
        matrix: W, in any form that SciPy can convert to a CSR array of shape [n, n]. Weights must be finite and
            nonnegative, and each row must sum to 1. Rounding errors, as in 0.333 or float32 values, are corrected.
        key: the edge key of another topology that has the same edges (default: a digest of the edges).

    Raises:
        ValueError: the matrix is not square, has a negative or non-finite weight, or a row that does not sum to 1.

    Example:
        >>> MatrixTopology("pair", [[0.5, 0.5], [0.5, 0.5]]).row(0).sources.tolist()
        [1]
    """

    def __init__(
        self, name: str, matrix: scipy.sparse.sparray | np.ndarray | list[list[float]], key: Hashable | None = None
    ) -> None:
        weights = scipy.sparse.csr_array(matrix)
        if weights.dtype.kind not in "biuf":
            raise ValueError(f"graph {name!r}: weights must be real numbers, but got type {weights.dtype}.")
        self._matrix = scipy.sparse.csr_array(weights, dtype=np.float64, copy=True)
        super().__init__(name, self._matrix.shape[0])
        self._check()
        self._correct_sums()
        self._matrix.sum_duplicates()
        self._matrix.sort_indices()
        self._matrix.eliminate_zeros()
        self._columns: scipy.sparse.csc_array | None = None
        self._key = key

    def _check(self) -> None:
        if self._matrix.shape != (self.n, self.n):
            raise ValueError(f"graph {self.name!r}: the matrix must be square, but got shape {self._matrix.shape}.")
        if not np.all(np.isfinite(self._matrix.data)) or np.any(self._matrix.data < 0):
            raise ValueError(f"graph {self.name!r}: weights must be finite and not negative")

    def _correct_sums(self) -> None:
        sums = self._matrix.sum(axis=1)
        worst = int(np.argmax(np.abs(sums - 1)))
        if abs(sums[worst] - 1) <= 1e-12 * self.n:
            return
        corrected = undo_rounding(self._matrix, np.ones(self.n, dtype=bool))
        if corrected is None:
            raise ValueError(
                f"graph {self.name!r}: row {worst} sums to {float(sums[worst])!r}, expected 1. W[i, j] is the weight "
                "that replica i gives to the value from replica j."
            )
        self._matrix = corrected

    def row(self, rank: int) -> Row:
        self.check_rank(rank)
        if self._columns is None:
            self._columns = self._matrix.tocsc()
        begin, end = self._matrix.indptr[rank : rank + 2]
        sources = self._matrix.indices[begin:end].astype(np.int64)
        weights = self._matrix.data[begin:end]
        others = sources != rank
        begin, end = self._columns.indptr[rank : rank + 2]
        destinations = np.sort(self._columns.indices[begin:end].astype(np.int64))
        self_weight = float(weights[~others].sum())
        return Row(self_weight, sources[others], weights[others], destinations[destinations != rank])

    @property
    def edge_key(self) -> Hashable:
        if self._key is not None:
            return self._key
        pairs = np.stack(edges_of(self._matrix)).astype("<i8")
        digest = hashlib.blake2b(pairs.tobytes(), digest_size=16)
        return (self.n, digest.hexdigest())

    def fingerprint(self) -> bytes:
        digest = hashlib.blake2b(super().fingerprint(), digest_size=16)
        for part in (self._matrix.indptr, self._matrix.indices):
            digest.update(part.astype("<i8").tobytes())
        digest.update(self._matrix.data.astype("<f8").tobytes())
        return digest.digest()

    def max_nnz(self) -> int:
        return int(self._matrix.nnz)

    def matrix(self) -> scipy.sparse.csr_array:
        return self._matrix.copy()


class SymmetricTopology(Topology):
    """A graph whose W is symmetric by construction, hence doubly stochastic."""

    @property
    def symmetric(self) -> bool:
        return True

    @property
    def doubly_stochastic(self) -> bool:
        return True


class LocalTopology(SymmetricTopology):
    """A graph whose rows are computed by a function, so that each rank computes only its own row.

    Args:
        name: the name or spec string of the graph.
        n: the number of replicas.
        key: a key that distinguishes this edge set from all other edge sets of n replicas.
        neighbors: maps an int64 array of ranks of shape [m] to their sources and float64 weights, both of shape [m, d].
            The weights of a repeated source are added. Unused entries must hold the rank itself with weight 0. The
            self-weight is chosen so that each row sums to 1. Both ends of an edge must give it the same weight.

    Example:
        >>> neighbors = lambda ranks: ((ranks ^ 1)[:, None], np.full((len(ranks), 1), 0.5))
        >>> LocalTopology("pairs", 4, "pairs", neighbors).row(2).sources.tolist()
        [3]
    """

    def __init__(self, name: str, n: int, key: Hashable, neighbors: NeighborFunction) -> None:
        super().__init__(name, n)
        self._key, self._neighbors = key, neighbors

    def row(self, rank: int) -> Row:
        self.check_rank(rank)
        neighbors, weights, self_weights = self._rows(np.array([rank], dtype=np.int64))
        sources = np.unique(neighbors[0])
        index = sources.searchsorted(neighbors[0])
        totals = np.bincount(index, weights=weights[0], minlength=len(sources)).astype(np.float64)
        is_edge = totals > 0
        sources = sources[is_edge].astype(np.int64)
        return Row(float(self_weights[0]), sources, totals[is_edge], sources)

    def _rows(self, ranks: np.ndarray) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Return sources, their weights (0 where the source is the rank itself), and the self-weights of ranks."""
        sources, weights = self._neighbors(ranks)
        is_self = sources == ranks[:, None]
        missing = 1.0 - weights.sum(axis=1)
        # A rounding error must not count as weight: ranks that average in a group give exactly 1/size to each other.
        self_weights = np.where(is_self, weights, 0.0).sum(axis=1) + np.where(missing > 1e-12, missing, 0.0)
        return sources, np.where(is_self, 0.0, weights), self_weights

    @property
    def edge_key(self) -> Hashable:
        return (self.n, self._key)

    def max_nnz(self) -> int:
        return self.n * (self._neighbors(np.zeros(1, dtype=np.int64))[0].shape[1] + 1)

    def degrees(self) -> tuple[np.ndarray, np.ndarray]:
        sources, weights, _ = self._rows(np.arange(self.n))
        neighbors = np.sort(np.where(weights > 0, sources, -1), axis=1)
        degrees = (np.diff(neighbors, axis=1, prepend=-1) != 0).sum(axis=1)
        return degrees, degrees

    def _find_cliques(self) -> Cliques | None:
        # Rows with room for one neighbor make pairs. Random schedules have a new such graph in every round.
        return None if self.max_nnz() <= 2 * self.n else super()._find_cliques()

    def _find_lattice(self) -> Lattice | None:
        return None if self.max_nnz() <= MIN_DEGREE * self.n else super()._find_lattice()

    def matrix(self) -> scipy.sparse.csr_array:
        matrix = matrix_from_rows(*self._rows(np.arange(self.n)))
        matrix.eliminate_zeros()
        return matrix


def metropolis_weights(degrees: np.ndarray, neighbor_degrees: np.ndarray | int) -> np.ndarray:
    """Return the Metropolis weights `1/(1 + max(d_i, d_j))` of edges from the degrees of their two ends.

    Source: Xiao and Boyd, Fast linear iterations for distributed averaging (2004), doi:10.1016/j.sysconle.2004.02.022.
    """
    return 1 / (1 + np.maximum(degrees, neighbor_degrees))


class MetropolisTopology(SymmetricTopology):
    """An undirected graph that tells its edges alone; W has their Metropolis weights."""

    @abstractmethod
    def _sources(self, rank: int) -> np.ndarray:
        """Return the neighbors of one rank, int64, ascending."""

    @abstractmethod
    def _edges(self) -> tuple[np.ndarray, np.ndarray]:
        """Return the two ends of all edges, each edge once, int64 of shape [m]."""

    def in_degrees(self, ranks: np.ndarray) -> np.ndarray:
        return np.array([len(self._sources(int(rank))) for rank in ranks], dtype=np.int64)

    def row(self, rank: int) -> Row:
        self.check_rank(rank)
        sources = self._sources(rank)
        weights = metropolis_weights(self.in_degrees(sources), len(sources))
        return Row(self_weight_of(weights), sources, weights, sources)

    def matrix(self) -> scipy.sparse.csr_array:
        heads, tails = self._edges()
        rows, columns = np.concatenate([heads, tails]), np.concatenate([tails, heads])
        degrees = np.bincount(rows, minlength=self.n)
        return matrix_from_edges(self.n, rows, columns, metropolis_weights(degrees[rows], degrees[columns]))


class EdgeList(MetropolisTopology):
    r"""An undirected graph with Metropolis weights, `W[i, j] = 1/(1 + max(d_i, d_j))` for the degrees d.

    Args:
        name: the name or spec string of the graph.
        n: the number of replicas.
        heads: one end of each edge, as an int64 array of shape [m]. Self-loops and duplicates are not allowed.
        tails: the other end of each edge, as an int64 array of shape [m].

    Example:
        >>> EdgeList("path", 3, np.array([0, 1]), np.array([1, 2])).row(1).sources.tolist()
        [0, 2]
    """

    def __init__(self, name: str, n: int, heads: np.ndarray, tails: np.ndarray) -> None:
        super().__init__(name, n)
        self._heads, self._tails = np.asarray(heads, dtype=np.int64), np.asarray(tails, dtype=np.int64)
        self._degrees = np.bincount(self._heads, minlength=n) + np.bincount(self._tails, minlength=n)

    def _sources(self, rank: int) -> np.ndarray:
        tails = self._tails[self._heads == rank]
        heads = self._heads[self._tails == rank]
        return np.sort(np.concatenate([tails, heads]))

    def _edges(self) -> tuple[np.ndarray, np.ndarray]:
        return self._heads, self._tails

    @property
    def edge_key(self) -> Hashable:
        numbers = np.minimum(self._heads, self._tails) * self.n + np.maximum(self._heads, self._tails)
        return ("edges", self.n, hashlib.blake2b(np.sort(numbers).astype("<i8").tobytes(), digest_size=16).hexdigest())

    def max_nnz(self) -> int:
        return 2 * len(self._heads) + self.n

    def _find_cliques(self) -> Cliques | None:
        return cliques_of_edges(self.n, np.append(self._heads, self._tails), np.append(self._tails, self._heads))

    def in_degrees(self, ranks: np.ndarray) -> np.ndarray:
        return self._degrees[ranks]

    def degrees(self) -> tuple[np.ndarray, np.ndarray]:
        return self._degrees, self._degrees
