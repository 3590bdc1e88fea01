"""Super-learners: ranks of a group hold the mean of the group, and groups gossip with groups.

`x_i <- sum_b W[a, b](t) mean_b` for a rank i of group a, where mean_b is that of group b. For groups of g ranks this is
`X <- (W(t) (x) 11^T/g) X`.

Groups that have lost ranks are smaller. Source: Zhang et al., Improving Efficiency in Large-Scale Decentralized
Distributed Training (2020), arXiv:2002.01119.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache

import numpy as np
import torch

from hvd_gossip.comm.mixers.base import RankMixer, check_schedule
from hvd_gossip.comm.runtime.collective_checks import collective_error
from hvd_gossip.comm.runtime.stall import Waiting
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport import allreduce
from hvd_gossip.comm.transport.base import chunk_bytes
from hvd_gossip.comm.transport.batches import mean_by
from hvd_gossip.comm.transport.choice import TransportChoice
from hvd_gossip.comm.transport.dist_graph import DistGraphs
from hvd_gossip.comm.transport.groups import PIECE_BYTES, BatchGroupTransport, GroupTransport
from hvd_gossip.comm.transport.messages import NeighborAverage
from hvd_gossip.graphs import Schedule
from hvd_gossip.graphs.topologies.derived import GroupMeans
from hvd_gossip.mixing.base import Buffers
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.traffic import Traffic

__all__ = ["HierarchicalMixer", "check_group_size", "ranks_of_node"]


class HierarchicalMixer(RankMixer):
    """Averages inside groups, then between them.

    Args:
        world: the ranks.
        schedule: round -> graph of as many replicas as there are groups.
        sizes: the number of ranks of each group; ranks of a group follow each other.
        compression: the dtype that values exchanged between groups are rounded to, or None.
        piece_bytes: at most so many bytes of a vector are averaged at a time.
        choice: what carries the averages, as it is now and at each `bind` (default: MPI).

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
        choice: TransportChoice | None = None,
    ) -> None:
        check_schedule(world, schedule, len(sizes))
        self.size, self.schedule, self.traffic = world.size, schedule, Traffic()
        self._world, self._sizes, self._graphs = world, sizes, DistGraphs(world)
        average = NeighborAverage(chunk_bytes(world), compression, world.latency)
        groups = np.repeat(np.arange(len(sizes)), sizes)
        self._parts, self._own = (self._graphs, average, self.traffic, piece_bytes), int(groups[world.rank])
        self._choice = choice or TransportChoice(world)
        self._follow_choice()
        self._of_ranks = lru_cache(maxsize=16)(lambda between: GroupMeans(between.name, between, groups))
        self._round = self._mixes = 0
        name = world.unique_name("mixer")
        self._waiting_for = world.stall_reporter.context(name, lambda: self._mixes, self._describe_wait)
        world.register_cleanup(self.free)

    def _follow_choice(self) -> None:
        self._group, self._pooled = self._choice.group, self._choice.pool(self.schedule, self._own)
        self._transport = (
            BatchGroupTransport(self._group, *self._parts) if self._group else GroupTransport(*self._parts)
        )

    def bind(self, parameters: FlatParameters) -> None:
        if self._group is not self._choice.group:
            self._follow_choice()

    def set_schedule(self, schedule: Schedule) -> None:
        """Follow another schedule from the next `set_round` on, on all ranks alike."""
        check_schedule(self._world, schedule, len(self._sizes))
        self.schedule, self._pooled = schedule, self._choice.pool(schedule, self._own)

    def set_round(self, round: int, epoch: int) -> None:
        """Make W(t) the mixing matrix of groups in this round."""
        self._round, self._mixes = round, self._mixes + 1
        self._transport.prepare(self._of_ranks(self.schedule(self._pooled(round), epoch)))

    def mix(self, buffers: Buffers) -> None:
        """Average buffers inside groups, then between them."""
        self._world.check_in_use()
        with self.traffic.timed(), self._waiting_for:
            self._transport.average(buffers, buffers)
        self.traffic.waited = self._transport.waited

    def allreduce_mean(self, buffers: Buffers) -> None:
        """Replace buffers by their means over all ranks."""
        allreduce.mean_buffers(self._world, buffers, self.traffic, mean_by(self._group))

    def _describe_wait(self) -> Waiting:
        where = f"in round {self._round} of graph {self.schedule.name!r} of groups (optimizer.step)"
        return Waiting(self._transport.peers, where)

    def free(self) -> None:
        """Give communicators back to MPI; calling it again does nothing."""
        self._graphs.free()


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
