"""W carried over from another graph: its replicas are permuted, or each of them becomes a group of ranks."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from functools import cached_property, lru_cache

import numpy as np
import scipy

from hvd_gossip.graphs.topologies.base import Row, Topology
from hvd_gossip.graphs.topologies.cliques import Cliques, Nodes
from hvd_gossip.graphs.topologies.lattices import blocks_of

__all__ = [
    "GroupMeans",
    "Hierarchical",
    "Partition",
    "Permuted",
    "Shuffled",
    "is_sliced",
    "sliced_cliques",
]


def is_sliced(topology: Topology, is_compressed: bool) -> bool:
    """Return whether `sliced_cliques` finds any, which does not depend on the nodes."""
    return topology.lattice is not None or sliced_cliques(topology, is_compressed) is not None


def sliced_cliques(topology: Topology, is_compressed: bool, nodes: Nodes = ()) -> Cliques | None:
    """Return the replicas that average by reduce-scatter and allgather, or None if whole vectors are exchanged.

    These are the cliques of the graph, or the blocks of a dense lattice.
    """
    if topology.lattice:
        return blocks_of(topology.lattice, nodes)
    cliques = topology.cliques
    # The results of 16-bit slices return in 32 bits, which saves nothing among three ranks.
    if cliques and is_compressed and cliques.largest == 3:
        return None
    return cliques


class Permuted(Topology):
    r"""A graph in which replica p[i] takes the place of replica i.

    `W' = P^T W P` with `P[i, p_i] = 1`, that is `W'[p_i, p_j] = W[i, j]`.

    Args:
        name: the name or spec string of the new graph.
        base: the graph to permute.
        permutation: the permutation p, an int64 array of shape [n].

    Raises:
        ValueError: p is not a permutation of 0 to n - 1.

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
        row = _base_row(self.base, int((self.permutation == rank).argmax()))
        sources, destinations = self.permutation[row.sources], self.permutation[row.destinations]
        weights = row.source_weights[sources.argsort()]
        sources.sort()
        destinations.sort()
        return Row(row.self_weight, sources, weights, destinations)

    @property
    def edge_key(self) -> Hashable:
        return ("relabeled", self.base.edge_key, self.permutation.tobytes())

    def matrix(self) -> scipy.sparse.csr_array:
        rows, columns, weights = self.coordinates()
        return scipy.sparse.coo_array((weights, (rows, columns)), shape=(self.n, self.n)).tocsr()

    def coordinates(self) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        rows, columns, weights = _base_coordinates(self.base)
        return self.permutation[rows], self.permutation[columns], weights

    def max_nnz(self) -> int:
        return self.base.max_nnz()

    @property
    def degree(self) -> int:
        return _base_degree(self.base)

    def _find_cliques(self) -> Cliques | None:
        cliques = self.base.cliques
        return Cliques(cliques.labels[np.argsort(self.permutation)]) if cliques else None

    def _find_lattice(self) -> None:
        """Return None: the blocks of a lattice consist of consecutive replicas."""

    @property
    def symmetric(self) -> bool:
        return self.base.symmetric

    @property
    def doubly_stochastic(self) -> bool:
        return self.base.doubly_stochastic


class Shuffled(Permuted):
    """A round of a random schedule: made in microseconds, used once, and alike on all ranks by construction.

    Args:
        name: that of the round.
        base: the graph to permute.
        permutation: p, which is not checked.
        short_fingerprint: follows from the schedule and the round.
    """

    def __init__(self, name: str, base: Topology, permutation: np.ndarray, short_fingerprint: int) -> None:
        self.name, self.n, self.base, self.permutation = name, base.n, base, permutation
        self.short_fingerprint = short_fingerprint

    @staticmethod
    def rows_of(graphs: Sequence[Shuffled], rank: int) -> list[Row]:
        """Return a rank's row in several rounds of one schedule."""
        orders = np.array([graph.permutation for graph in graphs])
        rows = [_base_row(graphs[0].base, place) for place in (orders == rank).argmax(axis=1).tolist()]
        if len({(len(row.sources), len(row.destinations)) for row in rows}) > 1:
            return [graph.row(rank) for graph in graphs]
        own, sources, weights, destinations = zip(*rows, strict=True)
        senders, receivers = (np.take_along_axis(orders, np.array(side), axis=1) for side in (sources, destinations))
        in_order = np.take_along_axis(np.array(weights), senders.argsort(axis=1), axis=1)
        return list(map(Row, own, np.sort(senders, axis=1), in_order, np.sort(receivers, axis=1)))


_base_coordinates = lru_cache(maxsize=4)(lambda base: base.coordinates())
_base_degree = lru_cache(maxsize=4)(lambda base: base.degree)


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


class Partition(Topology):
    """Disjoint groups whose members are all connected. Averages that travel in slices build their communicators on it.

    Args:
        name: the name of the graph.
        groups: the group of each replica, int64 of shape [n].

    Example:
        >>> row = Partition("two groups", np.array([0, 1, 0, 1, 1])).row(2)
        >>> row.sources.tolist(), row.self_weight
        ([0], 0.5)
    """

    def __init__(self, name: str, groups: np.ndarray) -> None:
        super().__init__(name, len(groups))
        self.groups = groups
        self._degrees = np.bincount(groups)[groups] - 1

    def row(self, rank: int) -> Row:
        self.check_rank(rank)
        members = np.flatnonzero(self.groups == self.groups[rank])
        others = members[members != rank]
        return Row(1 / len(members), others, np.full(len(others), 1 / len(members)), others)

    @property
    def edge_key(self) -> Hashable:
        return ("partition", self.groups.tobytes())

    def degrees(self) -> tuple[np.ndarray, np.ndarray]:
        return self._degrees, self._degrees


class GroupMeans(Topology):
    r"""Ranks of a group take its mean, and groups average on a graph V: `W[i, j] = V[a, b]/g_b`.

    Here i is a rank of group a, and j one of the g_b ranks of group b. For groups of g ranks that follow each other,
    `W = V x 11^T/g` with the Kronecker product x.

    Args:
        name: the name of the graph.
        between: V.
        groups: the group of each rank, int64 of shape [n].

    Example:
        >>> from hvd_gossip.graphs import ring
        >>> means = GroupMeans("two groups", ring(2), np.array([0, 1, 0, 1]))
        >>> means.row(2).source_weights.tolist(), means.owners.row(2).sources.tolist()
        ([0.25, 0.25, 0.25], [3])
    """

    def __init__(self, name: str, between: Topology, groups: np.ndarray) -> None:
        super().__init__(name, len(groups))
        self.between, self.groups, self._sizes = between, groups, np.bincount(groups)

    @cached_property
    def owners(self) -> Topology:
        """The edges that suffice where each rank of a group sends one slice of its mean."""
        owners, ranks = SliceOwners(self.between, self._sizes.tolist()), np.argsort(self.groups, kind="stable")
        return owners if np.array_equal(ranks, np.arange(self.n)) else Permuted(owners.name, owners, ranks)

    def row(self, rank: int) -> Row:
        self.check_rank(rank)
        group = int(self.groups[rank])
        row, weights = self.between.row(group), np.zeros(self.between.n)
        weights[row.sources], weights[group] = row.source_weights, row.self_weight
        weights *= 1 / self._sizes
        sources, destinations = (
            np.setdiff1d(np.flatnonzero(np.isin(self.groups, [group, *others])), [rank])
            for others in (row.sources, row.destinations)
        )
        return Row(float(weights[group]), sources, weights[self.groups[sources]], destinations)

    @property
    def edge_key(self) -> Hashable:
        return ("group means", self.between.edge_key, self.groups.tobytes())

    def matrix(self) -> scipy.sparse.csr_array:
        members = scipy.sparse.csr_array((np.ones(self.n), (np.arange(self.n), self.groups)))
        matrix = scipy.sparse.csr_array(members @ self.between.matrix().multiply(1 / self._sizes) @ members.T)
        matrix.sort_indices()
        return matrix

    def max_nnz(self) -> int:
        return (self.between.max_nnz() + self.between.n) * int(self._sizes.max()) ** 2

    def _find_cliques(self) -> None:
        """Return None: the means of groups are taken first, and only `between` can be averaged in cliques."""

    def _find_lattice(self) -> None:
        """Return None, for the same reason."""

    def nodes_of_groups(self, nodes: Nodes) -> Nodes:
        """Return the node of each group's first rank, given the node of each rank."""
        firsts = np.unique(self.groups, return_index=True)[1]
        return tuple(nodes[first] for first in firsts.tolist()) if nodes else ()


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
