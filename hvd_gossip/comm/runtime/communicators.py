"""The owner of communicators, which frees one only when nothing is under way on it on any rank.

Open MPI crashes if a communicator is freed while a nonblocking collective is open on it. It also hands a message that
arrives after the free to the next communicator with the same context id, where a later call then hangs. So whatever a
rank may leave behind is started here: collectives whose result it does not wait for, and *notices*, which are messages
that the receiver may never ask for.

The user of a communicator *retires* it. In a *sweep*, the ranks compare what they have started on each retired
communicator, read the remaining notices, complete the collectives, and free it. A communicator that can never become
quiet, because a wait was interrupted or the ranks have started different numbers of collectives, is kept.

A sweep never blocks for long, because a script may call `hvd.shutdown()` on some ranks much earlier than on others.
"""

from __future__ import annotations

import ctypes
import os
import threading
import time
from collections import defaultdict, deque
from collections.abc import Generator, Iterator, Sequence
from contextlib import suppress
from itertools import compress, count
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np

from hvd_gossip.comm.runtime import launcher, mpi as MPI

if TYPE_CHECKING:
    from mpi4py.MPI import Distgraphcomm, Intracomm, Op, Request

__all__ = [
    "NOTICE_TAG",
    "Communicators",
    "Service",
    "abandon_all",
    "finish_sweeps",
    "free_graph",
    "keep_open_buffers",
    "own_graph",
    "receive_notices",
    "retire",
    "send_notice",
    "start_allreduce",
    "start_barrier",
]

NOTICE_TAG = 32_767
"""The tag of notices. Every MPI supports it, and no other message has it."""
SWEEP_SECONDS = 1.0
"""How long a rank waits for the others in a sweep. After that, the sweep continues during a later one."""
SWEPT_EVERY = 32
"""A sweep follows every so many duplicates, because MPICH runs out of communicators after about 2,000."""
SPINS = 200
"""The number of polls before a waiting rank starts to sleep."""
NAP_SECONDS = 2e-4


class Service(Protocol):
    """A thread that answers other ranks, which may need it until they have left too."""

    def leave(self) -> None:
        """Start nothing new, and let no other rank wait for this one's steps. Calling it again does nothing."""

    def is_idle(self) -> bool:
        """Return whether everything that this rank has started is complete."""

    def free(self) -> None:
        """End the thread. Calling it again does nothing."""


class Usage:
    """What this rank has started on a communicator.

    Attributes:
        collectives: the requests that may still be open, each with its buffer.
        started: the number of collectives so far.
        sends: the requests of notices that may still be open.
        unread: the number of notices sent minus the number received. Its sum over all ranks is what is in flight.
        inbox: the sender and the value of each notice that nobody has asked for yet, by kind.
        graphs: the graph communicators that were built from this one, by id; those that are left are freed with it.
        is_swept: whether a sweep has disposed of it. Unlike the other flags, this is the same on all ranks.
    """

    def __init__(self, comm: Intracomm) -> None:
        self.comm = comm
        self.collectives: deque[tuple[Request, np.ndarray | None]] = deque()
        self.started = 0
        self.sends: list[Request] = []
        self.unread = 0
        self.inbox: defaultdict[str, list[tuple[int, Any]]] = defaultdict(list)
        self.graphs: dict[int, Usage] = {}
        self.is_retired = False
        self.is_abandoned = False
        self.is_swept = False

    def track(self, request: Request, buffer: np.ndarray | None) -> Request:
        """Remember a collective, and forget those that their callers have completed."""
        while self.collectives and not self.collectives[0][0]:
            self.collectives.popleft()
        self.collectives.append((request, buffer))
        self.started += 1
        return request

    def read_notices(self) -> None:
        """Move the notices that have arrived to the inbox."""
        status = MPI.Status()
        with _notice_lock:
            while (message := self.comm.improbe(tag=NOTICE_TAG, status=status)) is not None:
                kind, value = message.recv()
                self.inbox[kind].append((status.Get_source(), value))
                self.unread -= 1

    def report(self) -> list[int]:
        """Return the numbers whose sums over all ranks `can_free` reads."""
        started = self.started % 2**16
        return [self.is_retired and not self.is_abandoned, started, started**2]

    def is_complete(self) -> bool:
        """Return whether all requests of this rank are complete."""
        requests = [request for request, _ in self.collectives] + self.sends
        return not any(requests) or bool(MPI.Request.Testall(requests))

    def free(self) -> None:
        """Give the communicator back to MPI, unless requests may have been left on it."""
        self.is_swept = True
        while self.graphs:
            self.graphs.popitem()[1].free()
        if not self.is_abandoned:
            del _usages[id(self.comm)]
            self.comm.Free()


def can_free(totals: Sequence[int], size: int) -> bool:
    """Return whether all ranks have retired a communicator, and have started equally many collectives on it.

    Example:
        >>> can_free([2, 3 + 3, 9 + 9], size=2), can_free([2, 2 + 4, 4 + 16], size=2)
        (True, False)
    """
    retired, counts, squares = totals
    # The variance of the counts is zero.
    return retired == size and size * squares == counts**2


_usages: dict[int, Usage] = {}
_notice_lock = threading.Lock()
_sweeping: list[Communicators] = []
_sweep_lock = threading.Lock()


def _usage_of(comm: Intracomm) -> Usage:
    if id(comm) not in _usages:
        _usages[id(comm)] = Usage(comm)
    return _usages[id(comm)]


def start_allreduce(comm: Intracomm, values: np.ndarray, op: Op) -> Request:
    """Start an allreduce in place. The caller does not have to wait for it, or to keep its values alive."""
    return _usage_of(comm).track(comm.Iallreduce(MPI.IN_PLACE, values, op=op), values)


def start_barrier(comm: Intracomm) -> Request:
    """Start a barrier. The caller does not have to wait for it."""
    return _usage_of(comm).track(comm.Ibarrier(), None)


def send_notice(comm: Intracomm, ranks: Sequence[int], kind: str, value: Any) -> None:
    """Send a picklable value to some ranks, which do not have to receive it. Any thread may call this."""
    if not ranks:
        return
    usage = _usage_of(comm)
    with _notice_lock:
        usage.sends = [request for request in usage.sends if not request.Test()]
        for rank in ranks:
            usage.sends.append(comm.isend((kind, value), rank, NOTICE_TAG))
            usage.unread += 1


def receive_notices(comm: Intracomm, kind: str) -> list[tuple[int, Any]]:
    """Return the sender and the value of each notice of a kind that has arrived since the last call."""
    usage = _usage_of(comm)
    usage.read_notices()
    with _notice_lock:
        return usage.inbox.pop(kind, [])


def retire(comm: Intracomm) -> None:
    """Let the next sweep free a communicator. Calling it again does nothing."""
    if comm:
        _usage_of(comm).is_retired = True


def own_graph(comm: Intracomm, graph: Distgraphcomm) -> None:
    """Free a graph communicator with the one that it was built from, unless `free_graph` does so earlier."""
    _usage_of(comm).graphs[id(graph)] = _usage_of(graph)


def free_graph(comm: Intracomm, graph: Distgraphcomm) -> None:
    """Free a graph communicator that no thread uses. It needs no sweep, since each exchange on it is awaited."""
    if comm and (usage := _usage_of(comm).graphs.pop(id(graph), None)):
        usage.free()


def keep_open_buffers() -> None:
    """Keep the buffers of open collectives forever: MPI is finalized only after Python has freed its objects."""
    for usage in list(_usages.values()):
        for request, buffer in usage.collectives:
            if request or usage.is_abandoned:
                ctypes.pythonapi.Py_IncRef(ctypes.py_object(buffer))


def abandon_all() -> None:
    """Never free the communicators that exist now: an interrupted wait has left requests on one of them."""
    for usage in list(_usages.values()):
        usage.is_abandoned = True


class Communicators:
    """Owns a communicator and its duplicates. All of its ranks call the same methods in the same order.

    Args:
        comm: belongs to this object from now on.

    Attributes:
        is_overdue: whether a rank has not come to a sweep in time, so that this one no longer waits for it.
    """

    def __init__(self, comm: Intracomm) -> None:
        self._comm = comm
        self._size = comm.Get_size()
        self._owned = [_usage_of(comm)]
        # A sweep must not be taken for a collective that a slower rank is still in.
        self._sweeps_comm = comm.Dup()
        self._duplicates = 0
        self._leaving: list[Service] = []
        self._sweeps: deque[Iterator[None]] = deque()
        self._is_closed = False
        self.is_overdue = False

    def own(self, comm: Intracomm) -> Intracomm:
        """Take over a communicator that each rank has derived from the first one, and return it."""
        self._owned.append(_usage_of(comm))
        return comm

    def duplicate(self) -> Intracomm:
        """Return another communicator of the same ranks."""
        comm = self.own(self._comm.Dup())
        self._duplicates += 1
        if self._duplicates % SWEPT_EVERY == 0:
            self.start_sweep()
            finish_sweeps()
        return comm

    def retire_service(self, service: Service) -> None:
        """Let a service answer the other ranks until all of them have reached the next sweep."""
        service.leave()
        self._leaving.append(service)

    def start_sweep(self) -> None:
        """Start to free what has been retired; `finish_sweeps` does the work."""
        self._sweeps.append(self._sweep(self._owned.copy(), self._leaving))
        self._leaving = []
        self.is_overdue = False
        if self not in _sweeping:
            _sweeping.append(self)

    def close(self) -> None:
        """Retire all communicators, and start the last sweep. Calling it again does nothing."""
        if self._is_closed:
            return
        self._is_closed = True
        for usage in self._owned:
            usage.is_retired = True
        self.start_sweep()

    def has_ranks_of(self, comm: Intracomm) -> bool:
        """Return whether another communicator consists of the same processes."""
        return bool(MPI.Comm.Compare(self._sweeps_comm, comm) != MPI.UNEQUAL)

    def advance(self) -> None:
        """Do as much of the sweeps as is possible without waiting."""
        while self._sweeps:
            with suppress(StopIteration):
                next(self._sweeps[0])
                return
            self._sweeps.popleft()
        _sweeping.remove(self)
        if self._is_closed:
            _usage_of(self._sweeps_comm).free()

    def _sweep(self, usages: list[Usage], services: list[Service]) -> Iterator[None]:
        """Yield whenever there is something to wait for."""
        try:
            # A rank that is idle may still be asked for an exchange by one that is not, so all wait twice.
            yield from self._wait_until_idle(services)
            yield from self._sum([0])
            yield from self._wait_until_idle(services)
            # An earlier sweep may have ended after this one was started, on some ranks only.
            usages = [usage for usage in usages if not usage.is_swept]
            totals = yield from self._sum([usage.report() for usage in usages])
            unused = [usage for usage, row in zip(usages, totals, strict=True) if can_free(row, self._size)]
            for service in services:
                service.free()
            yield from self._drain(unused)
        except MPI.Exception:
            if not launcher.is_fault_tolerant():
                raise
            # A rank has died, and requests that involve it never end.
            _usage_of(self._sweeps_comm).is_abandoned = True
            for service in services:
                service.free()
            return
        for usage in unused:
            usage.free()
        self._owned = [usage for usage in self._owned if not usage.is_swept]

    def _wait_until_idle(self, services: list[Service]) -> Iterator[None]:
        while not all(service.is_idle() for service in services):
            yield

    def _drain(self, usages: list[Usage]) -> Iterator[None]:
        """Receive all notices on these communicators, and complete all requests."""
        while True:
            unread = yield from self._sum([usage.unread for usage in usages])
            if not any(unread):
                break
            for usage in compress(usages, unread):
                usage.read_notices()
        while not all(usage.is_complete() for usage in usages):
            yield

    def _sum(self, numbers: list[Any]) -> Generator[None, None, list[Any]]:
        if not numbers:
            return []
        totals = np.array(numbers, np.int64)
        request = start_allreduce(self._sweeps_comm, totals, MPI.SUM)
        while not request.Test():
            yield
        return totals.tolist()


def finish_sweeps(ranks: Intracomm | None = None) -> None:
    """Advance all sweeps, and wait at most `SWEEP_SECONDS` for those that are not overdue.

    Args:
        ranks: have just met, so that their overdue sweeps can end now too.
    """
    awaited = [owner for owner in _sweeping if not owner.is_overdue or (ranks and owner.has_ranks_of(ranks))]
    deadline = time.monotonic() + SWEEP_SECONDS
    for polls in count():
        # Horovod, where it has started MPI, may end it at any time.
        if MPI.Is_finalized():
            return
        with _sweep_lock:
            for owner in _sweeping.copy():
                owner.advance()
        if not any(owner in _sweeping for owner in awaited) or time.monotonic() > deadline:
            break
        if polls < SPINS:
            os.sched_yield()
        else:
            time.sleep(NAP_SECONDS)
    for owner in _sweeping:
        owner.is_overdue = True
