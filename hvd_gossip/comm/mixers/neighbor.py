"""Gossip over MPI: the mixer that holds this rank's row of W(t)."""

from __future__ import annotations

import contextlib
import time
from concurrent.futures import Future, wait
from functools import lru_cache, partial
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from hvd_gossip.comm.runtime import progress_thread
from hvd_gossip.comm.runtime.progress_thread import BufferProgress, ProgressThread, result_of
from hvd_gossip.comm.runtime.stall import Waiting
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport import allreduce, chunks
from hvd_gossip.comm.transport.binding import bind_parameters, use_shared_memory
from hvd_gossip.comm.transport.bound_average import BoundAverage
from hvd_gossip.comm.transport.compressed import CompressedAverage
from hvd_gossip.comm.transport.dist_graph import DistGraphs
from hvd_gossip.comm.transport.neighbor import NeighborAverage
from hvd_gossip.graphs import Row, Schedule, Topology
from hvd_gossip.graphs.schedules import fingerprint
from hvd_gossip.mixing.base import Buffers, Compressor, IdentityMixer
from hvd_gossip.mixing.dtypes import sent_dtype
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.traffic import Traffic

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

__all__ = ["NeighborMixer", "check_schedule"]


class NeighborMixer:
    """`x_i <- sum_j W[i, j](t) x_j` on graphs that follow the schedule.

    Neighbors on the same node read bound parameters directly from shared memory. Everything else travels by
    neighborhood collectives on graph communicators.

    Args:
        world: the ranks.
        schedule: round -> graph, for as many replicas as there are ranks.
        compression: the dtype that exchanged values are rounded to: torch.bfloat16, torch.float16, or None.
            `x_i <- x_i + sum_j W[i, j] (Q(x_j) - Q(x_i))` keeps the mean over all replicas, and equal replicas too.
        chunk_bytes: at most so many bytes go to one neighbor in one call (default: by what lies between the ranks).
        shared_memory: whether ranks of a node read each other's memory (default: the environment variable
            HVD_GOSSIP_SHARED_MEMORY, or yes).
        node: the ranks that share this rank's memory (default: those of its node).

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
    ) -> None:
        check_schedule(world, schedule)
        self.size, self.schedule, self.traffic = world.size, schedule, Traffic()
        self._world, chunk_bytes = world, chunk_bytes or chunks.chunk_bytes(world)
        self._average = NeighborAverage(chunk_bytes, compression)
        self._compressed = CompressedAverage(chunk_bytes)
        shared = world.run_collectively(lambda: use_shared_memory(shared_memory))
        self._node = (node or world.node) if shared else None
        self._bound: BoundAverage | None = None
        self.graphs = DistGraphs(world)
        self._thread, self._has_thread = ProgressThread(), progress_thread.is_allowed()
        self._pending: Future | None = None
        self._overlaps = self._is_aside = False
        self._progress = BufferProgress()
        self._next_graph: Future | None = None
        # Schedules with a period use the same few graphs again and again.
        self._row_of = lru_cache(maxsize=16)(lambda topology: topology.row(world.rank))
        self._topology: Topology | None = None
        self._row: Row
        self._round = self._epoch = self._mixes = 0
        self._waiting_for = world.stall_reporter.context(
            world.unique_name("mixer"), lambda: self._mixes, self._describe_wait
        )
        world.register_cleanup(self.free)

    @property
    def is_pending(self) -> bool:
        """Whether `start_mix` has started an average that `mix` has not finished."""
        return self._pending is not None

    def bind(self, parameters: FlatParameters, overlap: bool = False) -> None:
        """Move parameters to where they are mixed at the least cost; `start_mix` needs `overlap`."""
        if self.size > 1:
            self.cancel()
            self._join()
            self._free_bound()
            self._bound = bind_parameters(self._world, parameters, self._average, self._node, overlap)
            self._overlaps = overlap
            if self._bound and self._topology:
                self._bound.prepare(self._topology, self._row)

    def unbind(self) -> None:
        """Let go of the parameters and of their copies; a rank may call it alone."""
        # Requests that a failure has left behind go on using their memory.
        if not self.is_pending and not (self._world.recovery and self._world.recovery.has_failed):
            self._bound = None

    def set_schedule(self, schedule: Schedule) -> None:
        """Follow another schedule from the next `set_round` on, on all ranks alike."""
        self._join()
        check_schedule(self._world, schedule)
        self.schedule = schedule

    def set_round(self, round: int, epoch: int) -> None:
        """Make W(t) the mixing matrix of this round.

        Raises:
            ValueError: an exchange of another round or epoch is under way.
        """
        if self._pending is not None:
            check_pending((self._round, self._epoch), (round, epoch))
            return
        start = time.perf_counter()
        self._join()
        self._round, self._epoch, self._mixes = round, epoch, self._mixes + 1
        # Schedules return the same object for the same graph, so nothing is prepared twice.
        topology = self.schedule(round, epoch)
        if topology is not self._topology:
            self._topology, self._row = topology, self._row_of(topology)
            if self._bound:
                self._bound.prepare(topology, self._row)
        self.traffic.seconds += time.perf_counter() - start

    def start_mix(self, buffers: Buffers, in_place: bool = False) -> None:
        """Start `mix` of bound parameters in the background; in place, they must not be used until it is called.

        Of other buffers, or where MPI may not be called from a second thread, `mix` does everything.
        """
        bound, can_start = self._bound, self._overlaps and self._has_thread and self._pending is None
        if can_start and bound and buffers is bound.parameters.buffers:
            self._world.exchange(partial(self._start, bound, not in_place))

    def _start(self, bound: BoundAverage, aside: bool) -> None:
        self._join()
        if aside:
            with self.traffic.timed(), self._waiting_for:
                bound.publish()
        self._progress = progress = BufferProgress()
        self._is_aside = aside
        self._pending = self._thread.submit(progress.run, self._mix_in_background, bound, progress, aside)

    def _mix_in_background(self, bound: BoundAverage, progress: BufferProgress, aside: bool) -> int:
        with self._waiting_for:
            return bound.mix(progress, aside)

    def wait_ready(self, buffer: int, length: int) -> bool:
        """Wait until the first `length` values of a buffer are mixed; return False if no mix was started."""
        with self.traffic.timed(), progress_thread.delegated():
            return self._pending is not None and self._progress.wait(buffer, length)

    def cancel(self) -> None:
        """Let what `start_mix` has started end; what it has written aside is not used."""
        pending, self._pending = self._pending, None
        if pending is not None:
            self._world.exchange(partial(result_of, pending))
            # After a failure nothing above has waited, and the thread may still write to the parameters.
            wait([pending])

    def mix(self, buffers: Buffers) -> None:
        """Replace x by `W(t) x` in place, for each buffer."""
        if self.size > 1 and self._topology is not None:
            with self._waiting_for:
                self._world.exchange(lambda: self._mix(buffers))
            if self._pending is not None and self._bound and buffers is self._bound.parameters.buffers:
                self.cancel()

    def _mix(self, buffers: Buffers) -> None:
        start, bound = time.perf_counter(), self._bound
        self._join()
        if bound is not None and buffers is bound.parameters.buffers:
            # Both ways run the same code: overlap changes no bit of the result.
            pending, self._pending = self._pending, None
            messages = bound.mix() if pending is None else result_of(pending)
            if pending is not None and self._is_aside:
                bound.take()
            graphs = bound.graphs
        else:
            messages, graphs = self._mix_messages(buffers), self.graphs
        self.traffic.seconds += time.perf_counter() - start
        compression, nbytes = self._average.compression, 0
        for buffer in buffers:
            nbytes += buffer.numel() * sent_dtype(buffer.dtype, compression).itemsize
        self._count(nbytes, messages)
        if self.schedule.period != 1 and graphs is not None and self._has_thread:
            # The next round's communicator is built while this rank computes; another epoch may make it useless.
            self._next_graph = self._thread.submit(self._build_graph, graphs, self._round + 1, self._epoch)

    def allreduce_mean(self, buffers: Buffers) -> None:
        """Replace x by `11^T/n x` in place, whatever the graph."""
        self._join()
        self._world.exchange(lambda: allreduce.mean_buffers(self._world, buffers, self.traffic))

    def mix_compressed(self, buffers: Buffers, compressor: Compressor, seed: int) -> tuple[list[Tensor], list[Tensor]]:
        """Return C(x) and W(t) C(x); only C(x) is sent."""
        results = self._world.exchange(lambda: self._mix_compressed(buffers, compressor, seed))
        return results or IdentityMixer(self.size, self.traffic).mix_compressed(buffers, compressor, seed)

    def _mix_compressed(self, buffers: Buffers, compressor: Compressor, seed: int) -> tuple[list[Tensor], list[Tensor]]:
        assert self._topology is not None
        with self.traffic.timed(), self._waiting_for:
            self._join()
            graph, row = self.graphs[self._topology], self._row
            results = [
                self._compressed.average(graph, row, b.cpu(), compressor, seed + i) for i, b in enumerate(buffers)
            ]
        sizes = [len(result.payload) for result in results]
        pieces = sum(-(-size // self._compressed.chunk_bytes) for size in sizes)
        self._count(sum(sizes), len(row.destinations) * pieces)
        pairs = list(zip(results, buffers, strict=True))
        return [result.own.to(b.device) for result, b in pairs], [result.average.to(b.device) for result, b in pairs]

    def self_weight(self) -> float:
        """Return `W[i, i](t)`."""
        return self._row.self_weight

    def _mix_messages(self, buffers: Buffers) -> int:
        assert self._topology is not None
        graph = self.graphs[self._topology]
        pieces = sum(self._average.average(graph, self._row, buffer) for buffer in buffers)
        return pieces * len(self._row.destinations)

    def _count(self, nbytes: int, messages: int) -> None:
        """Add that each out-neighbor received so many bytes of this rank, and how long it waited."""
        traffic, degree = self.traffic, len(self._row.destinations)
        traffic.bytes += degree * nbytes
        traffic.messages += messages
        traffic.neighbors += degree
        traffic.waited = self._average.waited + self._compressed.waited + (self._bound.waited if self._bound else 0.0)

    def _build_graph(self, graphs: DistGraphs, round: int, epoch: int) -> None:
        # Errors are raised, and failures of ranks noticed, when that round comes.
        with contextlib.suppress(ValueError, RuntimeError):
            graphs[self.schedule(round, epoch)]

    def _join(self) -> None:
        """Wait for the communicator that is being built: MPI's calls on a communicator have one order on all ranks."""
        if self._next_graph is not None:
            result_of(self._next_graph)
            self._next_graph = None

    def _describe_wait(self) -> Waiting:
        assert self._topology is not None
        ranks = sorted({*self._row.sources.tolist(), *self._row.destinations.tolist()})
        return Waiting(ranks, f"in round {self._round} of graph {self._topology.name!r} (optimizer.step)")

    def _free_bound(self) -> None:
        if self._bound and self._bound.graphs:
            self._bound.graphs.free()
        self._bound = None

    def free(self) -> None:
        """End what goes on in the background and free the graph communicators; parameters stay where they are."""
        self._thread.free()
        self._pending = self._next_graph = None
        self.graphs.free()
        self._free_bound()


def check_schedule(world: World, schedule: Schedule, groups: int | None = None) -> None:
    """Check that a schedule fits the number of replicas and is the same everywhere.

    Args:
        world: the ranks.
        schedule: round -> graph.
        groups: the number of groups of ranks that the graph connects, or None where it connects single ranks.

    Raises:
        ValueError: on every rank.
    """
    size, replicas = (world.size, "ranks") if groups is None else (groups, "groups of ranks")
    world.raise_collectively(
        None
        if schedule.n == size
        else f"graph {schedule.name!r} is made for {schedule.n} replicas, but this job has {size} {replicas}"
    )
    world.check_same("the graph", schedule.name)
    world.check_same(f"graph {schedule.name!r}: the fingerprint of edges and weights", fingerprint(schedule))


def check_pending(started: tuple[int, int], requested: tuple[int, int]) -> None:
    """Check that the graph does not change under an exchange.

    Raises:
        ValueError: round or epoch differ.
    """
    if started != requested:
        raise ValueError(
            f"the exchange of round {started[0]} in epoch {started[1]} is under way, got round {requested[0]} in epoch "
            f"{requested[1]}: set the epoch, and load states, before the forward pass that follows"
        )
