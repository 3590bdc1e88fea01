"""Numbers that one rank keeps for all others, which ask it by messages; when it dies, the next one takes its place."""

from __future__ import annotations

import threading
import time
from typing import TYPE_CHECKING

import numpy as np

from hvd_gossip.comm.runtime import mpi as MPI, shutdown
from hvd_gossip.comm.runtime.agreement import create_side_lock
from hvd_gossip.comm.runtime.failures import failed_ranks, failures_ignored, is_complete
from hvd_gossip.comm.runtime.stall import StallContext

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm, Request

__all__ = ["CounterKeeper"]

ADDITION, NUMBERS, KNOWN = range(3)
"""Tags of messages: what a rank adds, all numbers before that, and what a rank knows of them."""
MIN_NAP_SECONDS, MAX_NAP_SECONDS = 2e-5, 1e-3
"""Sleep of the keeper's thread between two looks for messages."""
WATCH_SECONDS = 0.01
"""Sleep of the other threads, which only look for failures."""
TO_COUNT = StallContext(lambda rank: f"rank {rank} to count")


class CounterKeeper:
    """Integers that start at 0 and lie with the lowest rank that is alive.

    Each rank remembers what a number was after its own last addition. When the keeper dies, the next one begins with
    the largest of these, so that no two ranks that are left have got the same number.

    Args:
        comm: the ranks, which create it together; nobody else uses it.
        count: how many numbers there are.
        can_fail: whether ranks go on when others die.
    """

    def __init__(self, comm: Intracomm, count: int, can_fail: bool) -> None:
        self._comm, self._rank, self._can_fail = comm, comm.Get_rank(), can_fail
        self._keeper, self._ended = 0, False
        self._numbers = np.zeros(count, np.int64)
        self._sent: list[Request] = []
        # Held while this rank adds, or the keeper changes.
        self._lock, self._calls = threading.Lock(), create_side_lock()
        self._thread = threading.Thread(target=self._work, name="hvd_gossip counters", daemon=True)
        if comm.Get_size() > 1 and (can_fail or self._rank == 0):
            self._thread.start()
        shutdown.register_service(self)

    def add(self, index: int, amount: int) -> np.ndarray:
        """Add to a number, and return what all numbers were before."""
        with self._lock:
            while (numbers := self._ask(index, amount)) is None:
                self._look_for_failures()
            self._numbers[index] = numbers[index] + amount
            return numbers

    def _ask(self, index: int, amount: int) -> np.ndarray | None:
        """Return all numbers before an addition, or None if the keeper has died."""
        if self._keeper == self._rank:
            return self._numbers.copy()
        numbers = np.empty_like(self._numbers)
        with failures_ignored():
            answer = self._comm.Irecv(numbers, self._keeper, NUMBERS)
            self._comm.Send(np.array([index, amount], np.int64), self._keeper, ADDITION)
            TO_COUNT.wait(answer.Test, self._keeper, needs_all=False)
            return numbers
        return None

    def _work(self) -> None:
        """Answer the others while this rank keeps the numbers, and find out when it has to."""
        nap = MIN_NAP_SECONDS
        while not self._ended:
            with self._lock:
                if self._can_fail:
                    self._look_for_failures()
                is_keeper = self._keeper == self._rank
                has_answered = is_keeper and self._answer()
            nap = MIN_NAP_SECONDS if has_answered else min(2 * nap, MAX_NAP_SECONDS)
            time.sleep(nap if is_keeper else WATCH_SECONDS)

    def _answer(self) -> bool:
        """Answer all messages that have arrived; return whether there were any."""
        status, addition, has_answered = MPI.Status(), np.empty(2, np.int64), False
        with self._calls, failures_ignored():
            while self._comm.Iprobe(tag=ADDITION, status=status):
                self._comm.Recv(addition, status.Get_source(), ADDITION)
                self._comm.Send(self._numbers, status.Get_source(), NUMBERS)
                self._numbers[addition[0]] += addition[1]
                has_answered = True
        return has_answered

    def _look_for_failures(self) -> None:
        """Let the lowest rank that is left keep the numbers; the others tell it what they know."""
        with self._calls:
            if not (failed := failed_ranks(self._comm)):
                return
            # From now on messages of any rank can be looked for again.
            self._comm.Ack_failed()
        keeper, *others = [rank for rank in range(self._comm.Get_size()) if rank not in failed]
        if keeper == self._keeper:
            return
        self._keeper = keeper
        if keeper == self._rank:
            for rank in others:
                np.maximum(self._numbers, self._receive_known(rank), out=self._numbers)
            return
        with self._calls, failures_ignored():
            self._sent.append(self._comm.Isend(self._numbers.copy(), keeper, KNOWN))

    def _receive_known(self, rank: int) -> np.ndarray:
        """Return what a rank knows of the numbers, or zeros if it has died."""
        known = np.zeros_like(self._numbers)
        with self._calls:
            request = self._comm.Irecv(known, rank, KNOWN)
        while True:
            with self._calls:
                if is_complete(request):
                    return known
            time.sleep(MIN_NAP_SECONDS)

    def leave(self) -> None:
        """Do nothing: others may still count."""

    def is_idle(self) -> bool:
        """Return that this rank has begun nothing."""
        return True

    def free(self) -> None:
        """End the thread; calling it again does nothing."""
        shutdown.remove_service(self)
        self._ended = True
        if self._thread.is_alive():
            self._thread.join()
