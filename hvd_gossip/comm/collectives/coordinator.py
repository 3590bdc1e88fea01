"""Finds out which operations all ranks have submitted, whatever the order of each rank, and does them in one order.

Ranks that have operations to do meet in rounds; a rank without any does not take part, and the others wait for it,
since nothing could be done without it. In a round the ranks first compare a digest of their oldest operation. If it is
the same everywhere, they do it at once. Otherwise rank 0 collects lists of all they have submitted, and they do what
is on every list. A rank that waits for its own operation leads it through the rounds; operations of which nobody waits
are led by a thread.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from hvd_gossip.comm.collectives import timeline
from hvd_gossip.comm.collectives.matching import Match, Submitted, describe_request, plan_round
from hvd_gossip.comm.collectives.operation import CollectiveError, HorovodInternalError, Operation, Plan
from hvd_gossip.comm.runtime import job, stall, tree
from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks, collective_error, digest
from hvd_gossip.comm.runtime.progress_thread import ProgressThread, delegated, is_at_rest, note_caller
from hvd_gossip.comm.runtime.stall import StallContext, name_ranks
from hvd_gossip.utils.timer import Blocked

__all__ = ["Coordinator", "Handle", "InterruptibleChecks"]

JOIN = "join"
"""The name of the operation that ends when all ranks have joined."""
GRACE_SECONDS = 2.0
"""Time at a shutdown in which other ranks may still submit the operations under way."""
SHUT_DOWN = "hvd_gossip has been shut down, or the process set has been removed"


class InterruptibleChecks(CollectiveChecks):
    """Collective checks on a communicator of their own, in which a thread can be told to wait no longer."""

    has_joined = False
    """Whether this rank has joined, so that the others may take any time to begin the next round."""
    _is_interrupted = False
    _is_outside = False

    @property
    def calls(self) -> int:
        return self._calls - self._is_outside

    def wait(self, done: Callable[[], bool], purpose: str) -> None:
        if self.has_joined:
            self._wait_patiently(done)
        else:
            super().wait(lambda: self._is_interrupted or done(), purpose)
        if self._is_interrupted:
            raise HorovodInternalError(SHUT_DOWN)

    def wait_outside(self, done: Callable[[], bool]) -> None:
        """Wait between two rounds after joining. To the stall inspector, this rank is in the next round already."""
        self._is_outside = True
        try:
            self._wait_patiently(done)
        finally:
            self._calls -= 1
            self._is_outside = False
        if self._is_interrupted:
            raise HorovodInternalError(SHUT_DOWN)

    def _wait_patiently(self, done: Callable[[], bool]) -> None:
        """Wait without a stall report, because the other ranks may train for a long time."""
        self._calls += 1
        self._purpose = "join"
        start = time.monotonic()
        next_inspection = stall.INSPECT_SECONDS
        while not self._is_interrupted and not done():
            waited = time.monotonic() - start
            if stall.monitor.inspect is not None and waited > next_inspection:
                next_inspection = waited + stall.INSPECT_INTERVAL
                stall.monitor.inspect(self._waiting_for, None, True)
            time.sleep(stall.nap_after(waited))

    def interrupt(self) -> None:
        """Let waits for other ranks end with an error."""
        self._is_interrupted = True


class Coordinator:
    """Collective operations of the ranks of one communicator.

    Args:
        ranks: the ranks; nobody else uses their communicator.
        has_thread: whether operations may take place in another thread; otherwise they do when they are waited for.

    Attributes:
        before_round: is called whenever this rank enters a round.
        before_join: is called before this rank joins. An operation that is under way then might never be matched.
    """

    def __init__(self, ranks: CollectiveChecks, has_thread: bool) -> None:
        self.ranks = ranks
        self.has_thread = has_thread
        self.before_round: Callable[[], None] = lambda: None
        self._thread = ProgressThread() if has_thread else None
        self._pending: dict[str, Operation] = {}
        self._unnamed = self._rounds_joined = self._steps = 0
        self.before_join: Callable[[], None] = lambda: None
        self._leading = threading.Lock()
        self._missing: dict[str, tuple[list[int], int]] = {}
        self._awaited: Operation | None = None
        self._awaited_since = 0.0

    def submit(self, kind: str, name: str | None, prepare: Callable[[], Plan]) -> Operation:
        """Return an operation that takes place as soon as all ranks have submitted it; `wait` for it.

        Args:
            kind: the operation in one word.
            name: the same on all ranks; operations without a name are matched by their order.
            prepare: check the arguments.

        Raises:
            ValueError: an operation of this kind and name is under way.
        """
        note_caller()
        full_name = self._full_name(kind, name)
        operation = self._pending[full_name] = Operation(kind, prepare)
        return operation

    def _full_name(self, kind: str, name: str | None) -> str:
        if name is None:
            self._unnamed += 1
            return f"unnamed.{self._unnamed}"
        if isinstance(name, bool):
            raise ValueError(
                f"name must be a string, but got {name}. Instead of is_hierarchical_local, pass process_set."
            )
        earlier = self._pending.get(f"{kind}.{name}")
        if earlier and earlier.cause is None:
            raise ValueError(f"Another {kind} named {name!r} is still in progress. Synchronize its handle first.")
        if earlier:
            # The other ranks have not been told yet that this one has failed, which its user knows already.
            with suppress(CollectiveError):
                self.wait(earlier)
        return f"{kind}.{name}"

    def start(self, operation: Operation) -> None:
        """Let the operation take place while this rank computes, where a thread is allowed."""
        if self._thread is not None:
            self._thread.submit(self._lead, operation)

    def wait(self, operation: Operation) -> Any:
        """Wait for an operation, and return its result or raise its error."""
        self._awaited, self._awaited_since = operation, time.monotonic()
        with Blocked():
            # A thread that leads another operation does this one on the way.
            if not operation.done() and not self._lead(operation, blocking=self._thread is None):
                self.start(operation)
        try:
            return operation.wait()
        finally:
            # Its tensors may have the memory of parameters, whose averages do not overlap while these exist.
            if self._awaited is operation:
                self._awaited = None

    def poll(self, operation: Operation) -> bool:
        """Return whether an operation is done; without a thread nothing happens meanwhile, so that it is done now."""
        if self._thread is None and not operation.done():
            self._lead(operation)
        return operation.done()

    def join(self, serve: Callable[[], None] = lambda: None, steps: int = 0) -> int:
        """Take part in the operations of the others until all ranks have called this; return the last one.

        Args:
            serve: what else this rank does for the others meanwhile, called again and again. Without a thread, a round
                follows each call, so it must return only when all ranks are going to meet in one.
            steps: how many steps this rank has taken since the last join.
        """
        if JOIN in self._pending:
            raise ValueError("join() is already in progress in another thread. Call it only once.")
        self._rounds_joined = 0
        self._steps = steps
        operation = self._pending[JOIN] = Operation(JOIN, lambda: Plan(JOIN, lambda comm: None))
        if self.has_thread:
            self._join_in_thread(operation, serve)
        else:
            self._join_between_rounds(operation, serve)
        return int(self.wait(operation))

    def _join_in_thread(self, operation: Operation, serve: Callable[[], None]) -> None:
        if isinstance(self.ranks, InterruptibleChecks):
            self.ranks.has_joined = True
        try:
            self.start(operation)
            while not operation.done():
                serve()
                with delegated():
                    time.sleep(stall.MIN_NAP_SECONDS)
        finally:
            if isinstance(self.ranks, InterruptibleChecks):
                self.ranks.has_joined = False

    def _join_between_rounds(self, operation: Operation, serve: Callable[[], None]) -> None:
        try:
            while not operation.done():
                serve()
                with self._leading:
                    self._meet()
        except Exception as error:
            self._fail_all(error)

    def _lead(self, operation: Operation, blocking: bool = True) -> bool:
        """Take part in rounds until an operation is done; return False if another thread does so already."""
        if not self._leading.acquire(blocking=False):
            if not blocking:
                return False
            self._wait_to_lead()
        try:
            if operation.request.kind == JOIN:
                while not self._advance(operation):
                    time.sleep(stall.MIN_NAP_SECONDS)
            else:
                waiting_for = StallContext(lambda rank: self._describe_missing(operation))
                waiting_for.wait(lambda: self._advance(operation), needs_all=False)
        except Exception as error:
            self._fail_all(error)
        finally:
            self._leading.release()
        return True

    def _wait_to_lead(self) -> None:
        """Wait for the thread that leads now, and lead."""
        if self._thread is not None:
            self._thread.is_blocked = True
        self._leading.acquire()
        if self._thread is not None:
            self._thread.is_blocked = False

    def _advance(self, operation: Operation) -> bool:
        """Take part in rounds until an operation is done, or there is nothing to do; return whether it is done."""
        while not operation.done() and self._meet():
            pass
        return operation.done()

    def _fail_all(self, error: Exception) -> None:
        while self._pending:
            self._pending.popitem()[1].fail(error)

    def _describe_missing(self, operation: Operation) -> str:
        name = next((name for name, other in self._pending.items() if other is operation), "")
        first, count = self._missing.get(name, ([], 0))
        ranks = name_ranks(job.translate(self.ranks.comm, first), count) if count else "ranks of the job"
        return f"{ranks} to begin {describe_request(name, operation.request)}"

    def _meet(self) -> bool:
        """Do what all ranks have submitted, and return whether there was anything."""
        results = self.ranks.attempt(self._do_matching)
        for name, value, error in results:
            if operation := self._pending.pop(name, None):
                if error is None:
                    operation.succeed(value)
                else:
                    operation.fail(error)
        return bool(results)

    def _do_matching(self) -> list[tuple[str, Any, Exception | None]]:
        """Return names, values and errors of the operations that this round has done."""
        # Other threads may submit operations meanwhile.
        name, oldest = next(iter(self._pending.copy().items()))
        number = digest((name, oldest.request[:4]))
        purpose = f"begin {describe_request(name, oldest.request)}"
        self.before_round()
        joined, total = self.ranks.allreduce_sum([JOIN in self._pending, number], purpose)
        if not joined and self.ranks.is_common(number, total):
            return [self._do(Match(name))]
        planned = tree.decide(self.ranks.comm, self._submitted(), plan_round)
        self._missing = planned.missing
        results = [self._do(found) for found in planned.matches]
        if planned.last_joined is not None:
            self._unnamed = planned.unnamed
            results.append((JOIN, planned.last_joined, None))
        return results

    def _submitted(self) -> Submitted:
        """Return what this rank has submitted."""
        pending = self._pending.copy()
        join = pending.pop(JOIN, None)
        requests = {name: operation.request for name, operation in pending.items()}
        if join is not None:
            self._rounds_joined += 1
        joined = (self._rounds_joined, time.monotonic() - join.submitted) if join else None
        awaited = next((name for name, operation in pending.items() if operation is self._awaited), None)
        waited = time.monotonic() - self._awaited_since if awaited and is_at_rest() else 0.0
        return Submitted(requests, self._unnamed, joined, awaited, waited, self._steps)

    def _do(self, found: Match) -> tuple[str, Any, Exception | None]:
        """Return name, value and error of an operation of all ranks."""
        operation = self._pending.get(found.name)
        error = found.error or (operation and operation.request.error)
        if error:
            return found.name, None, collective_error(error, CollectiveError)
        act = operation.plan.act if operation and operation.plan else found.substitute
        assert act
        begin = time.monotonic()
        try:
            value = act(self.ranks.comm)
        except CollectiveError as refused:
            # All ranks have it, so that the other operations under way can go on.
            return found.name, None, refused
        if operation:
            timeline.record(found.name, operation, begin)
        return found.name, value, None

    def free(self) -> None:
        """End the thread, and let operations fail that not all ranks have submitted."""
        # A rank that left in the middle of a round would let the others begin an exchange without it.
        deadline = time.monotonic() + GRACE_SECONDS
        while self._thread is not None and not self._thread.is_idle and time.monotonic() < deadline:
            time.sleep(stall.MAX_NAP_SECONDS)
        if isinstance(self.ranks, InterruptibleChecks):
            self.ranks.interrupt()
        if self._thread is not None:
            self._thread.free()
        self._fail_all(HorovodInternalError(SHUT_DOWN))


class Handle:
    """An operation that runs while this rank computes.

    Args:
        operation: itself.
        coordinator: where it has been submitted; None if it ends without anybody leading it.

    Attributes:
        is_synchronized: whether somebody has asked for the result.
    """

    def __init__(self, operation: Operation, coordinator: Coordinator | None = None) -> None:
        self._operation, self._coordinator = operation, coordinator
        self.is_synchronized = False

    def done(self) -> bool:
        """Return whether `result` does not wait."""
        return self._coordinator.poll(self._operation) if self._coordinator else self._operation.done()

    def result(self) -> Any:
        """Wait for the result, or raise the error."""
        self.is_synchronized = True
        return self._coordinator.wait(self._operation) if self._coordinator else self._operation.wait()
