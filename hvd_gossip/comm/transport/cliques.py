"""The transport of graphs that travel in slices: each clique, or block of a dense lattice, takes a group average."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Sequence
from functools import lru_cache, partial
from itertools import chain, repeat
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.comm.runtime.communicators import NOTICE_TAG
from hvd_gossip.comm.transport.backend import Backend, BackendTransport
from hvd_gossip.comm.transport.base import Position
from hvd_gossip.comm.transport.chunks import Neighbors
from hvd_gossip.comm.transport.dist_graph import CACHED_GRAPHS, DistGraphs, sending_order
from hvd_gossip.comm.transport.group_average import Group, Piece, cut, group_average
from hvd_gossip.comm.transport.halos import Halo
from hvd_gossip.graphs import Row, Topology
from hvd_gossip.graphs.topologies.cliques import Cliques
from hvd_gossip.graphs.topologies.derived import GroupMeans, Partition
from hvd_gossip.graphs.topologies.lattices import Lattice, blocks_of
from hvd_gossip.mixing.base import Buffers, assign
from hvd_gossip.mixing.dtypes import as_real
from hvd_gossip.mixing.kernels.clique_average import BlockAverage, CliqueAverage, FloatFormat

__all__ = ["CliqueTransport"]


class BlockEdges(Partition):
    """The edges of the scatters and gathers of a lattice. Ranks that disagree on the lattice share no communicator."""

    def __init__(self, name: str, lattice: Lattice, blocks: Cliques) -> None:
        super().__init__(name, blocks.labels)
        self._lattice = lattice

    @property
    def edge_key(self) -> Hashable:
        return super().edge_key, self._lattice


class Membership(NamedTuple):
    """A rank's part in a graph that travels in slices.

    Attributes:
        edges: the graph that scatters and gathers travel on.
        row: the rank's row of it.
        group: its clique or block.
        wire_format: the arithmetic.
        blocks: those of a lattice, or None for cliques.
        halo: the exchange with adjacent blocks, if there are any.
        peers: the ranks that this rank waits for.
    """

    edges: Topology
    row: Row
    group: Group
    wire_format: FloatFormat
    blocks: Cliques | None
    halo: Halo | None
    peers: list[int]


def find_membership(
    graphs: DistGraphs, is_mpi: bool, compression: torch.dtype | None, topology: Topology
) -> Membership:
    """Return this rank's part in a graph.

    For `GroupMeans`, the members of a clique or block are the ranks that own the same slice in different groups.
    """
    rank = graphs.world.rank
    nodes = tuple(graphs.world.nodes())
    if isinstance(topology, GroupMeans):
        graph = topology.between
        replicas = topology.groups
        nodes = topology.nodes_of_groups(nodes)
    else:
        graph = topology
        replicas = np.arange(topology.n)
    replica = int(replicas[rank])
    wire_format: FloatFormat
    if lattice := graph.lattice:
        blocks = blocks_of(lattice, nodes)
        edges: Topology = BlockEdges(graph.name, lattice, blocks)
        # Only with MPI can the other ranks go on after a failure.
        wire_format = BlockAverage(graph, blocks.members(replica).tolist(), replica, compression, keeps_pieces=is_mpi)
    else:
        blocks = None
        edges = graph
        wire_format = CliqueAverage(graph, replica, compression)
    if isinstance(topology, GroupMeans):
        edges = topology.owners if edges is graph else GroupMeans(graph.name, edges, replicas).owners
    row = edges.row(rank)
    members = wire_format.members
    sources = np.searchsorted(members, replicas[row.sources]).tolist()
    destinations = np.searchsorted(members, replicas[sending_order(row.destinations.tolist(), rank)]).tolist()
    ranks = np.full(len(members), rank)
    ranks[sources] = row.sources
    group = Group(len(members), len(members), wire_format.place, sources, destinations, tuple(ranks.tolist()))
    if not sources:
        group = Group(1, 1, 0, (), (), (rank,))
    if not (lattice and blocks and sources) or len(members) == graph.n:
        return Membership(edges, row, group, wire_format, blocks, None, row.sources.tolist())
    adjacent = [members[0] - 1, replica, (members[-1] + 1) % graph.n]
    owners = [ranks_at_same_place(replicas, rank, blocks.members(other)) for other in adjacent]
    halo = Halo(lattice, owners, rank, graphs.comm, edges.short_fingerprint % NOTICE_TAG)
    return Membership(edges, row, group, wire_format, blocks, halo, sorted(set(chain(*owners)) - {rank}))


def ranks_at_same_place(replicas: np.ndarray, rank: int, others: np.ndarray) -> list[int]:
    """Return the rank of each of some replicas that has the place which this rank has within its own replica."""
    groups = Cliques(replicas)
    return groups.order[groups.starts[others] + groups.places[rank]].tolist()


def wants_communicator(block: Sequence[int], nodes: Sequence[int]) -> bool:
    """Return whether the ranks of a block should use NCCL's collectives, whose calls do not grow with their number.

    In a communicator within one node, NCCL gives each pair of GPUs up to 32 channels, which take gigabytes. Such a
    block sends messages in the communicator of all ranks instead, where a pair has only as many as the network needs.
    """
    return len(block) == len(nodes) or len({nodes[rank] for rank in block}) > 1


class CliqueTransport(BackendTransport):
    """Averages each clique or block by reduce-scatter and allgather; over MPI, these are neighborhood collectives.

    Args:
        graphs: communicators with all neighbors.
        backend: carries the slices.
        compression: the dtype that exchanged values are rounded to, or None.

    Attributes:
        peers: the ranks that this rank waits for in the current round.
    """

    def __init__(self, graphs: DistGraphs, backend: Backend, compression: torch.dtype | None) -> None:
        super().__init__(graphs, backend)
        find = partial(find_membership, graphs, backend.is_mpi, compression)
        self._membership_in = lru_cache(maxsize=CACHED_GRAPHS)(find)
        self.peers: list[int] = []

    def prepare(self, topology: Topology, row: Row) -> None:
        membership = self._membership_in(topology)
        self._edges, self._row, self._group, self._format, self._blocks, self._halo, self.peers = membership
        if self._backend.is_nccl:
            self.layout = self._blocks.starts.tobytes() if self._blocks else b""
            self._block = self._group if wants_communicator(self._group.ranks, self._graphs.world.nodes()) else None

    def connect(self, topology: Topology) -> None:
        super().connect(self._membership_in(topology).edges)

    def _steps(self, peers: Neighbors, x: Buffers, out: Buffers, starts_all: bool = False) -> Iterator[Position]:
        if self.layout:
            self._backend.use_blocks(self.layout, self._block)
        if not self._group.sources:
            assign(out, x)
            return enumerate(map(len, x))
        vectors = []
        for index, (buffer, result) in enumerate(zip(x, out, strict=True)):
            lengths = self._piece_lengths(peers, as_real(buffer))
            vectors.append(cut(self._format, index, buffer, result, lengths, self._backend.unit))
        runs: Iterable[Iterable[Piece]] = vectors if self._backend.is_mpi else [chain(*vectors)]
        if self._blocks and self._backend.is_nccl:
            # A GPU computes a piece much faster than it sends one, so a pipeline would only take memory.
            runs = ([piece] for piece in chain(*vectors))
        return group_average(self._backend, peers, self._group, runs, starts_all, self._halo)

    def _piece_lengths(self, peers: Neighbors, vector: Tensor) -> Iterator[int]:
        backend = self._backend
        # Results are never returned in a narrower dtype than that of the slices.
        itemsize = self._format.returned_dtype(vector.dtype).itemsize
        if self._blocks is None or (backend.is_mpi and self._halo is None):
            yield from backend.piece_lengths(peers, vector, itemsize)
        else:
            length = backend.lattice_piece_length(set(self._blocks.sizes.tolist()), vector, itemsize)
            backend.pace(length * itemsize, 3 * len(vector) // length)
            yield from repeat(length)
