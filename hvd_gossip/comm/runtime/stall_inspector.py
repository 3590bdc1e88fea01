"""Finds ranks that wait for each other, or for a rank that has ended, and ends the job: they would wait without end.

A rank that waits for long tells two ranks, the inspectors, what it waits for, and how often it has begun each
operation so far. A rank that has ended does the same. Nobody sends anything while all ranks are on time. A rank that
computes says nothing, and is waited for.
"""

from __future__ import annotations

import math
import threading
import time
from typing import TYPE_CHECKING, ClassVar

from hvd_gossip.comm.runtime import job, mpi as MPI, progress_thread, shutdown, stall
from hvd_gossip.comm.runtime.deadlocks import Statement, explain, find_deadlock
from hvd_gossip.comm.runtime.stall import StallContext, StallReporter

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm, Request

__all__ = ["StallInspector"]

TAG = 32_766
"""Of the messages to inspectors; nothing else on the communicator has it."""
DELAYS = 0.5, 3.0
"""Seconds from the discovery of such a wait to the end of the job, in which more ranks may say what they wait for.

The second inspector leaves the first one more time. It is needed where the first one computes, and sees nothing."""


class StallInspector:
    """Tells the inspectors what this rank waits for, and inspects waits if it is one of them.

    Args:
        comm: the ranks; messages with `TAG` on it belong to this object.
        world: the number of their world; larger than those of all worlds that any of them has had before.
    """

    _sent: ClassVar[list[Request]] = []
    """Messages that an inspector may not have read yet, also of earlier worlds."""

    def __init__(self, comm: Intracomm, world: int) -> None:
        self._comm, self._rank, self._world = comm, comm.Get_rank(), world
        self._reporters = stall.monitor.reporters
        self._inspectors = dict.fromkeys([0, comm.Get_size() - 1])
        self._statements: dict[int, Statement] = {}
        self._last: object = None
        self._deadlock: tuple[int, int] | None = None
        self._is_judged = True
        self._found = math.inf
        self._has_ended = False
        # A thread speaks for the main thread while that is inside torch.distributed.
        self._lock = threading.Lock()

    def inspect(self, waiting_for: StallContext, rank: int | None = None, has_joined: bool = False) -> None:
        """Look whether waits can end, after this rank has said what it waits for.

        Args:
            waiting_for: the operation.
            rank: the rank that is missing, where it is known.
            has_joined: whether this rank takes part in the operations of others meanwhile.
        """
        operation = waiting_for.operation
        if operation and operation.reporter.name and progress_thread.is_at_rest():
            ranks, where = operation.waiting()
            if rank is not None:
                ranks = [rank]
            numbers = ranks and job.translate(operation.reporter.comm, ranks, self._comm)
            name = f"{operation.reporter.name} {operation.name}"
            begun = self._begun()
            if name in begun and MPI.UNDEFINED not in (numbers or ()):
                statement = Statement(self._world, begun, name, numbers, where, has_joined)
                self._state(statement._replace(advice=stall.monitor.advice, fact=stall.monitor.fact))
        self._look()

    def withdraw(self, reporter: StallReporter) -> None:
        """Tell the inspectors that a wait is over, if its counts do not show that."""
        with self._lock:
            last = self._statements.get(self._rank)
            if last and last.operation in reporter.begun():
                self._send(last._replace(ranks=()))
                self._last = None

    def inspect_end(self, tells: bool = True) -> None:
        """Look whether others wait for this rank, which has ended.

        Args:
            tells: whether the inspectors learn of it, the first time; later calls use no other rank.
        """
        # Horovod may have ended MPI, where it has started it.
        if MPI.Is_finalized():
            return
        if tells and not self._has_ended and progress_thread.is_at_rest():
            self._has_ended = True
            self._state(Statement(self._world, self._begun()))
        self._look()

    def _begun(self) -> dict[str, int]:
        return {name: count for reporter in self._reporters for name, count in reporter.begun().items()}

    def _state(self, statement: Statement) -> None:
        """Tell the inspectors, unless they know already."""
        key = statement.operation, statement.begun.get(statement.operation or ""), statement.ranks
        with self._lock:
            # An inspector that computes reads nothing: no more than one wait of each rank is on its way to it.
            if key == self._last or (statement.operation and not MPI.Request.Testall(self._sent)):
                return
            self._last = key
            releases = {reporter.name: reporter.releases for reporter in self._reporters if reporter.name}
            self._send(statement._replace(releases=releases))

    def _send(self, statement: Statement) -> None:
        self._statements[self._rank] = statement
        self._is_judged = False
        others = [rank for rank in self._inspectors if rank != self._rank]
        self._sent[:] = [request for request in self._sent if not request.Test()]
        self._sent.extend(self._comm.issend(statement, rank, TAG) for rank in others)

    def _read_statements(self) -> tuple[int, int] | None:
        """Return the deadlock that the statements show, or None."""
        status = MPI.Status()
        while (message := self._comm.improbe(tag=TAG, status=status)) is not None:
            statement = message.recv()
            if statement.world == self._world:
                self._statements[status.Get_source()] = statement
                self._is_judged = False
        if not self._is_judged:
            self._deadlock = find_deadlock(self._statements)
            self._is_judged = True
        return self._deadlock

    def _look(self) -> None:
        """Read what others have said, and end the job if a wait cannot end."""
        if self._rank not in self._inspectors:
            return
        with self._lock:
            found = self._read_statements()
        if found is None:
            self._found = math.inf
            return
        now = time.monotonic()
        self._found = min(self._found, now)
        if now > self._found + DELAYS[self._rank > 0]:
            shutdown.log_reason(explain(self._statements, *found))
            shutdown.abort(1)
