"""Super-learners: ranks of a group hold the mean of the group, and groups gossip with groups.

`x_i <- sum_b W[a, b](t) mean_b` for a rank i of group a, where mean_b is that of group b. For groups of g ranks this is
`X <- (W(t) (x) 11^T/g) X`.

Each rank owns one slice of the vector: it averages that slice over its group, gossips it with the ranks that own the
same slice in other groups, and sends it to its group. So one vector leaves a node for each neighbor of its group,
whatever the number of its ranks. Source: Zhang et al., Improving Efficiency in Large-Scale Decentralized Distributed
Training (2020), arXiv:2002.01119 (super-learners).

Groups that have lost ranks are smaller. There are as many slices as the smallest group has ranks, so that each slice
has an owner in every group.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, cast

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.comm.mixers.base import RankMixer, check_schedule
from hvd_gossip.comm.runtime import mpi as MPI
from hvd_gossip.comm.runtime.collective_checks import collective_error
from hvd_gossip.comm.runtime.stall import Waiting
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport import allreduce
from hvd_gossip.comm.transport.base import chunk_bytes
from hvd_gossip.comm.transport.dist_graph import DistGraphs
from hvd_gossip.comm.transport.messages import NeighborAverage, check_buffer
from hvd_gossip.comm.transport.staging import Staging, mpi_buffer, spans
from hvd_gossip.graphs import Row, Schedule, Topology
from hvd_gossip.graphs.topologies.derived import SliceOwners
from hvd_gossip.mixing.base import Buffers
from hvd_gossip.mixing.dtypes import as_real, sent_dtype
from hvd_gossip.mixing.kernels.weighted_average import WeightedMean
from hvd_gossip.mixing.traffic import Traffic

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm, Request

PIECE_BYTES = 16 << 20
"""Bytes of a vector that are averaged at a time."""


__all__ = ["HierarchicalMixer", "check_group_size", "ranks_of_node"]


class HierarchicalMixer(RankMixer):
    """Averages inside groups, then between them.

    Args:
        world: the ranks.
        schedule: round -> graph of as many replicas as there are groups.
        sizes: the number of ranks of each group; ranks of a group follow each other.
        compression: the dtype that values exchanged between groups are rounded to, or None.
        piece_bytes: at most so many bytes of a vector are averaged at a time.

    Raises:
        ValueError: on every rank, when the schedule is for another number of groups, or differs between ranks.
    """

    def __init__(
        self,
        world: World,
        schedule: Schedule,
        sizes: Sequence[int],
        compression: torch.dtype | None = None,
        piece_bytes: int = PIECE_BYTES,
    ) -> None:
        check_schedule(world, schedule, len(sizes))
        self.size, self.schedule, self.traffic = world.size, schedule, Traffic()
        self._world, self._sizes = world, sizes
        self._piece_bytes, self._compression = piece_bytes, compression
        groups = np.repeat(np.arange(len(sizes)), sizes)
        self._members = np.flatnonzero(groups == groups[world.rank]).tolist()
        self._position = self._members.index(world.rank)
        self._mean = WeightedMean([1 / len(self._members)] * len(self._members))
        self._group = cast("Intracomm", world.comm.Split(int(groups[world.rank]), world.rank))
        # On communicators of all ranks a call that waits for others ends when any rank dies.
        self._graphs = DistGraphs(world)
        self._average, self._staging = NeighborAverage(chunk_bytes(world), compression), Staging()
        self._topology: Topology | None = None
        self._owners: Topology
        self._row: Row
        self._round = self._mixes = 0
        self._waited, self._memory = 0.0, tuple[Tensor, ...]()
        context = partial(world.stall_reporter.context, world.unique_name("mixer"), lambda: self._mixes)
        self._waiting_for_group = context(lambda: self._describe(self._members))
        self._waiting_for_owners = context(lambda: self._describe({*self._row.sources, *self._row.destinations}))
        world.register_cleanup(self.free)

    def set_schedule(self, schedule: Schedule) -> None:
        """Follow another schedule from the next `set_round` on, on all ranks alike."""
        check_schedule(self._world, schedule, len(self._sizes))
        self.schedule = schedule

    def set_round(self, round: int, epoch: int) -> None:
        """Make W(t) the mixing matrix of groups in this round."""
        self._round, self._mixes = round, self._mixes + 1
        topology = self.schedule(round, epoch)
        if topology is not self._topology:
            self._topology, self._owners = topology, SliceOwners(topology, self._sizes)
            self._row = self._owners.row(self._world.rank)

    def mix(self, buffers: Buffers) -> None:
        """Average buffers inside groups, then between them."""
        self._world.check_in_use()
        with self.traffic.timed():
            self._mix(buffers)
        self.traffic.waited = self._waited + self._average.waited

    def _mix(self, buffers: Buffers) -> None:
        for buffer in buffers:
            check_buffer(buffer)
            with self._staging.staged(buffer, always=True) as staged:
                values = as_real(staged)
                for piece in values.split(max(1, self._piece_bytes // values.element_size())) if len(values) else ():
                    self._mix_piece(piece)
        self.traffic.neighbors += len(self._row.destinations)

    def allreduce_mean(self, buffers: Buffers) -> None:
        """Replace buffers by their means over all ranks."""
        allreduce.mean_buffers(self._world, buffers, self.traffic)

    def _mix_piece(self, piece: Tensor) -> None:
        """Scatter and average a piece in the group, gossip it, and gather it in the group."""
        # Slices of almost equal length: every rank that has one sends and averages the same amount.
        slices = min(self._sizes)
        ends = [len(piece) * min(place, slices) // slices for place in range(len(self._members) + 1)]
        own = piece[ends[self._position] : ends[self._position + 1]]
        if len(self._members) == 1:
            self._gossip(own, own)
            return
        in_slices = spans(piece, np.diff(ends))
        # The piece changes only once the exchange with other groups has succeeded.
        self._gossip(self._group_mean(piece, in_slices, len(own)), own)
        self._wait(self._group.Iallgatherv(MPI.IN_PLACE, in_slices), piece)
        self._count((len(self._members) - 1) * own.nbytes)

    def _group_mean(self, piece: Tensor, in_slices: list[Any], length: int) -> Tensor:
        """Return the group's mean of this rank's slice."""
        received = piece.new_empty(len(self._members), length)
        size = received[0].nbytes
        sizes, places = [size] * len(received), [size * place for place in range(len(received))]
        request = self._group.Ialltoallv(in_slices, [mpi_buffer(received), sizes, places, MPI.BYTE])
        self._wait(request, piece, received)
        self._count(piece.nbytes - size)
        self._mean.compute(received[0], list(received))
        return received[0]

    def _gossip(self, mean: Tensor, own: Tensor) -> None:
        """Average the mean of this rank's slice with those of its other owners, and write it to the slice."""
        if len(self._sizes) == 1:
            own.copy_(mean)
            return
        # Owners of different slices are no neighbors, and may differ in the number of chunks that they exchange.
        graph, degree = self._graphs[self._owners], len(self._row.destinations)
        with self._waiting_for_owners:
            messages = self._average.average(graph, self._row, mean, own)
        self.traffic.bytes += degree * len(own) * sent_dtype(own.dtype, self._compression).itemsize
        self.traffic.messages += degree * messages

    def _wait(self, request: Request, *memory: Tensor) -> None:
        """Wait for the others of the group."""
        # A request that a failure leaves behind goes on reading and writing its memory, which must not be freed.
        self._memory = memory
        self._waited += self._waiting_for_group.wait(request.Test)

    def _describe(self, ranks: Iterable[int]) -> Waiting:
        others = sorted({int(rank) for rank in ranks} - {self._world.rank})
        return Waiting(others, f"in round {self._round} of graph {self.schedule.name!r} of groups (optimizer.step)")

    def _count(self, size: int) -> None:
        """Add what left this rank for the others of its group."""
        self.traffic.bytes += size
        self.traffic.messages += len(self._members) - 1

    def free(self) -> None:
        """Give communicators back to MPI; calling it again does nothing."""
        self._graphs.free()
        if self._group != MPI.COMM_NULL:
            self._group.Free()


def check_group_size(world: World, requested: int | str) -> int:
    """Return the group size that a user means: a number, or "node" for the ranks of a node.

    Raises:
        ValueError: on every rank, when groups do not come out even.
    """
    size = ranks_of_node(world) if requested == "node" else requested
    wrong = isinstance(size, bool) or not isinstance(size, int) or size < 1 or world.size % size
    expected = f"a divisor of {world.size}, or 'node'"
    world.raise_collectively(f"got groups of {size!r} for {world.size} ranks: expected {expected}" if wrong else None)
    world.check_same("the size of groups", size)
    return int(size)


def ranks_of_node(world: World) -> int:
    """Return the number of ranks that every node has.

    Raises:
        ValueError: on every rank, when nodes have different numbers of ranks, or ranks that do not follow each other.
    """
    nodes = world.nodes()
    size = nodes.count(0)
    if nodes != [rank // size * size for rank in range(world.size)] or world.size % size:
        raise collective_error(
            "nodes hold different numbers of ranks, or ranks that do not follow each other: map by slot, or give the "
            "size of groups"
        )
    return size
