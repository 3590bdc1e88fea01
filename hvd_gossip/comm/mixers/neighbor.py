"""Gossip over MPI: the mixer that holds this rank's row of W(t)."""

from __future__ import annotations

import contextlib
from bisect import bisect_right
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import lru_cache, partial
from itertools import accumulate
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from hvd_gossip.comm.mixers.base import RankMixer, check_schedule
from hvd_gossip.comm.runtime import progress_thread
from hvd_gossip.comm.runtime.progress_thread import ProgressThread, result_of
from hvd_gossip.comm.runtime.stall import Waiting
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport import allreduce, base
from hvd_gossip.comm.transport.base import Transport
from hvd_gossip.comm.transport.batches import exchange_now, mean_by
from hvd_gossip.comm.transport.binding import bind_parameters, use_shared_memory
from hvd_gossip.comm.transport.choice import TransportChoice
from hvd_gossip.comm.transport.dist_graph import CACHED_GRAPHS, DistGraphs
from hvd_gossip.comm.transport.messages import CompressedAverage, NeighborAverage
from hvd_gossip.comm.transport.routes import Routes, direct_transport
from hvd_gossip.graphs import Row, Schedule, Topology
from hvd_gossip.graphs.families.changing_peers import ShuffledSchedule
from hvd_gossip.graphs.families.grouped import GroupedSchedule
from hvd_gossip.graphs.topologies.derived import GroupMeans, sliced_cliques
from hvd_gossip.mixing.base import Buffers, Compressor
from hvd_gossip.mixing.dtypes import as_real, sent_dtype
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.mixing.volumes import volume
from hvd_gossip.utils.profiling import profiled

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

__all__ = ["NeighborMixer"]


class NeighborMixer(RankMixer):
    """`x_i <- sum_j W[i, j](t) x_j` on graphs that follow the schedule.

    Neighbors on the same node read bound parameters directly from shared memory. Everything else travels by
    neighborhood collectives on graph communicators, unless NCCL or Gloo is chosen, which then carry everything. Where
    W is made of cliques or takes the means of groups, vectors travel slice by slice.

    Args:
        world: the ranks.
        schedule: round -> graph, for as many replicas as there are ranks, or groups.
        compression: the dtype that exchanged values are rounded to: torch.bfloat16, torch.float16, or None.
            `x_i <- x_i + sum_j W[i, j] (Q(x_j) - Q(x_i))` keeps the mean over all replicas, and equal replicas too.
        chunk_bytes: at most so many bytes go to one neighbor in one call (default: by what lies between the ranks).
        shared_memory: whether ranks of a node read each other's memory (default: the environment variable
            HVD_GOSSIP_SHARED_MEMORY, or yes).
        node: the ranks that share this rank's memory (default: those of its node).
        choice: what carries the averages, as it is now and at each `bind` (default: MPI).
        groups: the number of ranks of each group, if `schedule` connects groups of ranks that follow each other.

    Attributes:
        world: the ranks.
        choice: the same.
        bound: the buffers of the parameters that have a transport of their own, or None.
        transport: that one.
        graphs: the communicators of all other vectors.
        thread: for what is done in the background, or None where MPI allows none.
        waiting_for: the context of this mixer's waits.

    Raises:
        ValueError: on every rank, when the schedule is for another number of ranks or differs between ranks.
    """

    def __init__(
        self,
        world: World,
        schedule: Schedule,
        compression: torch.dtype | None = None,
        chunk_bytes: int | None = None,
        shared_memory: bool | None = None,
        node: Intracomm | None = None,
        choice: TransportChoice | None = None,
        groups: Sequence[int] | None = None,
    ) -> None:
        self.size = world.size
        self.traffic = Traffic()
        self.world = world
        self._compression = compression
        self._groups = groups
        self._follow_schedule(schedule)
        self._chunk_bytes = chunk_bytes or base.chunk_bytes(world)
        self._compressed = CompressedAverage(self._chunk_bytes, world.latency)
        shared = world.run_collectively(lambda: use_shared_memory(shared_memory))
        # Groups send slices to each other, and would not read a published copy.
        self._node = (node or world.node) if shared and not groups else None
        self.graphs = DistGraphs(world)
        self.choice = choice or TransportChoice(world)
        self._follow_choice()
        self._sends_slices = self._overlaps = False
        self.bound: Buffers | None = None
        self.transport: Transport = self._messages
        self.thread = ProgressThread() if progress_thread.is_allowed() else None
        self._next_graph: Future | None = None
        # Schedules with a period use the same few graphs again and again.
        self._row_of = lru_cache(maxsize=CACHED_GRAPHS)(lambda topology: topology.row(world.rank))
        self._topology: Topology | None = None
        self._row: Row
        self._round = self._epoch = self._mixes = self._bound_bytes = 0
        self.waiting_for = world.stall_reporter.context(
            world.unique_name("mixer"), lambda: self._mixes, self._describe_wait
        )
        world.register_cleanup(self.free)

    def _new_average(self) -> NeighborAverage:
        return NeighborAverage(self._chunk_bytes, self._compression, self.world.latency, self.choice.is_direct)

    def _follow_schedule(self, schedule: Schedule) -> None:
        check_schedule(self.world, schedule, len(self._groups) if self._groups else None)
        self.schedule = schedule
        self._of_ranks: Schedule = GroupedSchedule(schedule, self._groups) if self._groups else schedule
        self._drawn: dict[int, tuple[Topology, Row]] = {}

    def _pool(self) -> Callable[[int], int]:
        replica = self.world.rank
        if self._groups:
            replica = bisect_right(list(accumulate(self._groups)), replica)
        return self.choice.pool(self.schedule, replica)

    def _follow_choice(self) -> None:
        """Make the transports of vectors that are not bound."""
        group = self.choice.group
        self._chosen = group, self.choice.is_direct
        self._pooled = self._pool()
        self._messages = direct_transport(self.graphs, self._new_average(), group)
        self._routes = self._bound_routes = Routes(self.graphs, self._new_average(), group)
        self._carrier: Transport = self._messages
        self._bound_carrier: Transport = self._messages

    def bind(self, parameters: FlatParameters, overlap: bool = False) -> None:
        """Move parameters to where they are mixed at the least cost, with `overlap` in the background."""
        if self.size == 1:
            return
        self.join()
        self.traffic.time_on(parameters.buffers)
        if self.bound is not None:
            self._free_bound()
        if self._chosen != (self.choice.group, self.choice.is_direct):
            self._follow_choice()
            self.unbind()
        if self.choice.group:
            transport: Transport | None = direct_transport(self.graphs, self._new_average(), self.choice.group)
        else:
            transport = bind_parameters(self.world, parameters, self._new_average(), self._node, overlap)
        if transport:
            self.bound = parameters.buffers
            self.transport = transport
            self._overlaps = overlap
            self._bound_bytes = self._sent_bytes(self.bound)
            self._bound_carrier = transport
            self._bound_routes = self._routes
            if overlap:
                # Ranks may average parameters and other vectors in different orders, so they share no communicator.
                self._bound_routes = Routes(DistGraphs(self.world), self._new_average(), self.choice.group)
        if self._topology:
            self._prepare(self._topology)

    def unbind(self) -> None:
        self.bound = None
        self.transport = self._bound_carrier = self._messages

    def _free_bound(self) -> None:
        """Free the communicators of the parameters, on all ranks together."""
        self.transport.free()
        if self._bound_routes is not self._routes:
            self._bound_routes.graphs.free()
            self._bound_routes = self._routes
        self.unbind()

    def set_schedule(self, schedule: Schedule) -> None:
        self.join()
        self._follow_schedule(schedule)
        self._pooled = self._pool()

    def set_round(self, round: int, epoch: int) -> None:
        """Make W(t) the mixing matrix of this round."""
        start = self.traffic.start()
        self.join()
        self._round = round
        self._epoch = epoch
        self._mixes += 1
        # Schedules return the same object for the same graph, so nothing is prepared twice.
        topology, row = self._look_up(self._pooled(round), epoch)
        if topology is not self._topology:
            self._topology = topology
            self._row = row
            self._prepare(topology)
        self.traffic.stop(start)

    def _prepare(self, topology: Topology) -> None:
        cliques = sliced_cliques(topology, self._compression is not None)
        self._sends_slices = cliques is not None or isinstance(topology, GroupMeans)
        self._carrier = self._routes.find(topology, self._messages) if self._sends_slices else self._messages
        self._carrier.prepare(topology, self._row)
        if self.bound is not None:
            direct = self.transport
            self._bound_carrier = self._bound_routes.find(topology, direct) if self._sends_slices else direct
            self._bound_carrier.prepare(topology, self._row)

    def _look_up(self, round: int, epoch: int) -> tuple[Topology, Row]:
        """Return the graph of a round, and this rank's row of it."""
        if type(self._of_ranks) is not ShuffledSchedule:
            topology = self._of_ranks(round, epoch)
            return topology, self._row_of(topology)
        if round not in self._drawn:
            self._drawn = self._of_ranks.rows_ahead(round, self.world.rank)
        return self._drawn[round]

    def transport_of(self, buffers: Buffers) -> Transport:
        """Return what averages these buffers in this round."""
        return self._bound_carrier if buffers is self.bound else self._carrier

    @profiled("exchange")
    def mix(self, buffers: Buffers) -> None:
        """Replace x by `W(t) x` in place, for each buffer."""
        if self.size == 1 or self._topology is None:
            return
        self.world.check_in_use()
        start = self.traffic.start()
        transport = self.transport_of(buffers)
        self.join()
        with self.waiting_for:
            messages = transport.average(buffers, buffers)
        self.traffic.stop(start)
        self.complete(buffers, transport, messages)

    def complete(self, buffers: Buffers, transport: Transport, messages: int) -> None:
        """Count an average that a transport has done, and let that get ready for the next one."""
        is_bound = buffers is self.bound
        if self._sends_slices:
            self._count_slices(buffers, messages)
        else:
            self._count(self._bound_bytes if is_bound else self._sent_bytes(buffers), messages)
        needs_new_graph = transport.has_connections and self.schedule.period != 1
        # Building a communicator is collective, so all ranks must begin it at the same point of the step. With
        # overlap, they may start their other averages at different times, and only that of the parameters will do.
        is_common_point = is_bound or not self._overlaps
        if needs_new_graph and is_common_point and self.thread:
            # These are chosen here, because `unbind` may replace them before the thread runs, on some ranks only.
            routes = self._bound_routes if is_bound else self._routes
            direct = self.transport if is_bound else self._messages
            # The next round's communicator is built while this rank computes; another epoch may make it useless.
            self._next_graph = self.thread.submit(self._connect, routes, direct, self._round + 1, self._epoch)

    def allreduce_mean(self, buffers: Buffers) -> None:
        """Replace x by `11^T/n x` in place, whatever the graph."""
        self.join()
        allreduce.mean_buffers(self.world, buffers, self.traffic, mean_by(self.choice.group))

    @profiled("exchange")
    def mix_compressed(self, buffers: Buffers, compressor: Compressor, seed: int) -> tuple[list[Tensor], list[Tensor]]:
        """Return C(x) and W(t) C(x); only C(x) is sent."""
        assert self._topology is not None
        self.world.check_in_use()
        with self.traffic.timed(), self.waiting_for:
            self.join()
            row = self._row
            key = self._topology.short_fingerprint
            if group := self.choice.group:
                exchange: Callable[[Tensor], list[Tensor]] = partial(exchange_now, group, row, key)
            else:
                exchange = partial(self._compressed.receive, self.graphs[self._topology], row)
            results = [
                self._compressed.average(exchange, row, b.cpu(), compressor, seed + i) for i, b in enumerate(buffers)
            ]
        sizes = [len(result.payload) for result in results]
        pieces = sum(-(-size // self._chunk_bytes) for size in sizes)
        self._count(sum(sizes), len(row.destinations) * pieces)
        own = [result.own.to(b.device) for result, b in zip(results, buffers, strict=True)]
        averages = [result.average.to(b.device) for result, b in zip(results, buffers, strict=True)]
        return own, averages

    def self_weight(self) -> float:
        """Return `W[i, i](t)`."""
        return self._row.self_weight

    def _sent_bytes(self, buffers: Buffers) -> int:
        return sum(buffer.numel() * sent_dtype(buffer.dtype, self._compression).itemsize for buffer in buffers)

    def _count(self, nbytes: int, messages: int) -> None:
        """Add that each out-neighbor received so many bytes of this rank, and how long it waited."""
        traffic = self.traffic
        degree = len(self._row.destinations)
        traffic.bytes += degree * nbytes
        traffic.messages += messages
        traffic.neighbors += degree
        traffic.waited = self._waited()

    def _count_slices(self, buffers: Buffers, messages: int) -> None:
        """Add an average by slices; shared memory counts as the messages that it replaces."""
        for index, buffer in enumerate(buffers):
            sent = volume(self._topology, as_real(buffer).numel(), buffer.dtype, self._compression)
            self.traffic.bytes += int(sent.bytes[self.world.rank])
            if index == 0:
                self.traffic.neighbors += int(sent.neighbors[self.world.rank])
        self.traffic.messages += messages
        self.traffic.waited = self._waited()

    def _waited(self) -> float:
        if self.choice.group:
            return self.choice.group.waited
        bound = self.transport.waited if self.bound else 0
        if self._bound_routes is not self._routes:
            bound += self._bound_routes.waited
        return self._messages.waited + self._compressed.waited + self._routes.waited + bound

    def _connect(self, routes: Routes, direct: Transport, round: int, epoch: int) -> None:
        # Errors are raised, and failures of ranks noticed, when that round comes.
        with contextlib.suppress(ValueError, RuntimeError):
            topology = self._of_ranks(round, epoch)
            routes.find(topology, direct).connect(topology)

    def join(self) -> None:
        """Wait for the communicator that is being built: MPI's calls on a communicator have one order on all ranks."""
        if self._next_graph is not None:
            result_of(self._next_graph)
            self._next_graph = None

    def _describe_wait(self) -> Waiting:
        assert self._topology is not None
        row = self._row
        ranks = sorted({*row.sources.tolist(), *row.destinations.tolist()})
        if self._carrier is self._routes.groups:
            ranks = self._routes.groups.peers
        graph = f"{self._topology.name!r} of groups" if self._groups else repr(self._topology.name)
        return Waiting(ranks, f"in round {self._round} of graph {graph} (optimizer.step)")

    def free(self) -> None:
        """End what goes on in the background and free the graph communicators; parameters stay where they are."""
        if self.thread:
            self.thread.free()
        self._next_graph = None
        self.graphs.free()
        self._free_bound()
