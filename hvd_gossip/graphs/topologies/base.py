"""The mixing matrix W of a communication graph, read row by row.

W is row-stochastic: `W[i, j]` is the weight that rank i gives to what it receives from rank j, and an edge
j -> i of the networkx graph carries this weight.

W is given by a sparse matrix or by a function that gives it (`matrix`), has a closed form (`cayley`), or follows from
the W of another graph (`derived`).
"""

from __future__ import annotations

import hashlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable
from functools import cached_property
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import scipy

from hvd_gossip.graphs.topologies.cliques import Cliques, cliques_of_edges
from hvd_gossip.graphs.topologies.lattices import Lattice, lattice_of_row

if TYPE_CHECKING:
    import networkx as nx

__all__ = [
    "MAX_WEIGHTS",
    "Row",
    "Topology",
    "check_replicas",
    "check_topology",
    "edges_of",
    "matrix_from_edges",
    "matrix_from_rows",
    "matrix_product",
    "self_weight_of",
    "stable_repr",
]

MAX_REPLICAS = 2**31 - 1
"""MPI numbers ranks with 32-bit integers."""
MAX_WEIGHTS = 20_000_000
"""Functions that need the whole matrix W refuse one with more weights."""


class Row(NamedTuple):
    """One row of W, which is all that a rank needs to know about the graph.

    Attributes:
        self_weight: the weight that the rank gives to its own value.
        sources: the ranks that it receives from, as a sorted int64 array.
        source_weights: the weights of the received values, as a float64 array in the order of `sources`.
        destinations: the ranks that it sends to, as a sorted int64 array.
    """

    self_weight: float
    sources: np.ndarray
    source_weights: np.ndarray
    destinations: np.ndarray


def check_replicas(name: str, n: int) -> int:
    """Return the number of replicas of the graph `name` as an int.

    Raises:
        ValueError: n is no integer from 1 to 2^31 - 1.
    """
    if isinstance(n, bool) or not isinstance(n, int | np.integer) or n < 1:
        raise ValueError(f"graph {name!r}: got n = {n!r}, expected an integer number of replicas of at least 1")
    if n > MAX_REPLICAS:
        raise ValueError(
            f"graph {name!r}: n must be at most {MAX_REPLICAS}, the size of the largest MPI job, but got {n}."
        )
    return int(n)


def stable_repr(value: object) -> str:
    """Return a description of a value for error messages, without memory addresses, which differ between ranks."""
    text = repr(value)
    return f"a {type(value).__name__} {getattr(value, '__name__', '')}".rstrip() if " at 0x" in text else text


def check_topology(value: object) -> None:
    """Check that a value is the graph of one round.

    Raises:
        ValueError: the value is no `Topology`.
    """
    if not isinstance(value, Topology):
        raise ValueError(
            f"expected a Topology, but got {stable_repr(value)}. For a schedule, pass one round: schedule(round)."
        )


class Topology(ABC):
    r"""The mixing matrix W of n replicas, `x_i <- W[i, i] x_i + sum_j W[i, j] x_j`.

    Each rank computes only its own row. Subclasses must implement `row` and `edge_key`, and may override other methods
    that can be computed faster than row by row.

    Attributes:
        name: the name or spec string of the graph.
        n: the number of replicas, at least 1.

    Source: Lian et al., Can Decentralized Algorithms Outperform Centralized Algorithms? A Case Study for Decentralized
    Parallel Stochastic Gradient Descent (2017), arXiv:1705.09056.
    """

    def __init__(self, name: str, n: int) -> None:
        self.name = name
        self.n = check_replicas(name, n)

    @abstractmethod
    def row(self, rank: int) -> Row:
        """Return the row of W that belongs to a rank.

        Raises:
            ValueError: the rank is not between 0 and n - 1.
        """

    @property
    @abstractmethod
    def edge_key(self) -> Hashable:
        """A key that identifies the edge set. It is the same on all ranks and does not depend on the weights."""

    def matrix(self) -> scipy.sparse.csr_array:
        """Return W as a float64 CSR array of shape [n, n]."""
        rows = [self.row(rank) for rank in range(self.n)]
        columns = np.concatenate([np.append(row.sources, rank) for rank, row in enumerate(rows)])
        weights = np.concatenate([np.append(row.source_weights, row.self_weight) for row in rows])
        starts = np.cumsum([0] + [len(row.sources) + 1 for row in rows])
        matrix = scipy.sparse.csr_array((weights, columns, starts), shape=(self.n, self.n))
        matrix.sort_indices()
        return matrix

    def coordinates(self) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Return the row index, column index and value of each weight stored in `matrix`."""
        entries = self.matrix().tocoo()
        return entries.row, entries.col, entries.data

    def max_nnz(self) -> int:
        """Return an upper bound on the number of nonzero weights of W, without building W."""
        rows = (self.row(rank) for rank in range(self.n))
        return sum(len(row.sources) + 1 for row in rows)

    def full_matrix(self) -> scipy.sparse.csr_array:
        """Return `matrix()` after checking that W is not too large.

        Raises:
            ValueError: W may have more than 20,000,000 weights.
        """
        if (size := self.max_nnz()) > MAX_WEIGHTS:
            raise ValueError(
                f"graph {self.name!r}: the matrix W of {self.n:,} replicas has {size:,} weights, but the limit is "
                f"{MAX_WEIGHTS:,}. Use row(rank), which does not build the matrix."
            )
        return self.matrix()

    def mixing_function(self) -> Callable[[np.ndarray], np.ndarray]:
        """Return the function x -> W x for float64 arrays of shape [n, m].

        Raises:
            ValueError: W may have more than 20,000,000 weights.
        """
        return self.full_matrix().__matmul__

    def fingerprint(self) -> bytes:
        """Return a digest of the edges and weights that is the same on all ranks and machines.

        If the name determines the weights, the digest uses the name in their place.
        """
        return hashlib.blake2b(repr((self.name, self.n, self.edge_key)).encode(), digest_size=16).digest()

    @cached_property
    def short_fingerprint(self) -> int:
        """A 63-bit value that distinguishes this graph from other graphs in the same job."""
        return int.from_bytes(self.fingerprint()[:8], "little") >> 1

    def in_degrees(self, ranks: np.ndarray) -> np.ndarray:
        """Return the in-degree of each given rank, as an int64 array of shape [m] like `ranks`."""
        return np.array([len(self.row(int(rank)).sources) for rank in ranks], dtype=np.int64)

    def degrees(self) -> tuple[np.ndarray, np.ndarray]:
        """Return the in-degrees and out-degrees of all ranks, as two int64 arrays of shape [n]."""
        rows, columns = edges_of(self.full_matrix())
        return np.bincount(rows, minlength=self.n), np.bincount(columns, minlength=self.n)

    @property
    def degree(self) -> int:
        """The largest in-degree or out-degree of a replica."""
        return max(int(degrees.max()) for degrees in self.degrees())

    @cached_property
    def cliques(self) -> Cliques | None:
        """The connected components if they are all cliques and at least one has more than two members, else None."""
        return self._find_cliques()

    def _find_cliques(self) -> Cliques | None:
        # Two rows rule out most graphs, so that the others need not be computed.
        first = self.row(0)
        if not np.array_equal(first.sources, first.destinations):
            return None
        if len(first.sources) and not np.array_equal(self.row(int(first.sources[0])).sources[1:], first.sources[1:]):
            return None
        return cliques_of_edges(self.n, *edges_of(self.matrix()))

    @cached_property
    def lattice(self) -> Lattice | None:
        """The dense ring lattice that W is, or None.

        In such a lattice, every replica gives equal weights to the same run of at least four replicas around it.

        :meta private:
        """
        return self._find_lattice()

    def _find_lattice(self) -> Lattice | None:
        # One row rules out most graphs, so that the others need not be computed.
        first = self.row(0)
        lattice = lattice_of_row(self.n, first.sources, first.source_weights)
        if lattice is None:
            return None
        rows, columns, weights = self.coordinates()
        is_edge = rows != columns
        offsets = (columns.astype(np.int64) - rows + lattice.before) % self.n
        has_edges = is_edge.sum() == self.n * lattice.k and offsets.max() <= lattice.k
        expected = np.where(is_edge, first.source_weights[0], 1 - lattice.k * first.source_weights[0])
        has_weights = len(weights) == self.n * (lattice.k + 1) and np.allclose(weights, expected, rtol=1e-11, atol=0)
        return lattice if has_edges and has_weights else None

    @property
    def symmetric(self) -> bool:
        """Whether W equals its transpose, up to rounding."""
        matrix = self.full_matrix()
        return bool(abs(matrix - matrix.T).max() <= 1e-12)

    @property
    def doubly_stochastic(self) -> bool:
        """Whether the columns of W also sum to 1, up to rounding. If so, mixing preserves the mean of the replicas."""
        return bool(np.abs(self.full_matrix().sum(axis=0) - 1).max() <= 1e-12 * self.n)

    def to_networkx(self) -> nx.DiGraph:
        """Return a directed networkx graph without self-loops, in which edge j -> i has the `weight` W[i, j]."""
        import networkx as nx

        graph = nx.DiGraph(name=self.name)
        graph.add_nodes_from(range(self.n))
        for rank in range(self.n):
            row = self.row(rank)
            graph.add_weighted_edges_from(
                (int(source), rank, float(weight))
                for source, weight in zip(row.sources, row.source_weights, strict=True)
            )
        return graph

    def check_rank(self, rank: int) -> None:
        """Check that a rank is between 0 and n - 1.

        Raises:
            ValueError: the rank does not exist.
        """
        if not 0 <= rank < self.n:
            raise ValueError(f"graph {self.name!r}: rank must be between 0 and {self.n - 1}, but got {rank}.")

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.name!r}, n={self.n})"


def edges_of(matrix: scipy.sparse.csr_array) -> tuple[np.ndarray, np.ndarray]:
    """Return the receiving and the sending end of each edge of W; self-weights are no edges."""
    rows, columns = matrix.tocoo().coords
    is_edge = rows != columns
    return rows[is_edge], columns[is_edge]


def matrix_from_rows(sources: np.ndarray, weights: np.ndarray, self_weights: np.ndarray) -> scipy.sparse.csr_array:
    """Return W from rows of one length; the weights of a source that occurs several times in a row are added.

    Args:
        sources: those of each replica, int64 of shape [n, d].
        weights: their weights, float64 of shape [n, d].
        self_weights: float64 of shape [n].
    """
    n, width = sources.shape
    columns = np.concatenate([sources, np.arange(n)[:, None]], axis=1).ravel()
    values = np.concatenate([weights, self_weights[:, None]], axis=1).ravel()
    matrix = scipy.sparse.csr_array((values, columns, np.arange(0, columns.size + 1, width + 1)), shape=(n, n))
    matrix.sum_duplicates()
    return matrix


def matrix_from_edges(n: int, rows: np.ndarray, columns: np.ndarray, weights: np.ndarray) -> scipy.sparse.csr_array:
    """Return W with the given weights of edges columns -> rows; the diagonal completes each row to a sum of 1.

    Args:
        n: the number of replicas.
        rows: the receiving end of each edge, int64 of shape [m].
        columns: the sending end of each edge, int64 of shape [m].
        weights: the weight of each edge, float64 of shape [m].
    """
    # Summed in the order of a row's sources, as `self_weight_of` does: both results are then equal to the last bit.
    order = np.lexsort((columns, rows))
    missing = 1 - np.bincount(rows[order], weights=weights[order], minlength=n)
    ranks = np.arange(n)
    data = np.concatenate([weights, np.where(np.abs(missing) < 1e-12, 0.0, missing)])
    indices = (np.concatenate([rows, ranks]), np.concatenate([columns, ranks]))
    return scipy.sparse.coo_array((data, indices), shape=(n, n)).tocsr()


def self_weight_of(source_weights: np.ndarray) -> float:
    """Return what the weights of its sources leave to a replica, or 0 where this is a rounding error."""
    total = np.bincount(np.zeros(len(source_weights), dtype=np.int64), weights=source_weights, minlength=1)[0]
    missing = 1.0 - float(total)
    return missing if missing > 1e-12 else 0.0


def matrix_product(matrices: list[scipy.sparse.csr_array]) -> np.ndarray:
    """Return `W(T-1) … W(0)` for the list of W(0), W(1), … as a dense float64 array of shape [n, n]."""
    product = np.eye(matrices[0].shape[0])
    for matrix in matrices:
        product = matrix @ product
    return product
