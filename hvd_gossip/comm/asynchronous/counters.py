"""Numbers that all ranks read and add to at any time, without the others' help: progress, and samples to share."""

from __future__ import annotations

import ctypes
import threading
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np

from hvd_gossip.comm.asynchronous.memory import library
from hvd_gossip.comm.runtime import mpi as MPI, shutdown
from hvd_gossip.comm.runtime.failures import create_side_lock, failed_ranks, failures_ignored, is_complete
from hvd_gossip.comm.runtime.progress_thread import check_allowed
from hvd_gossip.comm.runtime.stall import StallContext
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.binding import use_shared_memory
from hvd_gossip.comm.transport.shared_memory import PAGE_BYTES, map_all

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm, Request

__all__ = ["CounterKeeper", "Counters", "StepCounts"]


class Counters:
    """Integers that start at 0: in shared memory where all ranks have one node, else with one rank for all.

    All ranks create them together. They go on when ranks die.

    Args:
        world: the ranks.
        count: how many there are.
        shared_memory: whether to use it where that is possible (default: as for parameters).
        is_awaited: as for `CounterKeeper`.

    Raises:
        ValueError: on every rank, when one has to answer others and MPI allows no second thread.

    Example:
        >>> from hvd_gossip.comm.runtime import world
        >>> counters = Counters(world.start(), 2)
        >>> counters.fetch_and_add(1, 5), counters.fetch_and_add(1, 5), counters.values().tolist()
        (0, 5, [0, 10])
    """

    def __init__(self, world: World, count: int, shared_memory: bool | None = None, is_awaited: bool = True) -> None:
        is_near = use_shared_memory(shared_memory) and world.local_size == world.size and library() is not None
        self._numbers = share_numbers(world, count) if all(world.allgather(is_near)) else None
        world.raise_collectively(check_allowed(self._numbers is None and world.size > 1))
        if self._numbers is None:
            self._keeper = CounterKeeper(world.duplicate(), count, world.may_lose_ranks, is_awaited)
            world.register_service(self._keeper)

    def fetch_and_add(self, index: int, amount: int = 1) -> int:
        """Add to a number, and return what it was before; no two ranks get the same."""
        if self._numbers is None:
            return int(self._keeper.add(index, amount)[index])
        address = self._numbers.ctypes.data + 8 * index
        return int(library().fetch_and_add(ctypes.c_void_p(address), ctypes.c_int64(amount)))

    def add_later(self, index: int, amount: int) -> int | None:
        """Add to a number that is kept by messages, without waiting; see `CounterKeeper.add_later`."""
        return self._keeper.add_later(index, amount)

    def values(self) -> np.ndarray:
        """Return all numbers, int64 of shape [count]."""
        return self._keeper.add(0, 0) if self._numbers is None else self._numbers.copy()


def share_numbers(world: World, count: int) -> np.ndarray | None:
    """Return numbers in memory that all ranks share, or None where every container has a /dev/shm of its own."""
    size = -(-8 * count // PAGE_BYTES) * PAGE_BYTES
    try:
        return np.frombuffer(map_all(world.node, size)[0], np.int64, count)
    except OSError:
        return None


ADDITION, NUMBERS, KNOWN = range(3)
"""Tags of messages: what a rank adds, all numbers before that, and what a rank knows of them."""
MIN_NAP_SECONDS, MAX_NAP_SECONDS = 2e-5, 1e-3
"""Sleep of the keeper's thread between two looks for messages."""
WATCH_SECONDS = 0.01
"""Sleep of the other threads, which only look for failures."""
ESTIMATED_SECONDS = 0.1
"""Sleep of a keeper that nobody waits for: each of its answers costs the computation of two ranks a message."""
TO_COUNT = StallContext(lambda rank: f"rank {rank} to count")


class CounterKeeper:
    """Integers that start at 0 and lie with the lowest rank that is alive.

    Each rank remembers what a number was after its own last addition. When the keeper dies, the next one begins with
    the largest of these, so that no two ranks that are left have got the same number.

    Args:
        comm: the ranks, which create it together; nobody else uses it.
        count: how many numbers there are.
        can_fail: whether ranks go on when others die.
        is_awaited: whether ranks wait for the answers, so that the keeper has to look often.
    """

    def __init__(self, comm: Intracomm, count: int, can_fail: bool, is_awaited: bool = True) -> None:
        self._comm, self._rank, self._can_fail = comm, comm.Get_rank(), can_fail
        self._keeper, self._ended, self._is_awaited = 0, False, is_awaited
        self._numbers = np.zeros(count, np.int64)
        self._sent: list[Request] = []
        self._asked: tuple[Request, np.ndarray, int] | None = None
        self._added = self._unsent = 0
        # Held while this rank adds, or the keeper changes.
        self._lock, self._calls = threading.Lock(), create_side_lock()
        self._thread = threading.Thread(target=self._work, name="hvd_gossip counters", daemon=True)
        if comm.Get_size() > 1 and (can_fail or self._rank == 0):
            self._thread.start()

    def add(self, index: int, amount: int) -> np.ndarray:
        """Add to a number, and return what all numbers were before."""
        with self._lock:
            while (numbers := self._ask(index, amount)) is None:
                self._look_for_failures()
            self._numbers[index] = numbers[index] + amount
            return numbers

    def add_later(self, index: int, amount: int) -> int | None:
        """Add to a number, always the same one, with one message under way at most; not where ranks may die.

        Returns:
            What the other ranks had added when the last message arrived, if its answer has come since the last call.
        """
        self._unsent += amount
        if not self.is_idle():
            return None
        others = int(self._asked[1][index]) - self._asked[2] if self._asked else None
        numbers = np.empty_like(self._numbers)
        # The last message has arrived, for it was answered.
        MPI.Request.Waitall(self._sent)
        self._asked = self._comm.Irecv(numbers, self._keeper, NUMBERS), numbers, self._added
        self._sent[:] = [self._comm.Isend(np.array([index, self._unsent], np.int64), self._keeper, ADDITION)]
        self._added, self._unsent = self._added + self._unsent, 0
        return others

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
            time.sleep(WATCH_SECONDS if not is_keeper else nap if self._is_awaited else ESTIMATED_SECONDS)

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
        """Return whether this rank waits for no answer."""
        return self._asked is None or bool(self._asked[0].Test())

    def free(self) -> None:
        """End the thread; calling it again does nothing."""
        shutdown.remove_service(self)
        self._ended = True
        if self._thread.is_alive():
            self._thread.join()


GONE = 1 << 40
"""More steps than anybody takes: nobody waits for a rank that is so far."""


class StepCounts:
    """Counts the steps of all ranks, which create it together.

    Args:
        world: the ranks.
        shared_memory: whether to count in memory where all ranks share it.
        limit: steps that a rank may be ahead of the slowest one that still trains, or None.

    Attributes:
        learners: the ranks that exchange and are not known to have died, as they were numbered at the start.
    """

    def __init__(self, world: World, shared_memory: bool, limit: int | None) -> None:
        self.learners: Sequence[int] = range(world.size)
        self._rank, self._total, self._limit = world.rank, world.size, limit
        # Between nodes the keeper's answer queues behind parameters, for longer than a step takes.
        is_awaited = not world.latency or limit is not None or world.may_lose_ranks
        # One number for each rank, and behind them their sum.
        self._counters = Counters(world, world.size + 1, shared_memory, is_awaited)
        self._read = 0
        self._has_left = False
        self._estimates = not is_awaited and world.rank > 0
        self._pace, self._steps_since, self._fraction = world.size - 1.0, 0, 0.0

    def count(self, is_learner: bool) -> int:
        """Count a step of this rank, and return how many learners beside it have taken one since its last."""
        if self._estimates:
            return self._estimate(is_learner)
        if self._limit is not None:
            self._counters.fetch_and_add(self._rank)
        steps = self._counters.fetch_and_add(self._total, int(is_learner))
        staleness, self._read = steps - self._read, steps + is_learner
        return staleness

    def _estimate(self, is_learner: bool) -> int:
        """Do `count` without waiting, by the pace of the others between the last two answers."""
        self._steps_since += 1
        if (others := self._counters.add_later(self._total, int(is_learner))) is not None:
            self._pace, self._read, self._steps_since = (others - self._read) / self._steps_since, others, 0
        steps, self._fraction = divmod(self._fraction + self._pace, 1)
        return int(steps)

    def is_near_slowest(self) -> bool:
        """Return whether this rank may take a step before the slowest one does."""
        if self._limit is None:
            return True
        steps = self._counters.values()
        return bool(steps[self._rank] - steps[self.learners].min() < self._limit)

    def leave(self) -> None:
        """Let others no longer wait for steps of this rank."""
        # The keeper of the counters may be gone once all ranks have left.
        if self._limit is not None and not self._has_left:
            self._has_left = True
            self._counters.fetch_and_add(self._rank, GONE)

    def come_back(self) -> None:
        """Count steps from zero again, as all others do."""
        self._has_left = False
        if self._limit is not None:
            self._counters.fetch_and_add(self._rank, -int(self._counters.values()[self._rank]))
