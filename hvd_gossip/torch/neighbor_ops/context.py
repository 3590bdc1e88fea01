"""What neighbor operations share: the graph, communicators, handles, and the order in which operations run."""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import lru_cache
from typing import Any, NamedTuple

from torch import Tensor

from hvd_gossip.comm.collectives.coordinator import Coordinator
from hvd_gossip.comm.collectives.global_set import prepare_global_set
from hvd_gossip.comm.collectives.operation import Operation, Plan
from hvd_gossip.comm.runtime import collective_checks, progress_thread, world
from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks
from hvd_gossip.comm.runtime.progress_thread import ProgressThread
from hvd_gossip.comm.runtime.stall import StallContext, Waiting
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport import operation_signature
from hvd_gossip.comm.transport.chunks import chunk_bytes
from hvd_gossip.comm.transport.dist_graph import DistGraphs
from hvd_gossip.comm.transport.neighbor import NeighborAverage
from hvd_gossip.comm.transport.operation_signature import OperationSignature
from hvd_gossip.comm.transport.point_to_point import PointToPointAverage
from hvd_gossip.graphs import Topology, from_networkx, schedule
from hvd_gossip.graphs.topologies.networkx_view import NetworkxView
from hvd_gossip.utils.user_warning import warn_user

__all__ = [
    "Channel",
    "Handle",
    "NeighborContext",
    "Pending",
    "PreparedOperation",
    "fingerprint_of",
    "operations",
    "poll",
    "static_topology",
    "synchronize",
]


class Handle:
    """An operation that runs while this rank computes.

    Args:
        future: of its result; `done` and `result` suffice.
    """

    def __init__(self, future: Any) -> None:
        self.future = future


class Pending(NamedTuple):
    """An operation that somebody may wait for.

    Attributes:
        coordinator: where it has been submitted.
        operation: itself.
    """

    coordinator: Coordinator
    operation: Operation

    def done(self) -> bool:
        """Return whether `result` does not wait."""
        return self.coordinator.poll(self.operation)

    def result(self) -> Any:
        """Wait for the result, or raise the error."""
        return self.coordinator.wait(self.operation)


class Channel:
    """Communicators on which operations take place one after the other, in the same order on all ranks.

    Args:
        ranks: the world.
        size: the bytes of a chunk.
    """

    def __init__(self, ranks: World, size: int) -> None:
        self.graphs = DistGraphs(ranks)
        self.average, self.dynamic = NeighborAverage(size), PointToPointAverage(ranks.duplicate(), size)
        # Operations also run in the background, while the main thread uses the world's own communicator.
        self.checks = CollectiveChecks(ranks.duplicate(), ranks.name and ranks.unique_name("neighbor operations"))
        self._calls = 0

    def waiting_for(self, ranks: list[int], where: str) -> StallContext:
        """Return the stall context of an operation of all ranks."""
        self._calls += 1
        waiting = Waiting(ranks, where)
        return self.checks.stall_reporter.context("operation", lambda: self._calls, lambda: waiting)


class PreparedOperation(NamedTuple):
    """An operation whose arguments are right as far as one rank can tell.

    Attributes:
        signature: what other ranks have to ask for too.
        action: does it on a channel.
    """

    signature: OperationSignature
    action: Callable[[Channel], Tensor]


class NeighborContext:
    """The communicators and the thread of neighbor operations on the ranks of a world.

    Args:
        ranks: the world.

    Attributes:
        topology: the graph of operations that name none.
        machine_topology: that of machines, once it has been set.
        pending: handles that somebody holds and has not synchronized.
    """

    def __init__(self, ranks: World) -> None:
        self.world = ranks
        self.topology: Topology = static_topology("exponential", ranks.size)
        self.machine_topology: Topology | None = None
        self._warnings: set[str] = set()
        self.pending: weakref.WeakSet[Handle] = weakref.WeakSet()
        size = chunk_bytes(ranks)
        # Operations with names take place when all ranks have asked for them, whatever those without wait for.
        self._in_order, self._by_name = Channel(ranks, size), Channel(ranks, size)
        self._named: weakref.WeakValueDictionary[tuple[str, str], Operation] = weakref.WeakValueDictionary()
        self._coordinator = prepare_global_set()
        self.pair_comm = ranks.duplicate()
        self.pair = PointToPointAverage(self.pair_comm, size)
        self._thread, self._has_thread = ProgressThread(), progress_thread.is_allowed()
        self._pairs = Counter[str]()
        # Operations end before the communicators that they use.
        ranks.register_cleanup(self._thread.free)
        ranks.register_cleanup(self._finish_named)

    def _finish_named(self) -> None:
        """Complete operations with names that nobody has waited for: neighbors may be in the middle of them."""
        for operation in list(self._named.values()):
            with suppress(ValueError):
                self._coordinator.wait(operation)

    def run_collectively(
        self,
        kind: str,
        name: str | None,
        prepare: Callable[[], PreparedOperation],
        nonblocking: bool,
        compares: bool = True,
    ) -> Any:
        """Run an operation of all ranks, once they ask for the same; an error on one rank is raised on all.

        Args:
            kind: the operation in one word.
            name: the same on all ranks; operations without a name are matched by their order.
            prepare: check the arguments.
            nonblocking: whether a handle is returned, whose `synchronize` gives the result or the error.
            compares: whether ranks compare what they ask for.
        """
        if name is not None:
            return self._run_by_name(kind, name, prepare, nonblocking, compares)
        if not compares:
            # Ranks without neighbors may leave out such a call, and their numbers of calls say nothing from then on.
            self._in_order.checks.stall_reporter.name = None
        prepared, error, cause = collective_checks.run(prepare)
        if cause is not None and not compares:
            raise cause

        def run() -> Tensor:
            if compares:
                try:
                    operation_signature.compare(self._in_order.checks, prepared and prepared.signature, error)
                except ValueError as raised:
                    raise raised from cause
            return prepared.action(self._in_order)

        return self.run(run, nonblocking)

    def _run_by_name(
        self, kind: str, name: str, prepare: Callable[[], PreparedOperation], nonblocking: bool, compares: bool
    ) -> Any:
        if (earlier := self._named.get((kind, name))) is not None:
            # Operations of one name are matched by their order. An error belongs to the handle of the earlier one.
            with suppress(ValueError):
                self._coordinator.wait(earlier)
        operation = self._coordinator.submit(kind, name, lambda: self._plan(prepare(), compares))
        if not nonblocking:
            return self._coordinator.wait(operation)
        self._named[kind, name] = operation
        self._coordinator.start(operation)
        return self._handle_of(Pending(self._coordinator, operation))

    def _plan(self, prepared: PreparedOperation, compares: bool) -> Plan:
        """Return an operation as the coordinator takes it, which compares texts but no edges."""
        signature = prepared.signature

        def act(comm: Any) -> Tensor | ValueError:
            if compares and signature.row is not None:
                try:
                    operation_signature.compare(self._by_name.checks, signature, None)
                except ValueError as error:
                    # Raised here, it would end all other operations under way too.
                    return error
            return prepared.action(self._by_name)

        def finish(outcome: Tensor | ValueError) -> Tensor:
            if isinstance(outcome, ValueError):
                raise outcome
            return outcome

        graph = f" with fingerprint {signature.digest[:6].hex()}" if signature.digest else ""
        return Plan(signature.text + graph, act, finish)

    def run(self, function: Callable[[], Tensor], nonblocking: bool) -> Any:
        """Return the result, or a handle; operations run in the order of their calls on all ranks."""
        if not self._has_thread:
            future: Future = Future()
            future.set_result(function())
        elif nonblocking or not self._thread.is_idle:
            future = self._thread.submit(function)
        else:
            return function()
        if not nonblocking:
            return progress_thread.result_of(future)
        return self._handle_of(future)

    def _handle_of(self, future: Any) -> Handle:
        handle = Handle(future)
        self.pending.add(handle)
        return handle

    def warn_once(self, message: str) -> None:
        """Warn, unless this has been said before."""
        if message not in self._warnings:
            self._warnings.add(message)
            warn_user(message)

    def waiting_for_peer(self, rank: int, where: str) -> StallContext:
        """Return the stall context of an operation with one other rank."""
        pair = f"pair {sorted((rank, self.world.rank))}"
        self._pairs[pair] += 1
        return self._in_order.checks.stall_reporter.context(
            pair, lambda: self._pairs[pair], lambda: Waiting([rank], where)
        )


_operations: NeighborContext | None = None


def operations() -> NeighborContext:
    """Return the operations of the current world."""
    global _operations
    ranks = world.current()
    if _operations is None or _operations.world is not ranks:
        ranks.barrier("call its first neighbor operation")
        _operations = NeighborContext(ranks)
    return _operations


def static_topology(graph: Any, n: int) -> Topology:
    """Return a static graph from a name, a `Topology` or a networkx graph.

    Raises:
        ValueError: a schedule that changes, or no graph.
    """
    if isinstance(graph, NetworkxView):
        graph = graph.topology
    ranks = world.current()
    if not isinstance(graph, str | Topology):
        import networkx as nx

        if not isinstance(graph, nx.Graph):
            raise ValueError(
                f"got graph of type {type(graph).__name__}: expected a name as 'ring', a Topology, or a graph of "
                "networkx; of a mixing matrix W, MatrixTopology('name', W) makes one"
            )
        graph = ranks.warn_on_rank_0(lambda: from_networkx(graph))
    graph_schedule = ranks.warn_on_rank_0(lambda: schedule(graph, n))
    if graph_schedule.period != 1:
        raise ValueError(
            f"graph {graph_schedule.name!r} changes with the round: give the graph of one round, "
            f"hvd_gossip.graphs.schedule({graph_schedule.name!r}, {n})(round, epoch)"
        )
    return graph_schedule(0, 0)


@lru_cache(maxsize=16)
def fingerprint_of(topology: Topology) -> bytes:
    """Return the digest that tells edges and weights of a graph from others."""
    return topology.fingerprint()


def poll(handle: Handle) -> bool:
    """Return whether an operation is done, so that `synchronize` will not wait."""
    return future_of(handle).done()


def synchronize(handle: Handle) -> Tensor:
    """Wait for an operation, and return its result or raise its error."""
    future = future_of(handle)
    if _operations is not None:
        _operations.pending.discard(handle)
    return progress_thread.result_of(future)


def future_of(handle: Any) -> Any:
    """Return the future behind a handle.

    Raises:
        ValueError: it is something else.
    """
    if not isinstance(handle, Handle):
        raise ValueError(
            f"got {handle!r}: expected a handle returned by an operation whose name ends in _async or _nonblocking"
        )
    return handle.future
