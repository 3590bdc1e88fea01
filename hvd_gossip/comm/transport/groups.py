"""The average of groups: `x_i <- sum_b V[a, b] mean_b` for a rank i of group a, where mean_b is that of group b.

Each rank owns one slice of the vector: it averages that slice over its group, gossips it with the ranks that own the
same slice in other groups, and sends it to its group. So one vector leaves a node for each neighbor of its group,
whatever the number of its ranks, and `2 (k - 1)/k` vectors where k groups form a clique. There are as many slices as
the smallest group has ranks, so that each slice has an owner in every group.

Source: Zhang et al., Improving Efficiency in Large-Scale Decentralized Distributed Training (2020), arXiv:2002.01119
(super-learners).
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import lru_cache
from itertools import pairwise
from typing import cast

import numpy as np
from torch import Tensor

from hvd_gossip.comm.runtime import stall
from hvd_gossip.comm.runtime.progress_thread import BufferProgress
from hvd_gossip.comm.transport.base import EAGER_BYTES, Transport, split
from hvd_gossip.comm.transport.batches import BatchTransport
from hvd_gossip.comm.transport.chunks import Edges, memory_of
from hvd_gossip.comm.transport.cliques import BatchCliqueTransport, MessageCliqueTransport
from hvd_gossip.comm.transport.dist_graph import CACHED_GRAPHS, DistGraphs
from hvd_gossip.comm.transport.messages import MessageTransport, NeighborAverage, check_buffer
from hvd_gossip.comm.transport.ring import Ring
from hvd_gossip.comm.transport.staging import Staging
from hvd_gossip.comm.transport.torch_group import TorchGroup
from hvd_gossip.graphs import Row, Topology
from hvd_gossip.graphs.topologies.derived import GroupMeans, sliced_cliques
from hvd_gossip.mixing.base import Buffers
from hvd_gossip.mixing.dtypes import accumulation_dtype
from hvd_gossip.mixing.kernels.weighted_average import WeightedMean

__all__ = ["PIECE_BYTES", "BatchGroupTransport", "GroupTransport"]

PIECE_BYTES = 16 << 20
"""Bytes of a vector that are averaged at a time."""


class GroupTransport(Transport):
    """Computes a row of `GroupMeans` slice by slice.

    Args:
        graphs: communicators of all ranks, on which a call that waits for others ends when any rank dies.
        average: how slices are averaged between groups.

    Attributes:
        peers: the ranks that this one exchanges with in the current round.
    """

    def __init__(self, graphs: DistGraphs, average: NeighborAverage) -> None:
        self._graphs = graphs
        self._average = average
        self._direct: Transport = MessageTransport(graphs, average)
        self._cliques: Transport = MessageCliqueTransport(graphs, average)
        self._messages = 0
        self._rank, self._staging = graphs.world.rank, Staging()
        self._row_of = lru_cache(maxsize=CACHED_GRAPHS)(lambda owners, rank=self._rank: owners.row(rank))
        self._groups, self._waited, self._memory = np.empty(0), 0.0, tuple[Tensor, ...]()
        self._ring: Ring | None = None
        self.peers: list[int] = []

    @property
    def waited(self) -> float:
        return self._waited + self._direct.waited + self._cliques.waited + (self._ring.waited if self._ring else 0.0)

    def prepare(self, topology: Topology, row: Row | None = None) -> None:
        self._topology = cast("GroupMeans", topology)
        if self._topology.groups is not self._groups:
            self._join(self._topology.groups)
        self._row = self._row_of(self._topology.owners)
        if sliced_cliques(self._topology.between, self._average.compression is not None):
            self._between = self._cliques
            self._between.prepare(topology, self._row)
        else:
            self._between = self._direct
            self._between.prepare(self._topology.owners, self._row)
        self.peers = sorted({*self._others, *self._row.sources.tolist(), *self._row.destinations.tolist()})

    def _join(self, groups: np.ndarray) -> None:
        """Find this rank's group, and whether groups pass their slices around rings; all ranks decide alike."""
        world, sizes, chunk_bytes = self._graphs.world, np.bincount(groups), self._average.chunk_bytes
        members = np.flatnonzero(groups == groups[self._rank]).tolist()
        self._groups, self._slices, self._place = groups, int(sizes.min()), members.index(self._rank)
        self._others = [rank for rank in members if rank != self._rank]
        self._mean = WeightedMean([1 / len(members)] * len(members))
        spans_nodes = len(set(zip(groups.tolist(), world.node_of, strict=True))) > len(sizes)
        is_ring = spans_nodes and chunk_bytes <= EAGER_BYTES and sizes.min() == sizes.max()
        self._ring = Ring(self._graphs.comm, members, chunk_bytes, world.latency) if is_ring else None

    def average(self, x: Buffers, out: Buffers, progress: BufferProgress | None = None) -> int:
        self._messages = 0
        for index, (buffer, result) in enumerate(zip(x, out, strict=True)):
            check_buffer(buffer)
            with self._staged(result if result is buffer else result.copy_(buffer)) as values:
                length = max(1, PIECE_BYTES // values.dtype.to_real().itemsize)
                for number, piece in enumerate(split(values, length), 1):
                    if self._ring:
                        self._mix_around(self._ring, piece)
                    else:
                        self._mix_piece(piece)
                    # Values that are staged reach their device all at once.
                    if progress and values is result:
                        progress.report(index, number * length // (2 if buffer.is_complex() else 1))
            if progress:
                progress.report(index, len(buffer))
        return self._messages

    def _staged(self, vector: Tensor) -> AbstractContextManager[Tensor]:
        return self._staging.staged(vector)

    def _mix_piece(self, piece: Tensor) -> None:
        """Scatter and average a piece in the group, gossip it, and gather it in the group."""
        if not self._others:
            self._gossip(piece, piece)
            return
        # Slices of almost equal length: every rank that has one sends and averages the same amount.
        ends = [len(piece) * min(place, self._slices) // self._slices for place in range(len(self._others) + 2)]
        slices = [piece[begin:end] for begin, end in pairwise(ends)]
        own = slices.pop(self._place)
        mean, *terms = piece.new_empty(len(slices) + 1, len(own))
        self._exchange(slices, terms)
        self._mean.compute(mean, [*terms[: self._place], own, *terms[self._place :]])
        # The piece changes only once the exchange with other groups has succeeded.
        self._gossip(mean, own)
        self._exchange([own] * len(slices), slices)

    def _exchange(self, sent: Sequence[Tensor], received: Sequence[Tensor]) -> None:
        """Send a slice to each other rank of the group, and receive one."""
        # A request that a failure leaves behind goes on reading and writing its memory, which must not be freed.
        self._memory = (*sent, *received)
        self._carry(sent, received)
        self._messages += len(sent)

    def _carry(self, sent: Sequence[Tensor], received: Sequence[Tensor]) -> None:
        edges = Edges(self._graphs.comm, self._others, self._others)
        self._waited += stall.wait(edges.start(list(map(memory_of, sent)), list(map(memory_of, received))))

    def _mix_around(self, ring: Ring, piece: Tensor) -> None:
        """Do the same where a group has TCP inside."""
        slices = ring.padded(piece, accumulation_dtype(piece.dtype))
        self._memory = (slices,)
        own = ring.reduce_scatter(slices).div_(len(slices))
        self._gossip(own, own)
        ring.allgather(slices)
        piece.copy_(slices.view(-1)[: len(piece)])
        self._messages += 2 * len(self._others)

    def _gossip(self, mean: Tensor, own: Tensor) -> None:
        """Average the mean of this rank's slice with those of its other owners, and write it to the slice."""
        if self._topology.between.n == 1:
            own.copy_(mean)
        else:
            self._messages += self._between.average([mean], [own])


class BatchGroupTransport(GroupTransport):
    """The same slices and sums, on the device, and by batches of a group of torch.distributed.

    Args:
        group: carries them.
        graphs: as for `GroupTransport`.
        average: has the compression.
    """

    def __init__(self, group: TorchGroup, graphs: DistGraphs, average: NeighborAverage) -> None:
        super().__init__(graphs, average)
        self._group = group
        self._direct = BatchTransport(group, average.compression)
        self._cliques = BatchCliqueTransport(group, average.compression)

    @property
    def waited(self) -> float:
        return self._group.waited

    def prepare(self, topology: Topology, row: Row | None = None) -> None:
        super().prepare(topology)
        self._ring = None

    def _staged(self, vector: Tensor) -> AbstractContextManager[Tensor]:
        return nullcontext(vector)

    def _carry(self, sent: Sequence[Tensor], received: Sequence[Tensor]) -> None:
        sends, receives = (list(zip(self._others, side, strict=True)) for side in (sent, received))
        self._group.batch(sends, receives)()
