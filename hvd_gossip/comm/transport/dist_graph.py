"""A topology as an MPI distributed graph communicator: checked, built, cached while it is in use, freed."""

from __future__ import annotations

from bisect import bisect
from collections import OrderedDict
from collections.abc import Collection, Hashable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import numpy as np

from hvd_gossip.comm.runtime import communicators, mpi as MPI
from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks, collective_error, raise_collectively
from hvd_gossip.comm.runtime.communicators import NOTICE_TAG
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.chunks import Edges, Neighbors
from hvd_gossip.graphs import Row, Topology
from hvd_gossip.graphs.seeds import hash64
from hvd_gossip.graphs.topologies.derived import Shuffled

if TYPE_CHECKING:
    from mpi4py.MPI import Distgraphcomm, Intracomm

__all__ = ["CACHED_GRAPHS", "DistGraphs", "edge_balance", "raise_edge", "sending_order"]

CACHED_GRAPHS = 32
"""The number of graphs whose communicators and rows are kept."""
MAX_DIRECT_BYTES = 32 << 20
"""Larger vectors take so long that a new communicator for each round does not count."""


class DistGraphs:
    """A bounded cache of distributed graph communicators, one for each edge set that was used lately.

    Args:
        world: the ranks; every rank asks for the same topologies in the same order.
        exclude: neighbors of this rank that the communicators leave out.

    Attributes:
        comm: all ranks, for messages without a graph communicator; in one thread at a time.

    Example:
        >>> from hvd_gossip.graphs import ring
        >>> with World() as world, DistGraphs(world) as graphs:
        ...     graphs[ring(world.size)].Get_topology() == MPI.DIST_GRAPH
        True
    """

    def __init__(self, world: World, exclude: Collection[int] = ()) -> None:
        self.world = world
        # Communicators are also built in the background, while the main thread uses the world's own.
        self._checks = CollectiveChecks(world.duplicate(), world.name and world.unique_name("graphs"))
        self.comm, self._exclude = self._checks.comm, list(exclude)
        self.built = 0
        self._cache: OrderedDict[Hashable, Distgraphcomm] = OrderedDict()
        self._last: tuple[Topology | None, Any] = None, None

    def __getitem__(self, topology: Topology) -> Distgraphcomm:
        if topology is self._last[0]:
            return self._last[1]
        # Graphs that differ only in their weights share a communicator.
        key = topology.edge_key
        if key not in self._cache:
            self._last = None, None
            while len(self._cache) >= CACHED_GRAPHS:
                communicators.free_graph(self.comm, self._cache.popitem(last=False)[1])
            row = without_neighbors(topology.row(self.world.rank), self._exclude)
            self._cache[key] = self._build(row, topology.name)
            self.built += 1
        self._cache.move_to_end(key)
        self._last = topology, self._cache[key]
        return self._cache[key]

    def _build(self, row: Row, name: str) -> Distgraphcomm:
        graph = build(self._checks, row, name)
        # A cleanup of the world could free it while a thread still averages on it.
        communicators.own_graph(self.comm, graph)
        return graph

    def neighbors(self, topology: Topology, row: Row, nbytes: int) -> Neighbors:
        """Return the way to the neighbors of this rank's row for vectors of so many bytes."""
        # A communicator for a single round makes all ranks wait for each other, and takes longer than it is used.
        if not isinstance(topology, Shuffled) or nbytes > MAX_DIRECT_BYTES:
            return self[topology]
        return self.edges(topology, row)

    def edges(self, topology: Topology, row: Row) -> Edges:
        """Return the neighbors of this rank's row for messages without a graph communicator."""
        row = without_neighbors(row, self._exclude)
        destinations = sending_order(row.destinations.tolist(), self.world.rank)
        # Ranks that are in different rounds by mistake do not take each other's messages.
        return Edges(self.comm, row.sources.tolist(), destinations, topology.short_fingerprint % NOTICE_TAG)

    @contextmanager
    def of_row(self, row: Row) -> Iterator[Distgraphcomm]:
        """Build the communicator of the graph in which this rank has this row, for one use."""
        graph = self._build(row, "of this call")
        try:
            yield graph
        finally:
            communicators.free_graph(self.comm, graph)

    def free(self) -> None:
        """Free every communicator before the world does; no thread may use one. Calling it again does nothing."""
        self._last = None, None
        while self._cache:
            communicators.free_graph(self.comm, self._cache.popitem()[1])
        communicators.retire(self.comm)

    def __enter__(self) -> DistGraphs:
        return self

    def __exit__(self, *exception: object) -> None:
        self.free()


def without_neighbors(row: Row, ranks: Collection[int]) -> Row:
    """Return a row without its edges from and to some ranks."""
    if not ranks:
        return row
    sources, destinations = (~np.isin(neighbors, list(ranks)) for neighbors in (row.sources, row.destinations))
    return row._replace(
        sources=row.sources[sources],
        source_weights=row.source_weights[sources],
        destinations=row.destinations[destinations],
    )


def build(checks: CollectiveChecks, row: Row, name: str) -> Distgraphcomm:
    """Build the communicator of the graph in which this rank has this row.

    Raises:
        ValueError: on every rank, when one rank lists an edge that the rank at its other end does not.
    """
    check_edges(checks, row, name)
    # MPI's edge weights are integers: W stays in Python and the communicator knows neighbors only.
    destinations = sending_order(row.destinations.tolist(), checks.rank)
    return checks.comm.Create_dist_graph_adjacent(
        row.sources.tolist(), destinations, MPI.UNWEIGHTED, MPI.UNWEIGHTED, reorder=False
    )


def sending_order(destinations: list[int], rank: int) -> list[int]:
    """Return a rank's ascending destinations in the order in which it sends, which begins after its own rank.

    If all ranks sent in ascending order, their messages would queue up on the link of one receiver after the other.
    """
    first = bisect(destinations, rank)
    return destinations[first:] + destinations[:first]


def check_edges(checks: CollectiveChecks, row: Row, name: str) -> None:
    """Check that rows and columns of a graph agree; the exchange would never end where they do not.

    The sum over all ranks of a 64-bit hash of every edge sent, less that of every edge expected, is zero when they
    agree; only when it is not are the edges themselves gathered, to name the one that is wrong.

    Raises:
        ValueError: on every rank; names the edge, which end lists it and which does not.
    """
    size = checks.size
    outside = [rank for rank in (*row.sources, *row.destinations) if not 0 <= rank < size]
    error = f"graph {name!r}: neighbor {outside[0]} is not a rank between 0 and {size - 1}" if outside else None
    balance = 0 if outside else edge_balance(row, checks.rank)
    # The second number keeps ranks from canceling each other out by their own errors.
    if any(checks.allreduce_sum([balance, error is not None], f"build the communicator of graph {name!r}")):
        raise_edge(checks.comm, row, name, error)


def edge_balance(row: Row, rank: int) -> int:
    """Return the hashes of the edges that a rank sends on, less those that it receives on, modulo 2^64."""
    sent = edge_hash(np.full(len(row.destinations), rank), row.destinations)
    expected = edge_hash(row.sources, np.full(len(row.sources), rank))
    return int(np.subtract([sent.sum()], [expected.sum()], dtype=np.uint64)[0])


def edge_hash(sources: np.ndarray, destinations: np.ndarray) -> np.ndarray:
    """Return a well-mixed 64-bit number for each edge."""
    return hash64(sources.astype(np.uint64) << np.uint64(32) | destinations.astype(np.uint64))


def raise_edge(comm: Intracomm, row: Row, name: str, error: str | None) -> None:
    """Raise on every rank, naming the first edge that only one end lists."""
    raise_collectively(comm, error)
    rows = comm.allgather((row.sources.tolist(), row.destinations.tolist()))
    sent = {(rank, to) for rank, (_, destinations) in enumerate(rows) for to in destinations}
    expected = {(of, rank) for rank, (sources, _) in enumerate(rows) for of in sources}
    for source, destination in sorted(sent ^ expected):
        lists, lacks = (source, destination) if (source, destination) in sent else (destination, source)
        raise collective_error(
            f"graph {name!r}: edge {source} -> {destination} is listed by rank {lists} but not by rank {lacks}. Pass "
            "the same graph on every rank."
        )
    raise collective_error(f"graph {name!r}: a rank lists the same neighbor twice")
