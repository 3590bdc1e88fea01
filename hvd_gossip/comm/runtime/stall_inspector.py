"""Finds ranks that wait for each other, or for a rank that has ended, and ends the job: they would wait without end.

A rank that waits for long tells two ranks, the inspectors, what it waits for, and how often it has begun each
operation so far. A rank that has ended does the same. Nobody sends anything while all ranks are on time. A rank that
computes says nothing, and is waited for.

What a rank has said stays true until its wait is over, so that old messages do no harm: if a wait cannot end before
another one ends, and that one not before the first, neither ever does.

Source: Chandy, Misra and Haas, Distributed Deadlock Detection (1983), doi:10.1145/357360.357365 (the model in which a
process waits for all of several others).
"""

from __future__ import annotations

import math
import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, ClassVar, NamedTuple

from hvd_gossip.comm.runtime import mpi as MPI, progress_thread, shutdown, stall
from hvd_gossip.comm.runtime.stall import StallContext

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm, Request

__all__ = ["StallInspector", "Statement", "explain", "find_deadlock"]

TAG = 32_766
"""Of the messages to inspectors; nothing else on the communicator has it."""
DELAYS = 0.5, 3.0
"""Seconds from the discovery of such a wait to the end of the job, in which more ranks may say what they wait for.

The second inspector leaves the first one more time. It is needed where the first one computes, and sees nothing."""
MAX_TEXT = 300
"""Characters of an operation in a message."""


class Statement(NamedTuple):
    """What a rank says of itself when it does nothing until a wait is over, or has ended.

    Attributes:
        world: the number of the world in which this is so.
        begun: how often it has begun each operation, by name.
        operation: the name of the one that it waits in; None if it has ended.
        ranks: those that have to begin this operation as often as this rank.
        where: the operation in words, which follow the name of a missing rank.
        has_joined: whether it takes part in the operations of others meanwhile.
    """

    world: int
    begun: Mapping[str, int]
    operation: str | None = None
    ranks: Sequence[int] = ()
    where: str = ""
    has_joined: bool = False

    def will_begin(self, other: Statement) -> bool:
        """Return whether the rank has begun the operation that another one waits in, or may do so meanwhile."""
        name = other.operation or ""
        return self.has_joined or self.begun.get(name, 0) >= other.begun[name]


def find_deadlock(statements: Mapping[int, Statement]) -> tuple[int, int] | None:
    """Return a rank whose wait can never end, and one that it waits for, or None.

    Example:
        >>> waits = Statement(1, {"allreduce": 3}, "allreduce", [0, 1])
        >>> find_deadlock({0: waits, 1: Statement(1, {"allreduce": 2})})
        (0, 1)
        >>> find_deadlock({0: waits, 1: Statement(1, {"allreduce": 3})})
    """
    stuck = dict(statements)

    def missing(rank: int) -> list[int]:
        return [other for other in stuck[rank].ranks if other in stuck and not stuck[other].will_begin(stuck[rank])]

    # Whoever misses none of those that are stuck can go on, and then others that miss only them.
    while free := [rank for rank, statement in stuck.items() if statement.operation and not missing(rank)]:
        for rank in free:
            del stuck[rank]
    pairs = {(rank, other) for rank, statement in stuck.items() if statement.operation for other in missing(rank)}
    # Two ranks that miss each other have another order of operations. Next to that, a rank that has ended is a cause.
    return min(pairs, key=lambda pair: (pair[::-1] not in pairs, bool(stuck[pair[1]].operation), pair), default=None)


def explain(statements: Mapping[int, Statement], rank: int, missing: int) -> str:
    """Return a line about a wait that cannot end."""
    first, second = statements[rank], statements[missing]
    if second.operation is None:
        return (
            f"Rank {missing} has exited, but rank {rank} is waiting for rank {missing} {shorten(first.where)}; the job "
            "ends. All ranks must call each operation the same number of times. A rank that runs out of data must "
            "call hvd.join()."
        )
    others = [other for other in second.ranks if other != missing]
    awaited = rank if rank in others else others[0]
    return (
        f"Deadlock between different operations: rank {rank} is waiting for rank {missing} {shorten(first.where)}, and "
        f"rank {missing} is waiting for rank {awaited} {shorten(second.where)}; the job ends. All ranks must call the "
        "same operations in the same order."
    )


def shorten(text: str) -> str:
    """Return a text with at most `MAX_TEXT` characters."""
    return text if len(text) <= MAX_TEXT else f"{text[:MAX_TEXT]}…"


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
        self._found = math.inf
        self._has_ended = False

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
            numbers = self._translate(operation.reporter.comm, ranks if rank is None else [rank])
            name = f"{operation.reporter.name} {operation.name}"
            if MPI.UNDEFINED not in numbers:
                self._state(Statement(self._world, self._begun(), name, numbers, where, has_joined))
        self._look()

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

    def _translate(self, comm: Intracomm, ranks: Sequence[int]) -> Sequence[int]:
        """Return the numbers that ranks of another communicator have here."""
        groups = comm.Get_group(), self._comm.Get_group()
        try:
            return list(groups[0].Translate_ranks(list(ranks), groups[1]))
        finally:
            for group in groups:
                group.Free()

    def _state(self, statement: Statement) -> None:
        """Tell the inspectors, unless they know already."""
        key = statement.operation, statement.begun.get(statement.operation or ""), statement.ranks
        # An inspector that computes reads nothing: no more than one message of each rank waits for it.
        if key == self._last or (statement.operation and not MPI.Request.Testall(self._sent)):
            return
        self._last, self._statements[self._rank] = key, statement
        others = [rank for rank in self._inspectors if rank != self._rank]
        self._sent[:] = [request for request in self._sent if not request.Test()]
        self._sent.extend(self._comm.issend(statement, rank, TAG) for rank in others)

    def _look(self) -> None:
        """Read what others have said, and end the job if a wait cannot end."""
        if self._rank not in self._inspectors:
            return
        status = MPI.Status()
        while (message := self._comm.improbe(tag=TAG, status=status)) is not None:
            statement = message.recv()
            if statement.world == self._world:
                self._statements[status.Get_source()] = statement
        if (found := find_deadlock(self._statements)) is None:
            self._found = math.inf
            return
        now = time.monotonic()
        self._found = min(self._found, now)
        if now > self._found + DELAYS[self._rank > 0]:
            shutdown.log_reason(explain(self._statements, *found))
            shutdown.abort(1)
