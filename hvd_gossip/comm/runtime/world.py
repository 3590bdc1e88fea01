"""The processes of this job: a duplicate of the user's communicator, ranks, and collective checks."""

from __future__ import annotations

import time
import timeit
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from hvd_gossip.comm.runtime import children, job, launcher, mpi as MPI, shutdown, stall
from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks, collective_error
from hvd_gossip.comm.runtime.communicators import Communicators, Service, finish_sweeps, retire
from hvd_gossip.comm.runtime.emulated_nodes import emulated_node
from hvd_gossip.comm.runtime.failures import check_support
from hvd_gossip.comm.runtime.job import check_communicator, communicator_of
from hvd_gossip.comm.runtime.placement_check import check_placement
from hvd_gossip.comm.runtime.process import clear_time_limit, set_time_limit
from hvd_gossip.comm.runtime.recovery import ON_FAILURE, Recovery
from hvd_gossip.comm.runtime.stall_inspector import StallInspector
from hvd_gossip.membership import link
from hvd_gossip.utils import spec_string
from hvd_gossip.utils.signals import relay_stop_requests

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm


__all__ = [
    "Resources",
    "World",
    "current",
    "node_allgather",
    "reorder",
    "replace_dead",
    "start",
    "start_on",
    "started",
    "stop",
]


class World(CollectiveChecks):
    """All ranks of a communicator, on a duplicate of it, so that its messages never meet those of the user.

    Args:
        comm: an mpi4py communicator; all ranks of the job when left out.
        on_failure: one of `ON_FAILURE`.
        name: as for `StallReporter`.

    Attributes:
        comm: the duplicate.
        rank: this process in it.
        size: the number of its processes.
        node: the communicator of the processes that share this one's memory.
        local_rank: this process in it.
        local_size: the number of its processes.
        node_of: the node of each rank, named by its first rank.
        cross_rank: the place of this node among those that have a process with this local rank.
        cross_size: the number of these nodes.
        is_homogeneous: whether all nodes have the same number of processes.
        latency: seconds of a barrier, which are at least those of a message between nodes; 0 on one node.
        recovery: lets the ranks go on when others die, or None.
        monitor: what waits do and know; worlds within the current one share it.
        may_lose_ranks: whether the job goes on when ranks die.
        is_freed: whether `free` has been called.

    Raises:
        RuntimeError: the launcher started several processes and MPI sees one.
    """

    def __init__(self, comm: Intracomm | None = None, on_failure: str = "abort", name: str | None = None) -> None:
        user = job.comm() if comm is None else comm
        self.covers_all = bool(MPI.Comm.Compare(user, job.comm()) in (MPI.IDENT, MPI.CONGRUENT))
        if self.covers_all:
            launcher.check_size(user.Get_size(), MPI.Get_library_version().splitlines()[0])
        self._cleanups: list[Callable[[], object]] = []
        self._names, self.is_freed = 0, False
        self._emulated_node = emulated_node(job.comm().Get_rank())
        super().__init__(user.Dup(), name)
        self.recovery = Recovery(self) if on_failure != "abort" and self.size > 1 else None
        self.may_lose_ranks = self.recovery is not None
        self.monitor = stall.monitor
        if self.recovery:
            self.monitor.duties.append(self.recovery.check)
        has_real_nodes = self._emulated_node is None
        if self.covers_all and has_real_nodes and (warning := launcher.check_local_rank(self.local_rank)):
            warnings.warn(warning, RuntimeWarning, stacklevel=2)

    def adopt(self, comm: Intracomm) -> None:
        """Use another communicator, which belongs to nobody else, from now on."""
        super().adopt(comm)
        # After a death, requests on the earlier communicators never end, so these are never freed.
        self._communicators = Communicators(comm)
        self.node = self._communicators.own(self._split_by_node())
        self.local_rank: int = self.node.Get_rank()
        self.local_size: int = self.node.Get_size()
        # Without a message: after a death, nobody could revoke one on a communicator that not all ranks have got.
        first = min(job.translate(self.node, range(self.local_size), self.comm))
        local_ranks, local_sizes, self.node_of = zip(
            *self.comm.allgather((self.local_rank, self.local_size, first)), strict=True
        )
        nodes = [rank for rank, local_rank in enumerate(local_ranks) if local_rank == self.local_rank]
        self.cross_rank, self.cross_size = nodes.index(self.rank), len(nodes)
        self.is_homogeneous = len(set(local_sizes)) == 1
        self.latency = (
            min(timeit.repeat(self.comm.Barrier, number=2, repeat=3)) / 2 if self.local_size < self.size else 0.0
        )

    def _split_by_node(self) -> Intracomm:
        """Return the processes that share memory, whatever host names or containers say, or an emulated part."""
        # Launchers may number the ranks of a node in an order of their own.
        launched = launcher.read_variable(launcher.LOCAL_RANK)
        key = launched[1] if launched else self.rank
        machine = cast("Intracomm", self.comm.Split_type(MPI.COMM_TYPE_SHARED, key=key))
        self._machine_size: int = machine.Get_size()
        if self._emulated_node is None:
            return machine
        node = machine.Split(self._emulated_node, key)
        machine.Free()
        return cast("Intracomm", node)

    def revoke(self) -> None:
        super().revoke()
        self.node.Revoke()

    def check_in_use(self) -> None:
        """Check that the ranks have not been freed.

        Raises:
            ValueError: they have, by `hvd.shutdown()`.
        """
        shutdown.check_takes_part()
        if self.is_freed:
            raise ValueError(
                "hvd.shutdown() was called after this optimizer or mixer was created. Call hvd.init() and then "
                "DistributedOptimizer again."
            )

    def attempt[T](self, operation: Callable[[], T]) -> T:
        """Return the result of an operation of all ranks; if one dies, those that are left may repeat it."""
        self.check_in_use()
        return operation() if self.recovery is None else self.recovery.attempt(operation)

    def unique_name(self, kind: str) -> str:
        """Return a new name for something that all ranks build in the same order, unique in this job."""
        self._names += 1
        return f"{kind} {self._names} of {self.name}"

    def register_cleanup(self, free: Callable[[], object]) -> None:
        """Let `free` call this function, the last one registered first."""
        self._cleanups.append(free)

    def register_service(self, service: Service) -> None:
        """Let a service run until all ranks have called `free`, or have reached the end of the program."""
        shutdown.register_service(service)
        self.register_cleanup(lambda: self._communicators.retire_service(service))

    def duplicate(self) -> Intracomm:
        """Return another communicator of the same ranks, for use in other threads; `free` gives it back."""
        comm = self._communicators.duplicate()
        self.register_cleanup(partial(retire, comm))
        return comm

    def own_checks(self, kind: str) -> CollectiveChecks:
        """Return the same ranks on a `duplicate`, for one kind of exchange. A deadlock in it ends the job."""
        checks = CollectiveChecks(self.duplicate(), self.name and self.unique_name(kind))
        checks.needs_all = self.needs_all
        return checks

    def split(self, color: int, key: int | None = None, is_inspected: bool = False) -> World:
        """Return the ranks with the same color, ordered by key or rank, on a communicator that ends with this one.

        It does not recover. Where the job goes on when ranks die, its operations fail when one of its own has died.
        With `is_inspected`, a deadlock in its operations ends the job.
        """
        comm = cast("Intracomm", self.comm.Split(color, self.rank if key is None else key))
        part = World(comm, name=self.unique_name(f"part {color}") if is_inspected and self.name else None)
        part.may_lose_ranks = self.may_lose_ranks
        # Only waits that need all ranks notice one that joins. They would also fail for a death outside of the part.
        part.needs_all = not self.may_lose_ranks
        comm.Free()
        self.register_cleanup(part.close)
        return part

    @property
    def spans_nodes(self) -> bool:
        """Whether the ranks are on more than one node."""
        return self.local_size < self.size

    @property
    def spans_machines(self) -> bool:
        """Whether the ranks need a network to reach each other, which those on emulated nodes may not."""
        return (self.local_size if self._emulated_node is None else self._machine_size) < self.size

    def nodes(self) -> list[int]:
        """Return the node of each rank, named by its first rank."""
        return list(self.node_of)

    def free(self) -> None:
        """Give the communicators back to MPI; calling it again, or after MPI has ended, does nothing.

        If other ranks are late, this one waits only briefly for them, and its communicators are freed later.
        """
        if MPI.Is_finalized() or not shutdown.takes_part():
            return
        self.close()
        finish_sweeps()

    def close(self) -> None:
        """Do `free` without waiting, in a cleanup of another world, which then waits for both."""
        while self._cleanups:
            self._cleanups.pop()()
        self.is_freed = True
        self._communicators.close()

    def __enter__(self) -> World:
        return self

    def __exit__(self, *exception: object) -> None:
        self.free()


class Resources:
    """What one optimizer has registered with a world, so that it can be freed before the world is.

    Args:
        world: frees what is left when it ends.
    """

    def __init__(self, world: World) -> None:
        self.world = world
        self._cleanups: list[Callable[[], object]] = []
        self._reported: set[str] = set()
        self._reporters: list[stall.StallReporter] = []
        world.register_cleanup(self._free)

    @contextmanager
    def collect(self) -> Iterator[None]:
        """Take over what is registered inside."""
        world = self.world
        outer, world._cleanups = world._cleanups, self._cleanups
        reported, reporters = set(world.stall_reporter.counts), len(world.monitor.reporters)
        try:
            yield
        finally:
            world._cleanups = outer
            self._reported |= world.stall_reporter.counts.keys() - reported
            self._reporters += world.monitor.reporters[reporters:]

    def release(self) -> None:
        """Free all of it, on all ranks together."""
        self.world.barrier("free an optimizer")
        self._free()
        self.world._cleanups.remove(self._free)
        self.world._communicators.start_sweep()
        finish_sweeps()
        self.world.stall_reporter.releases += 1
        for operation in self._reported:
            self.world.stall_reporter.counts.pop(operation, None)
        reporters = self.world.monitor.reporters
        reporters[:] = [reporter for reporter in reporters if reporter not in self._reporters]

    def _free(self) -> None:
        while self._cleanups:
            self._cleanups.pop()()


def node_allgather(value: Any) -> list[Any]:
    """Return the values of all processes of the job that share this one's memory; all processes call it."""
    node = MPI.COMM_WORLD.Split_type(MPI.COMM_TYPE_SHARED)
    try:
        return list(node.allgather(value))
    finally:
        node.Free()


_current: World | None = None
_worlds = 0
"""How many there have been on any rank of the last one."""
_has_stopped = False


def start(comm: Intracomm | None = None, on_failure: str = "abort") -> World:
    """Create the world that `current` returns, unless there is one.

    Args:
        comm: as for `World`.
        on_failure: as for `World`; with "replace" call `replace_dead` between two uses of the world.

    Raises:
        ValueError: `on_failure` is unknown, or this job cannot go on without a rank.
        RuntimeError: this process is a child of a rank.
    """
    if children.parent_rank:
        children.refuse()
    relay_stop_requests()
    link.connect()
    with link.waiting():
        ranks = _start(comm, on_failure)
    children.hand_down(ranks)
    link.note(has_started=True)
    return ranks


def _start(comm: Intracomm | None, on_failure: str) -> World:
    global _current
    if on_failure == "replace":
        launcher.allow_tcp()
    MPI.load(adds_no_ranks=on_failure == "continue")
    shutdown.end_job_on_uncaught_error()
    check_communicator(comm)
    spec_string.check_choice("on_failure", on_failure, ON_FAILURE)
    if on_failure != "abort" and job.comm().Get_size() > 1 and (reason := check_support()):
        raise collective_error(f"on_failure={on_failure!r} is not available: {reason}.")
    if on_failure != "abort" and _current and _current.size > 1 and _current.recovery is None:
        raise collective_error(
            f"on_failure={on_failure!r} was requested, but hvd.init() has already been called without it. Pass it to "
            "the first call, or call hvd.shutdown() first."
        )
    if _current is None:
        if on_failure != "abort":
            set_time_limit(job.JOIN_SECONDS if job.comm() != MPI.COMM_WORLD else MPI.START_SECONDS)
        stall.monitor = stall.Monitor()
        _current = World(comm, on_failure, "world" if on_failure == "abort" else None)
        finish_sweeps(_current.comm)
        shutdown.barrier_at_exit(_current.comm, stall.STALL_SHUTDOWN_TIME_SECONDS)
        inspect_stalls(_current)
        if _current.covers_all:
            check_placement(_current.comm, _current.node_of[_current.rank])
        if on_failure == "replace":
            job.share()
        if _current.recovery:
            shutdown.end_alone(wait_for_survivors)
            # Nothing above can be repeated: no rank may go on, and perhaps die, while another one is still there.
            _current.barrier("start")
        if on_failure != "abort":
            clear_time_limit()
    return _current


def inspect_stalls(ranks: World) -> None:
    """Let ranks of a new world find out that they wait for each other, or for one that has ended."""
    global _worlds
    exit_comm = shutdown.exit_comm(ranks.comm)
    if ranks.name is None or exit_comm is None:
        return
    _worlds = ranks.comm.allreduce(_worlds, op=MPI.MAX) + 1
    inspector = StallInspector(exit_comm, _worlds)
    ranks.monitor.inspect, shutdown.inspect_end = inspector.inspect, inspector.inspect_end
    ranks.monitor.withdraw = inspector.withdraw


def start_on(ranks: Sequence[int], on_failure: str = "abort") -> World:
    """Create the world of some ranks of the job as `start` does; each other rank gets one of its own."""
    comm = communicator_of(ranks)
    try:
        return start(comm, on_failure)
    finally:
        comm.Free()


def wait_for_survivors() -> None:
    """Wait for the ranks that are left before this one leaves them: they may need it to go on without others."""
    if _current and _current.recovery:
        _current.recovery.wait_at_exit()


def replace_dead() -> None:
    """Start this program again in the place of each dead rank, and make all ranks the current world.

    The ranks that are left call this, and keep nothing that they have built on the world before.
    """
    begin, left = time.monotonic(), current()
    assert left.recovery
    size, number = job.comm().Get_size(), job.comm().Get_rank()
    # If another rank dies meanwhile, those that are left try again.
    job.join(left.attempt(lambda: job.start_missing(left.comm)), number)
    dead = sorted(set(range(size)) - set(left.recovery.numbers))
    job.replacement = job.Replacement(dead, size, time.monotonic() - begin)
    stop()
    start(on_failure="replace")


def reorder(ranks: Sequence[int]) -> World:
    """Give the ranks of the current world new numbers, before anything else uses it, and return the new world.

    Args:
        ranks: the present rank of each new one, the same on all ranks.
    """
    global _current
    previous = current()
    comm = cast("Intracomm", previous.comm.Split(0, list(ranks).index(previous.rank)))
    previous.free()
    stall.monitor = stall.Monitor()
    _current = World(comm, "abort" if previous.recovery is None else "continue", previous.name)
    inspect_stalls(_current)
    children.hand_down(_current)
    comm.Free()
    return _current


def current() -> World:
    """Return the world that `start` created. A child of a rank that is no fork gets only the numbers of that world.

    Raises:
        ValueError: `start` has not been called.
    """
    if _current is None:
        if children.parent_rank and not children.parent_rank.is_freed:
            return cast("World", children.parent_rank)
        reason = "hvd_gossip has been shut down" if _has_stopped else "hvd_gossip is not initialized"
        raise ValueError(f"{reason}: call hvd_gossip.torch.init() first")
    return _current


def started() -> bool:
    """Return whether `start` has been called, and `stop` not since."""
    return _current is not None


def stop() -> None:
    """Free the world that `start` created; MPI itself stays up until the process ends."""
    global _current, _has_stopped
    if not shutdown.takes_part():
        return
    if _current is not None and _current.recovery:
        shutdown.leave_services()
    # As often as a rank that ends without this call.
    wait_for_survivors()
    wait_for_survivors()
    if _current is not None:
        _current.free()
        children.hand_down(children.numbers_of(_current))
        _current, _has_stopped = None, True
        if stall.monitor.inspect is not None and shutdown.inspect_end is not None:
            # Others may still need this rank.
            shutdown.inspect_end(True)
        stall.monitor = stall.Monitor()
