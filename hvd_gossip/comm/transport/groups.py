"""The average of groups: `x_i <- sum_b V[a, b] mean_b` for a rank i of group a, where mean_b is that of group b.

Each rank owns one slice of the vector: it averages that slice over its group, gossips it with the ranks that own the
same slice in other groups, and sends it to its group. So one vector leaves a node for each neighbor of its group,
whatever the number of its ranks, and `2 (k - 1)/k` vectors where k groups form a clique, or up to three on a dense
lattice. There are as many slices as the smallest group has ranks, so that each slice has an owner in every group.

Source: Zhang et al., Improving Efficiency in Large-Scale Decentralized Distributed Training (2020), arXiv:2002.01119
(super-learners).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from itertools import repeat

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.comm.transport.backend import Backend, BackendTransport
from hvd_gossip.comm.transport.base import EAGER_BYTES, Position, Steps, Transport
from hvd_gossip.comm.transport.chunks import Edges, Neighbors
from hvd_gossip.comm.transport.cliques import CliqueTransport
from hvd_gossip.comm.transport.dist_graph import CACHED_GRAPHS, DistGraphs
from hvd_gossip.comm.transport.group_average import Group, Piece, cut, group_average
from hvd_gossip.comm.transport.messages import MessageTransport
from hvd_gossip.comm.transport.ring import Ring
from hvd_gossip.graphs import Row, Topology
from hvd_gossip.graphs.topologies.derived import GroupMeans, is_sliced
from hvd_gossip.mixing.base import Buffers, assign
from hvd_gossip.mixing.dtypes import accumulation_dtype
from hvd_gossip.mixing.kernels.clique_average import WireFormat
from hvd_gossip.mixing.kernels.weighted_average import WeightedMean

__all__ = ["PIECE_BYTES", "GroupTransport"]

PIECE_BYTES = 16 << 20
"""Bytes of a vector that are averaged at a time."""


class MeanThenGossip(WireFormat):
    """Values travel unchanged, and the owner of a slice gossips the mean of its group before it returns the slice.

    Attributes:
        gossip: averages with the other groups as `Transport.average` does, and returns the number of its messages.
    """

    is_in_place = True
    gossip: Callable[[Buffers, Buffers], int]

    def __init__(self, group: Group, backend: Backend) -> None:
        self._mean = WeightedMean([1 / group.size] * group.size)
        self._place = group.place
        self._backend = backend

    def reduce(self, own: Tensor, parts: Tensor, dtype: torch.dtype) -> Tensor:
        terms = list(parts.unbind())
        mean = terms[self._place]
        terms[self._place] = own
        self._mean.compute(mean, terms)
        # The piece changes only once the exchange with other groups has succeeded.
        self._backend.messages += self.gossip([mean], [own])
        return own


def keep_means(means: Buffers, out: Buffers) -> int:
    """Replace the gossip when there is only one group."""
    assign(out, means)
    return 0


class GroupTransport(BackendTransport):
    """Computes a row of `GroupMeans` slice by slice.

    Args:
        graphs: communicators of all ranks, on which a call that waits for others ends when any rank dies.
        new_backend: creates the backends that carry the slices within groups and between them.
        compression: the dtype that values are rounded to between groups, or None.

    Attributes:
        peers: the ranks that this rank exchanges with in the current round.
    """

    def __init__(self, graphs: DistGraphs, new_backend: Callable[[], Backend], compression: torch.dtype | None) -> None:
        super().__init__(graphs, new_backend())
        self._is_compressed = compression is not None
        self._direct = MessageTransport(graphs, new_backend(), compression)
        between = new_backend()
        if between.max_pieces:
            # It carries slices of pieces.
            between.max_pieces = 1
        self._cliques = CliqueTransport(graphs, between, compression)
        self._row_of = lru_cache(maxsize=CACHED_GRAPHS)(lambda owners: owners.row(graphs.world.rank))
        self._groups = np.empty(0)
        self._ring: Ring | None = None
        self.peers: list[int] = []

    def prepare(self, topology: Topology, row: Row) -> None:
        assert isinstance(topology, GroupMeans)
        if topology.groups is not self._groups:
            self._join(topology.groups)
        row = self._row_of(topology.owners)
        between = [*row.sources.tolist(), *row.destinations.tolist()]
        self.layout = b""
        if topology.between.n == 1:
            self._format.gossip = keep_means
        elif is_sliced(topology.between, self._is_compressed):
            self._cliques.prepare(topology, row)
            self._format.gossip = self._cliques.average
            between = self._cliques.peers
            self.layout = self._cliques.layout
        else:
            self._direct.prepare(topology.owners, row)
            self._format.gossip = self._direct.average
        self.peers = sorted({*self._others.sources, *between})

    def _join(self, groups: np.ndarray) -> None:
        """Find this rank's group, and whether groups pass their slices around rings; all ranks decide alike."""
        world = self._graphs.world
        sizes = np.bincount(groups)
        members = np.flatnonzero(groups == groups[world.rank]).tolist()
        place = members.index(world.rank)
        places = [other for other in range(len(members)) if other != place]
        others = [members[other] for other in places]
        self._groups = groups
        self._group = Group(len(members), int(sizes.min()), place, places, places)
        self._others = Edges(self._graphs.comm, others, others)
        self._format = MeanThenGossip(self._group, self._backend)
        spans_nodes = len(set(zip(groups.tolist(), world.node_of, strict=True))) > len(sizes)
        chunk_bytes = self._backend.chunk_bytes
        is_ring = self._backend.is_mpi and spans_nodes and chunk_bytes <= EAGER_BYTES and sizes.min() == sizes.max()
        self._ring = Ring(self._graphs.comm, members, chunk_bytes, world.latency) if is_ring else None

    def connect(self, topology: Topology) -> None:
        """Do nothing, because groups need no communicator of their own."""

    def steps(self, x: Buffers, out: Buffers) -> Steps:
        # Each gather follows a blocking gossip, so nothing can be left to later steps.
        return Transport.steps(self, x, out)

    def _peers(self, x: Buffers) -> Neighbors:
        return self._others

    def _steps(self, peers: Neighbors, x: Buffers, out: Buffers, starts_all: bool = False) -> Iterator[Position]:
        pieces: list[Piece] = []
        for index, (buffer, result) in enumerate(zip(x, out, strict=True)):
            if result is not buffer:
                result.copy_(buffer)
            length = PIECE_BYTES // buffer.dtype.to_real().itemsize
            lengths = repeat(max(length, self._backend.min_piece_length(buffer)))
            pieces += cut(self._format, index, result, result, lengths, self._backend.unit)
        if self._ring or self._group.size == 1:
            return self._steps_without_scatter(pieces)
        # The pieces are large, so each is a run of its own.
        return group_average(self._backend, peers, self._group, [[piece] for piece in pieces])

    def _steps_without_scatter(self, pieces: Iterable[Piece]) -> Iterator[Position]:
        """Average the pieces of a group that has a ring, or a single member."""
        for piece in pieces:
            values = piece.values
            if self._ring:
                slices = self._ring.padded(values, accumulation_dtype(values.dtype))
                mean = self._ring.reduce_scatter(slices).div_(self._group.size)
                self._backend.messages += self._format.gossip([mean], [mean]) + 2 * (self._group.size - 1)
                self._ring.allgather(slices)
                values.copy_(slices.view(-1)[: len(values)])
            else:
                self._backend.messages += self._format.gossip([values], [values])
            yield piece.end
