"""W carried over from another graph: its replicas are permuted, or each of them becomes a group of ranks."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from functools import lru_cache

import numpy as np
import scipy

from hvd_gossip.graphs.topologies.base import Row, Topology

__all__ = ["Hierarchical", "Permuted", "SliceOwners"]


class Permuted(Topology):
    r"""A graph in which replica p[i] takes the place of replica i.

    `W' = P^T W P` with `P[i, p_i] = 1`, that is `W'[p_i, p_j] = W[i, j]`.

    Args:
        name: the name or spec string of the new graph.
        base: the graph to permute.
        permutation: p, an int64 array of shape [n].

    Raises:
        ValueError: p is no permutation of 0 to n - 1.

    Example:
        >>> from hvd_gossip.graphs import ring
        >>> Permuted("permuted ring", ring(4), np.array([0, 2, 1, 3])).row(0).sources.tolist()
        [2, 3]
    """

    def __init__(self, name: str, base: Topology, permutation: np.ndarray) -> None:
        super().__init__(name, base.n)
        self.base = base
        self.permutation = np.asarray(permutation, dtype=np.int64)
        if not np.array_equal(np.sort(self.permutation), np.arange(self.n)):
            raise ValueError(f"graph {name!r}: expected a permutation of 0 to {self.n - 1}")

    def row(self, rank: int) -> Row:
        self.check_rank(rank)
        row = _base_row(self.base, int(np.flatnonzero(self.permutation == rank)[0]))
        sources = self.permutation[row.sources]
        order = np.argsort(sources)
        destinations = np.sort(self.permutation[row.destinations])
        return Row(row.self_weight, sources[order], row.source_weights[order], destinations)

    @property
    def edge_key(self) -> Hashable:
        return ("relabeled", self.base.edge_key, self.permutation.tobytes())

    def matrix(self) -> scipy.sparse.csr_array:
        edges = self.base.matrix().tocoo()
        indices = (self.permutation[edges.row], self.permutation[edges.col])
        return scipy.sparse.coo_array((edges.data, indices), shape=(self.n, self.n)).tocsr()

    def max_nnz(self) -> int:
        return self.base.max_nnz()

    @property
    def symmetric(self) -> bool:
        return self.base.symmetric

    @property
    def doubly_stochastic(self) -> bool:
        return self.base.doubly_stochastic


@lru_cache(maxsize=1024)
def _base_row(base: Topology, rank: int) -> Row:
    """Return a row of the unpermuted graph, which is the same object in all rounds of a random schedule."""
    return base.row(rank)


class Hierarchical(Topology):
    r"""A complete graph inside each group, and an outer graph between the ranks of equal position in their groups.

    `W = a (I x 11^T/g) + (1 - a) (W_outer x I)`, where x is the Kronecker product, g the size of a group and d the
    degree of the outer graph. With the default `a = g/(g + d + 1)`, neighbors inside and outside of the group have
    the same weight if the outer graph is regular with uniform weights.

    Args:
        name: the name or spec string of the graph.
        outer: the graph between the groups.
        size: g, the number of ranks in a group.
        inner_weight: a, from 0 to 1 (default: as above).
    """

    def __init__(self, name: str, outer: Topology, size: int, inner_weight: float | None = None) -> None:
        super().__init__(name, outer.n * size)
        self.outer, self.size = outer, size
        self.inner_weight = size / (size + outer.degree + 1) if inner_weight is None else inner_weight

    @property
    def _inner_degree(self) -> int:
        return self.size - 1 if self.inner_weight else 0

    def row(self, rank: int) -> Row:
        self.check_rank(rank)
        group, position = divmod(rank, self.size)
        outer = self.outer.row(group)
        members = np.arange(group * self.size, (group + 1) * self.size)
        inner = np.delete(members, position) if self.inner_weight else members[:0]
        member_weight, outer_share = self.inner_weight / self.size, 1 - self.inner_weight
        sources = np.concatenate([inner, outer.sources * self.size + position])
        weights = np.concatenate([np.full(len(inner), member_weight), outer_share * outer.source_weights])
        destinations = np.concatenate([inner, outer.destinations * self.size + position])
        order = np.argsort(sources)
        self_weight = member_weight + outer_share * outer.self_weight
        return Row(self_weight, sources[order], weights[order], np.sort(destinations))

    @property
    def edge_key(self) -> Hashable:
        return ("hierarchical", self.outer.edge_key, self.size, self.inner_weight > 0)

    def matrix(self) -> scipy.sparse.csr_array:
        matrix = (1 - self.inner_weight) * scipy.sparse.kron(
            self.outer.matrix(), scipy.sparse.eye_array(self.size), format="csr"
        )
        if self.inner_weight:
            members = np.full((self.size, self.size), self.inner_weight / self.size)
            matrix = matrix + scipy.sparse.kron(scipy.sparse.eye_array(self.outer.n), members, format="csr")
        matrix.eliminate_zeros()
        return matrix

    def max_nnz(self) -> int:
        return (self.outer.max_nnz() + (self.n if self.inner_weight else 0)) * self.size

    def in_degrees(self, ranks: np.ndarray) -> np.ndarray:
        return self.outer.in_degrees(ranks // self.size) + self._inner_degree

    def degrees(self) -> tuple[np.ndarray, np.ndarray]:
        in_degrees, out_degrees = self.outer.degrees()
        return (
            np.repeat(in_degrees + self._inner_degree, self.size),
            np.repeat(out_degrees + self._inner_degree, self.size),
        )

    @property
    def symmetric(self) -> bool:
        return self.outer.symmetric

    @property
    def doubly_stochastic(self) -> bool:
        return self.outer.doubly_stochastic


class SliceOwners(Topology):
    r"""Ranks that own the same slice in different groups, connected as the groups are: `W x I` for groups of one size.

    The first rank of each group owns the first slice, and so on. There are as many slices as the smallest group has
    ranks; further ranks of larger groups own none, and have no neighbors.

    Args:
        groups: the graph of groups.
        sizes: the number of ranks of each group; ranks of a group follow each other.

    Example:
        >>> from hvd_gossip.graphs import ring
        >>> owners = SliceOwners(ring(3), [2, 3, 2])
        >>> owners.row(3).sources.tolist(), owners.row(4).sources.tolist()
        ([1, 6], [])
    """

    def __init__(self, groups: Topology, sizes: Sequence[int]) -> None:
        super().__init__(groups.name, sum(sizes))
        self._groups, self._slices = groups, min(sizes)
        self._firsts = np.cumsum([0, *sizes[:-1]])

    def row(self, rank: int) -> Row:
        self.check_rank(rank)
        group = int(np.searchsorted(self._firsts, rank, side="right")) - 1
        row, position = self._groups.row(group), rank - self._firsts[group]
        if position >= self._slices:
            return Row(1.0, row.sources[:0], row.source_weights[:0], row.destinations[:0])
        sources, destinations = (self._firsts[groups] + position for groups in (row.sources, row.destinations))
        return row._replace(sources=sources, destinations=destinations)

    @property
    def edge_key(self) -> Hashable:
        return ("slice owners", self._groups.edge_key, self._firsts.tobytes(), self._slices)
