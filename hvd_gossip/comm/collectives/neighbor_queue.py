"""Where neighbor operations are submitted.

One that has a name goes to the coordinator of all ranks. The others take place in the order of their calls, because a
round of the coordinator needs every rank: a pair needs two, and an average that is not compared needs its neighbors.
"""

from __future__ import annotations

import time
import weakref
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from hvd_gossip.comm.collectives import timeline
from hvd_gossip.comm.collectives.coordinator import Handle
from hvd_gossip.comm.collectives.matching import compare_next, compare_pair
from hvd_gossip.comm.collectives.operation import CollectiveError, Operation, Plan, Request
from hvd_gossip.comm.collectives.process_set import prepare_global_set
from hvd_gossip.comm.runtime import mpi as MPI, progress_thread
from hvd_gossip.comm.runtime.collective_checks import collective_error
from hvd_gossip.comm.runtime.progress_thread import ProgressThread
from hvd_gossip.comm.runtime.stall import StallContext, Waiting
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.base import chunk_bytes
from hvd_gossip.comm.transport.cliques import CliqueTransport
from hvd_gossip.comm.transport.dist_graph import DistGraphs
from hvd_gossip.comm.transport.messages import NeighborAverage
from hvd_gossip.comm.transport.mpi_backend import MpiBackend
from hvd_gossip.comm.transport.point_to_point import PointToPointAverage

__all__ = ["Channel", "NeighborQueue"]


class Channel:
    """Communicators on which operations take place one after the other, in the same order on all ranks.

    Args:
        ranks: the world.
        size: the bytes of a chunk.
    """

    def __init__(self, ranks: World, size: int) -> None:
        self.graphs = DistGraphs(ranks)
        self.average = NeighborAverage(size, latency=ranks.latency)
        self.slices = CliqueTransport(self.graphs, MpiBackend(size, ranks.latency), None)
        self.dynamic = PointToPointAverage(ranks.duplicate(), size)
        # Operations also run in the background, while the main thread uses the world's own communicator.
        self.checks = ranks.own_checks("neighbor operations")
        self._calls = 0
        self._calls_of_pairs = Counter[str]()

    def waiting_for(self, ranks: list[int], where: str) -> StallContext:
        """Return the stall context of an operation of all ranks."""
        self._calls += 1
        waiting = Waiting(ranks, where)
        return self.checks.stall_reporter.context("operation", lambda: self._calls, lambda: waiting)

    def waiting_for_peer(self, rank: int, where: str) -> StallContext:
        """Return the stall context of an operation with one other rank."""
        pair, calls = f"pair {sorted((rank, self.checks.rank))}", self._calls_of_pairs
        calls[pair] += 1
        return self.checks.stall_reporter.context(pair, lambda: calls[pair], lambda: Waiting([rank], where))


class NeighborQueue:
    """The communicators and the thread of neighbor operations.

    Args:
        ranks: the world; all its ranks create this together.
    """

    def __init__(self, ranks: World) -> None:
        size = chunk_bytes(ranks)
        # Operations with names take place when all ranks have asked for them, whatever those without wait for.
        self._in_order, self._by_name = Channel(ranks, size), Channel(ranks, size)
        self._named: weakref.WeakValueDictionary[tuple[str, str], Operation] = weakref.WeakValueDictionary()
        self._handles: weakref.WeakSet[Handle] = weakref.WeakSet()
        self._coordinator = prepare_global_set()
        self._pair_comm = ranks.duplicate()
        self._pair = PointToPointAverage(self._pair_comm, size)
        self._thread, self._has_thread = ProgressThread(), progress_thread.is_allowed()
        # Operations end before the communicators that they use.
        ranks.register_cleanup(self._thread.free)
        ranks.register_cleanup(lambda: self._finish(list(self._named.values())))

    @property
    def pending(self) -> int:
        """The number of handles that somebody holds and has not synchronized."""
        return sum(not handle.is_synchronized for handle in self._handles)

    def submit(
        self, kind: str, name: str | None, prepare: Callable[[], Plan], nonblocking: bool, compares: bool = True
    ) -> Any:
        """Run an operation of all ranks, once they ask for the same; an error on one rank is raised on all.

        Args:
            kind: the operation in one word.
            name: the same on all ranks; operations without a name are matched by their order.
            prepare: check the arguments; the plan acts on a `Channel`.
            nonblocking: whether a handle is returned, whose `synchronize` gives the result or the error.
            compares: whether ranks compare what they ask for.
        """
        if name is not None:
            return self._run_by_name(kind, name, lambda: self._with_channel(kind, prepare(), compares), nonblocking)
        operation, channel = Operation(kind, prepare), self._in_order
        if not compares:
            # Ranks without neighbors may leave out such a call, and their numbers of calls say nothing from then on.
            channel.checks.stall_reporter.name = None
            if operation.cause is not None:
                raise operation.cause

        def exchange() -> Any:
            if compares:
                refuse(compare_next(channel.checks, operation.request, operation.plan.row if operation.plan else None))
            return act(operation, channel)

        return self._run_in_order(operation, exchange, nonblocking)

    def submit_pair(self, kind: str, peer: int, prepare: Callable[[], Plan], nonblocking: bool) -> Any:
        """Run an operation with one other rank, as `submit` does with all; the plan acts on a `PointToPointAverage`."""
        operation = Operation(kind, prepare)

        def exchange() -> Any:
            with self._in_order.waiting_for_peer(peer, f"in {kind}"):
                # Pairs meet on a communicator of their own, in the order of their calls.
                refuse(compare_pair(self._pair_comm, peer, operation.request))
                return act(operation, self._pair)

        return self._run_in_order(operation, exchange, nonblocking)

    def _run_in_order(self, operation: Operation, exchange: Callable[[], Any], nonblocking: bool) -> Any:
        MPI.check_not_forked()
        if self._has_thread and (nonblocking or not self._thread.is_idle):
            self._thread.submit(complete, operation, exchange)
        else:
            complete(operation, exchange)
            # An interrupt or an error in the caller's own thread is not kept for later.
            operation.wait()
        return self._track(Handle(operation)) if nonblocking else operation.wait()

    def _run_by_name(self, kind: str, name: str, prepare: Callable[[], Plan], nonblocking: bool) -> Any:
        if (earlier := self._named.get((kind, name))) is not None:
            # Operations of one name are matched by their order.
            self._finish([earlier])
        operation = self._coordinator.submit(kind, name, prepare)
        if not nonblocking:
            return self._coordinator.wait(operation)
        self._named[kind, name] = operation
        self._coordinator.start(operation)
        return self._track(Handle(operation, self._coordinator))

    def _with_channel(self, kind: str, plan: Plan, compares: bool) -> Plan:
        """Return a plan as the coordinator takes it, which has no channel and compares no edges."""

        def exchange(comm: Any) -> Any:
            if compares and plan.row is not None:
                refuse(compare_next(self._by_name.checks, Request(kind, plan.text), plan.row))
            return plan.act(self._by_name)

        return plan._replace(act=exchange)

    def _finish(self, named: list[Operation]) -> None:
        """Complete operations that neighbors may be in the middle of; their errors belong to their handles."""
        for operation in named:
            with suppress(ValueError):
                self._coordinator.wait(operation)

    def _track(self, handle: Handle) -> Handle:
        self._handles.add(handle)
        return handle


def refuse(error: str | None) -> None:
    """Raise what a comparison has found, if anything."""
    if error is not None:
        raise collective_error(error, CollectiveError)


def act(operation: Operation, transport: Channel | PointToPointAverage) -> Any:
    """Exchange the values of an operation that its ranks agree on."""
    assert operation.plan
    begin = time.monotonic()
    value = operation.plan.act(transport)
    timeline.record(operation.request.kind, operation, begin)
    return value


def complete(operation: Operation, exchange: Callable[[], Any]) -> None:
    """End an operation with the value or the error of its exchange."""
    try:
        value = exchange()
    except BaseException as error:
        operation.fail(error)
    else:
        operation.succeed(value)
