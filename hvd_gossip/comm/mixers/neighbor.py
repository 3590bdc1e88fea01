"""Gossip over MPI: the mixer that holds this rank's row of W(t)."""

from __future__ import annotations

import contextlib
from bisect import bisect_right
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import lru_cache, partial
from itertools import accumulate
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.comm.mixers.background import BackgroundAverage
from hvd_gossip.comm.mixers.base import RankMixer, check_schedule
from hvd_gossip.comm.mixers.packed import PackedMeans
from hvd_gossip.comm.runtime import progress_thread
from hvd_gossip.comm.runtime.progress_thread import BufferProgress, ProgressThread, result_of
from hvd_gossip.comm.runtime.stall import Waiting
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport import allreduce, base
from hvd_gossip.comm.transport.base import Transport
from hvd_gossip.comm.transport.batches import BatchBackend, mean_by, mean_steps
from hvd_gossip.comm.transport.binding import bind_parameters, use_shared_memory
from hvd_gossip.comm.transport.choice import TransportChoice
from hvd_gossip.comm.transport.cliques import CliqueTransport
from hvd_gossip.comm.transport.dist_graph import CACHED_GRAPHS, DistGraphs
from hvd_gossip.comm.transport.groups import GroupTransport
from hvd_gossip.comm.transport.messages import NeighborAverage
from hvd_gossip.comm.transport.routes import Routes, direct_transport
from hvd_gossip.comm.transport.slots import SlotExchange, compressed_average
from hvd_gossip.graphs import Row, Schedule, Topology
from hvd_gossip.graphs.families.changing_peers import ShuffledSchedule
from hvd_gossip.graphs.families.grouped import GroupedSchedule
from hvd_gossip.graphs.topologies.derived import GroupMeans, is_sliced
from hvd_gossip.mixing.base import Average, Buffers, Compressor, check_exact, check_messages, copy_to, lacks_neighbors
from hvd_gossip.mixing.dtypes import as_real, sent_bytes
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.packed_means import Packed, count_packed_mean
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.mixing.volumes import volume
from hvd_gossip.mixing.work import Work
from hvd_gossip.utils.profiling import profile_range, profiled

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

__all__ = ["NeighborMixer"]


class Channel:
    """The transports for one kind of vector: the bound parameters, or all other vectors.

    Args:
        direct: exchanges whole vectors along the edges of a graph.
        routes: the transports for graphs that are cheaper to average slice by slice.

    Attributes:
        current: the transport for the graph of this round.
    """

    def __init__(self, direct: Transport, routes: Routes) -> None:
        self.direct = direct
        self.routes = routes
        self.current = direct

    def prepare(self, topology: Topology, row: Row, has_slices: bool) -> None:
        """Choose the transport for a graph."""
        self.current = self.routes.find(topology, self.direct) if has_slices else self.direct
        self.current.prepare(topology, row)

    def connect(self, schedule: Schedule, round: int, epoch: int) -> None:
        """Build the communicator of a later round."""
        # Errors are raised, and failures of ranks noticed, when that round comes.
        with contextlib.suppress(ValueError, RuntimeError):
            topology = schedule(round, epoch)
            self.routes.find(topology, self.direct).connect(topology)


class NeighborMixer(RankMixer):
    """`x_i <- sum_j W[i, j](t) x_j` on graphs that follow the schedule.

    Neighbors on the same node read bound parameters directly from shared memory. Everything else travels by
    neighborhood collectives on graph communicators, unless NCCL or Gloo is chosen, which then carry everything. Where
    W is a dense lattice, is made of cliques or takes the means of groups, vectors travel slice by slice.

    A background average uses the same transport as a blocking one, so overlap does not change a bit of the result.

    Args:
        world: the ranks.
        schedule: round -> graph, for as many replicas as there are ranks, or groups.
        compression: the dtype that exchanged values are rounded to: torch.bfloat16, torch.float16, or None.
            `x_i <- x_i + sum_j W[i, j] (Q(x_j) - Q(x_i))` keeps the mean over all replicas, and equal replicas too.
        chunk_bytes: the most bytes that one call sends to one neighbor. The default depends on the network.
        shared_memory: whether ranks of a node read each other's memory (default: the environment variable
            HVD_GOSSIP_SHARED_MEMORY, or yes).
        node: the ranks that share this rank's memory (default: those of its node).
        choice: selects MPI, NCCL or Gloo. It is read now and at each `bind` (default: MPI).
        groups: the number of ranks in each group, if `schedule` connects groups of consecutive ranks.
        overlap: whether `start` runs averages in the background.

    Attributes:
        bound: the buffers of the parameters, if `bind` has given them a transport of their own.
        graphs: the graph communicators for all other vectors.
        thread: runs background averages and builds communicators ahead. None if MPI allows no second thread.

    Raises:
        ValueError: on every rank, when the schedule is for another number of ranks or differs between ranks.
    """

    bound: Buffers | None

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
        overlap: bool = False,
    ) -> None:
        self.size = world.size
        self.traffic = Traffic()
        self.world = world
        self._compression = compression
        self._nodes = tuple(world.nodes())
        self._is_remote = np.array(self._nodes) != self._nodes[world.rank]
        self._groups = groups
        self._overlap = overlap
        self._follow_schedule(schedule)
        self._chunk_bytes = chunk_bytes or base.chunk_bytes(world)
        shared = world.run_collectively(lambda: use_shared_memory(shared_memory))
        # Groups send slices to each other, and would not read a published copy.
        self._node = (node or world.node) if shared and not groups else None
        self.graphs = DistGraphs(world)
        self.choice = choice or TransportChoice(world)
        self.thread = ProgressThread() if progress_thread.is_allowed() else None
        name = world.unique_name("mixer")
        self._packed = PackedMeans(self.graphs, self.traffic, self.thread, f"{name} packed")
        self._follow_choice()
        self.unbind()
        self._overlap_routes: Routes | None = None
        self._connecting: Future | None = None
        # Schedules with a period use the same few graphs again and again.
        self._row_of = lru_cache(maxsize=CACHED_GRAPHS)(lambda topology: topology.row(world.rank))
        self._topology: Topology | None = None
        self._row: Row
        self._next_round: tuple[Schedule, int, int]
        self._is_sliced = False
        self._has_blocks = False
        self._round = 0
        self._rounds_begun = 0
        self._waiting_for = world.stall_reporter.context(name, lambda: self._rounds_begun, self._describe_wait)
        self._sums: allreduce.Sums | None = None
        if overlap and self.thread and not world.may_lose_ranks:
            # Global averages get their own communicator, because the script may call allreduce in the meantime.
            self._sums = allreduce.Sums(world, world.unique_name("sums"))
        world.register_cleanup(self.free)

    # Transports

    def _follow_choice(self) -> None:
        """Create the transports for vectors that are not bound."""
        group = self.choice.group
        self._chosen = group, self.choice.is_direct
        self._average = NeighborAverage(self._chunk_bytes, self._compression, self.world.latency, self.choice.is_direct)
        self._pooled = self._pool()
        direct = direct_transport(self.graphs, self._average, group)
        self._vectors = Channel(direct, Routes(self.graphs, self._average, group))
        self._slots = SlotExchange(self.graphs, group, self._chunk_bytes)
        self._packed.use(group, self._chunk_bytes, self.choice.is_direct)

    def bind(self, parameters: FlatParameters) -> None:
        if self.size == 1:
            return
        self.wait_for_graph()
        self.traffic.time_on(parameters.buffers)
        if self.bound is not None:
            self._free_bound()
        if self._chosen != (self.choice.group, self.choice.is_direct):
            self._follow_choice()
            self.unbind()
        if self.choice.group:
            transport: Transport | None = direct_transport(self.graphs, self._average, self.choice.group)
        else:
            transport = bind_parameters(self.world, parameters, self._average, self._node, self._overlap)
        if transport:
            if self._overlap:
                # Ranks may average parameters and other vectors in different orders, so they share no communicator.
                self._overlap_routes = Routes(DistGraphs(self.world), self._average, self.choice.group)
            self._parameters = Channel(transport, self._overlap_routes or self._vectors.routes)
            self.bound = parameters.buffers
            self._bound_bytes = self._sent_bytes(self.bound)
        if self._topology:
            self._prepare(self._topology)

    def unbind(self) -> None:
        self.bound = None
        self._parameters = self._vectors
        self._spare: Buffers = ()
        self._running: list[BackgroundAverage] = []

    def _free_bound(self) -> None:
        """Free the communicators of the parameters, on all ranks together."""
        self._parameters.direct.free()
        if self._overlap_routes:
            self._overlap_routes.graphs.free()
            self._overlap_routes = None
        self.unbind()

    def transport_of(self, buffers: Buffers) -> Transport:
        """Return the transport that averages these buffers in this round."""
        return self._parameters.current if buffers is self.bound else self._vectors.current

    # The graph of a round

    def set_schedule(self, schedule: Schedule) -> None:
        self.wait_for_graph()
        self._follow_schedule(schedule)
        self._pooled = self._pool()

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

    def set_round(self, round: int, epoch: int) -> None:
        start = self.traffic.start()
        if self._connecting:
            self.wait_for_graph()
        self._round = round
        self._next_round = self._of_ranks, round + 1, epoch
        self._rounds_begun += 1
        topology, row = self._look_up(self._pooled(round), epoch)
        # Schedules return the same object for the same graph, so nothing is prepared twice.
        if topology is not self._topology:
            self._topology = topology
            self._row = row
            self._remote_degree = self._is_remote[row.destinations].tolist().count(True)
            self._prepare(topology)
        self.traffic.stop(start)

    def _look_up(self, round: int, epoch: int) -> tuple[Topology, Row]:
        """Return the graph of a round, and this rank's row of it."""
        if type(self._of_ranks) is not ShuffledSchedule:
            topology = self._of_ranks(round, epoch)
            return topology, self._row_of(topology)
        if round not in self._drawn:
            self._drawn = self._of_ranks.rows_ahead(round, self.world.rank)
        return self._drawn[round]

    def _prepare(self, topology: Topology) -> None:
        self._is_sliced = is_sliced(topology, self._compression is not None) or isinstance(topology, GroupMeans)
        self._vectors.prepare(topology, self._row, self._is_sliced)
        if self.bound is not None:
            self._parameters.prepare(topology, self._row, self._is_sliced)
        if self._vectors.current.layout:
            self._has_blocks = True

    def _close_blocks(self) -> None:
        """Close NCCL's communicators of the last lattice. That is collective, so it waits for a round that mixes."""
        self._has_blocks = False
        if self.choice.group:
            BatchBackend(self.choice.group).use_blocks(b"", None)

    def _connect_ahead(self, buffers: Buffers) -> None:
        """After an average, build the next round's communicator while this rank computes."""
        is_bound = buffers is self.bound
        # Building a communicator is collective, so all ranks must begin it at the same point of the step. With
        # overlap, they may start their other averages at different times, and only that of the parameters will do.
        is_common_point = is_bound or not self._overlap
        if self.schedule.period != 1 and is_common_point and self.thread:
            # This is chosen here, because `unbind` may replace it before the thread runs, on some ranks only.
            channel = self._parameters if is_bound else self._vectors
            self._connecting = self.thread.submit(channel.connect, *self._next_round)

    def wait_for_graph(self) -> None:
        """Wait for the communicator that is being built: MPI's calls on a communicator have one order on all ranks."""
        if self._connecting is not None:
            result_of(self._connecting)
            self._connecting = None

    # Blocking averages

    def mix(self, buffers: Buffers) -> None:
        if self.size == 1 or self._topology is None:
            return
        transport = self.transport_of(buffers)
        if self._running:
            self._wait_until_free(transport)
        self.world.check_in_use()
        with profile_range("exchange"):
            start = self.traffic.start()
            if self._connecting:
                self.wait_for_graph()
            with self._waiting_for:
                if self._has_blocks and not transport.layout:
                    self._close_blocks()
                messages = transport.average(buffers, buffers)
            self.traffic.stop(start)
        self._count_average(buffers, messages)
        if transport.has_connections:
            self._connect_ahead(buffers)

    def allreduce_mean(self, buffers: Buffers) -> None:
        self._wait_until_free(None)
        if self._sums is None or self.choice.group:
            self.wait_for_graph()
            allreduce.mean_buffers(self.world, buffers, self.traffic, mean_by(self.choice.group))
            return
        self.world.check_in_use()
        with self.traffic.timed():
            self._run_mean(buffers, buffers)
        self._count_mean(buffers)

    def start_packed(self, packed: Packed, in_background: bool = False) -> Work:
        self.world.check_in_use()
        work = self._packed.start(packed, in_background)
        work.then(lambda _: self._count_packed(packed))
        return work

    # Single neighbors

    def self_weight(self) -> float:
        return self._row.self_weight

    def neighbor_weights(self) -> Tensor:
        if self._groups:
            raise lacks_neighbors(self)
        # A rank that steps alone after a failure has not begun a round.
        topology = self._topology or self.schedule(0)
        weights = self._row_of(topology).source_weights
        return torch.from_numpy(np.pad(weights, (0, topology.degree - len(weights))))[:, None]

    def mix_compressed(self, buffers: Buffers, compressor: Compressor, seed: int) -> tuple[list[Tensor], list[Tensor]]:
        payloads = [compressor.encode(x.cpu(), seed + index) for index, x in enumerate(buffers)]
        own = []
        averages = []
        for index, (x, rows) in enumerate(zip(buffers, self.neighbor_allgather(payloads), strict=True)):
            decoded, average = compressed_average(self._row, x, payloads[index], rows, compressor, seed + index)
            own.append(decoded.to(x.device))
            averages.append(average.to(x.device))
        return own, averages

    def neighbor_allgather(self, buffers: Buffers) -> list[Tensor]:
        check_messages(buffers, ())
        received = self._exchange_slots(buffers)
        for buffer, rows in zip(buffers, received, strict=True):
            rows[len(self._row.sources) :] = buffer
        return received

    def neighbor_alltoall(self, messages: Buffers) -> list[Tensor]:
        assert self._topology is not None
        check_messages(messages, (self._topology.degree,))
        return self._exchange_slots(messages)

    @profiled("exchange")
    def _exchange_slots(self, messages: Buffers) -> list[Tensor]:
        """Send vectors to all neighbors, or the rows of matrices to one each."""
        assert self._topology is not None
        if self._groups:
            raise lacks_neighbors(self)
        check_exact(self._compression)
        self.world.check_in_use()
        self._wait_until_free(self._vectors.current)
        with self.traffic.timed(), self._waiting_for:
            self.wait_for_graph()
            received = [self._slots.exchange(self._topology, self._row, message) for message in messages]
        sizes = [message.shape[-1] * message.itemsize for message in messages]
        pieces = sum(-(-size // self._chunk_bytes) for size in sizes)
        self._count_edges(sum(sizes), len(self._row.destinations) * pieces)
        return received

    # Background averages

    def why_blocking(self, average: Average) -> str | None:
        if not self._overlap:
            return super().why_blocking(average)
        if self.bound is None:
            return "no parameters are bound to the mixer"
        if self.choice.group:
            return None
        if self.thread is None:
            return progress_thread.NOT_ALLOWED
        if average.is_global and self._sums is None:
            return "an average over all ranks has to block with on_failure"
        return None

    def start(self, average: Average, out: Buffers | None = None) -> Work:
        if self.why_blocking(average):
            return super().start(average, out)
        self.wait_for_graph()
        x = average.buffers
        is_bound = x is self.bound
        if is_bound and out is None and not any(work.buffers is x for work in self._running):
            # Neighbors read a published copy, so the model can go on using the parameters.
            with self.traffic.timed(), self._waiting_for:
                source = self._parameters.direct.publish(x)
            self._spare = self._spare or [torch.empty_like(buffer) for buffer in x]
            out = self._spare
        elif out is None or (is_bound and out is not x):
            x = source = out = copy_to(out, x)
        else:
            source = x
        transport = None if average.is_global else self.transport_of(x)
        work = BackgroundAverage(x, source, out, transport, self.traffic, self._release, self._complete)
        self._submit(work)
        self._running.append(work)
        return work

    def _submit(self, work: BackgroundAverage) -> None:
        if group := self.choice.group:
            if work.transport:
                if self._has_blocks and not work.transport.layout:
                    with self._waiting_for:
                        self._close_blocks()
                steps = work.transport.steps(work.source, work.result)
            else:
                steps = mean_steps(group, work.source, work.result)
            work.enqueue(group, steps, self._waiting_for)
            return
        assert self.thread
        if work.transport:
            work.submit(self.thread, partial(self._run_average, work.transport, work.source, work.result))
        else:
            work.submit(self.thread, lambda _: self._run_mean(work.source, work.result))

    def _run_average(self, transport: Transport, x: Buffers, out: Buffers, progress: BufferProgress) -> int:
        with profile_range("exchange"), self._waiting_for:
            return transport.average(x, out, progress)

    @profiled("exchange")
    def _run_mean(self, x: Buffers, out: Buffers) -> int:
        assert self._sums
        for buffer, mean in zip(x, out, strict=True):
            self._sums.mean_(mean.copy_(buffer))
        return 0

    def _release(self, work: BackgroundAverage) -> bool:
        if work in self._running:
            self._running.remove(work)
        return self.bound is not None

    def _complete(self, work: BackgroundAverage, messages: int) -> None:
        if work.transport:
            self._count_average(work.buffers, messages)
            if work.transport.has_connections:
                self._connect_ahead(work.buffers)
        else:
            self._count_mean(work.buffers)

    def _wait_until_free(self, transport: Transport | None) -> None:
        """Wait for the background averages on a transport, which carries one at a time."""
        for work in self._running:
            if work.transport is transport:
                work.wait_for_transport()

    # Traffic and stall reports

    def _sent_bytes(self, buffers: Buffers) -> int:
        return sum(sent_bytes(buffer, self._compression) for buffer in buffers)

    def _count_average(self, buffers: Buffers, messages: int) -> None:
        """Add an average with neighbors to the traffic; shared memory counts as the messages that it replaces."""
        if not self._is_sliced:
            self._count_edges(self._bound_bytes if buffers is self.bound else self._sent_bytes(buffers), messages)
            return
        for index, buffer in enumerate(buffers):
            sent = volume(self._topology, as_real(buffer).numel(), buffer.dtype, self._compression, self._nodes)
            self.traffic.bytes += int(sent.bytes[self.world.rank])
            self.traffic.inter_node_bytes += int(sent.inter_node_bytes[self.world.rank])
            if index == 0:
                self.traffic.neighbors += int(sent.neighbors[self.world.rank])
        self.traffic.messages += messages
        self._count_waits()

    def _count_edges(self, nbytes: int, messages: int) -> None:
        """Add `nbytes` for each out-neighbor to the traffic."""
        degree = len(self._row.destinations)
        self.traffic.bytes += degree * nbytes
        self.traffic.inter_node_bytes += self._remote_degree * nbytes
        self.traffic.messages += messages
        self.traffic.neighbors += degree
        self._count_waits()

    def _count_mean(self, buffers: Buffers) -> None:
        for buffer in buffers:
            self.traffic.count_allreduce(buffer, self.size)

    def _count_packed(self, packed: Packed) -> None:
        count_packed_mean(self.traffic, packed, self.size, self._nodes)
        self._count_waits()

    def _count_waits(self) -> None:
        self.traffic.waited = self._waiting_for.waited + self._packed.waiting_for.waited

    def _describe_wait(self) -> Waiting:
        assert self._topology is not None
        if isinstance(self._vectors.current, GroupTransport | CliqueTransport):
            ranks = self._vectors.current.peers
        else:
            ranks = sorted({*self._row.sources.tolist(), *self._row.destinations.tolist()})
        graph = f"{self._topology.name!r} of groups" if self._groups else repr(self._topology.name)
        return Waiting(ranks, f"in round {self._round} of graph {graph} (optimizer.step)")

    def free(self) -> None:
        """End all background work and free the graph communicators. The parameters stay where they are."""
        if self.thread:
            self.thread.free()
        self._connecting = None
        self.graphs.free()
        self._free_bound()
