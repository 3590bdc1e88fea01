"""`join` in a job that continues when ranks die.

Such a job has no thread for collective operations, and they share one communicator with the steps of optimizers. A rank
that has joined therefore cannot wait inside an operation, where it would be of no use to a step. It waits outside, and
the others tell it what they have begun. It takes their steps without gradients, and enters a round of the coordinator
only when another rank is in one, or when all ranks have joined.

Notices travel only between neighbors in a tree, and ranks that have joined pass on what they hear. A recovery discards
all notices, because their sender may have died, and the ranks that are left send theirs again.
"""

from __future__ import annotations

import threading
import time
import weakref
from collections import deque
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import NamedTuple, Protocol

from hvd_gossip.comm.collectives.coordinator import Coordinator
from hvd_gossip.comm.collectives.step_requests import LOOK_SECONDS, REMEMBERED_STEPS
from hvd_gossip.comm.runtime import tree
from hvd_gossip.comm.runtime.communicators import receive_notices, send_notice
from hvd_gossip.comm.runtime.failures import failures_ignored
from hvd_gossip.comm.runtime.stall import StallContext
from hvd_gossip.comm.runtime.world import World

__all__ = ["before_step", "current", "prepare", "register", "step"]

JOINED = "joined"
SIDE_JOINED = "side joined"
"""Says that all ranks on the sender's side of the tree have joined."""
PROGRESS = "progress"
TO_JOIN = StallContext(lambda rank: "the other ranks to take a step or to join")


class Stepper(Protocol):
    """The runner of an optimizer."""

    def step_without_gradients(self) -> None: ...


class Progress(NamedTuple):
    """What a rank has begun.

    Attributes:
        steps: its last steps in order, each as the number of the optimizer and the count of its steps.
        calls: the number of its operations on the current communicator of all ranks.
    """

    steps: list[tuple[int, int]]
    calls: int


class SurvivingJoin:
    """Tells ranks that have joined what this rank does, and follows the others once this rank has joined.

    Args:
        ranks: a world with a recovery.
    """

    def __init__(self, ranks: World) -> None:
        self._ranks = ranks
        self._runners: weakref.WeakValueDictionary[int, Stepper] = weakref.WeakValueDictionary()
        self._numbers: weakref.WeakKeyDictionary[Stepper, int] = weakref.WeakKeyDictionary()
        self._phase = 0
        # An optimizer's own count cannot be used, since loading a state may set it back.
        self._counts: dict[int, int] = {}
        self._steps: deque[tuple[int, int]] = deque(maxlen=REMEMBERED_STEPS)
        self._current_step: tuple[int, int] | None = None
        self._next_look = 0.0
        # A thread that waits for a background average looks for notices too.
        self._lock = threading.RLock()
        self._forget_notices()

    def _forget_notices(self) -> None:
        self._comm = self._ranks.comm
        self._neighbors = tree.neighbors_of(self._ranks.rank, self._ranks.size)
        self._joined: set[tuple[int, int]] = set()
        self._joined_sides: set[tuple[int, int]] = set()
        self._told_side: set[int] = set()
        self._told: dict[int, Progress] = {}
        self._has_announced = False
        self._requested_steps: deque[tuple[int, int]] = deque()
        self._requested_calls = 0

    def _follow_recovery(self) -> None:
        if self._comm is not self._ranks.comm:
            self._forget_notices()

    def register(self, runner: Stepper) -> None:
        """Give an optimizer its number, which is the same on all ranks, since they create theirs in the same order."""
        number = len(self._counts)
        self._counts[number] = 0
        self._runners[number] = runner
        self._numbers[runner] = number

    def knows(self, runner: Stepper) -> bool:
        """Return whether an optimizer is registered."""
        return runner in self._numbers

    @contextmanager
    def before_step(self, runner: Stepper) -> Iterator[None]:
        """Ask ranks that have joined for the next step of an optimizer, if this rank has to wait inside."""
        number = self._numbers[runner]
        previous = self._current_step
        self._current_step = (number, self._counts[number] + 1)
        try:
            yield
        finally:
            self._current_step = previous

    @contextmanager
    def step(self, runner: Stepper) -> Iterator[None]:
        """Let ranks that have joined take the step that this rank takes inside."""
        number = self._numbers[runner]
        with self.before_step(runner):
            if self._joined or time.monotonic() > self._next_look:
                self._next_look = time.monotonic() + LOOK_SECONDS
                self.look()
            yield
            with self._lock:
                self._counts[number] += 1
                self._steps.append((number, self._counts[number]))

    def look(self) -> None:
        """Find out which ranks have joined, and tell them what this rank has begun since they last heard of it."""
        # The exchange that follows reports a failure.
        with self._lock, failures_ignored():
            self._read_notices()
            self._tell_progress()

    def _tell_progress(self) -> None:
        joined = self._of_this_phase(self._joined)
        if not joined:
            return
        progress = self._progress()
        uninformed = [rank for rank in joined if self._told.get(rank) != progress]
        send_notice(self._comm, uninformed, PROGRESS, progress)
        self._told.update(dict.fromkeys(uninformed, progress))

    def _progress(self) -> Progress:
        """Return what this rank has begun, or has heard that others have."""
        current = [self._current_step] if self._current_step else []
        requested = [step for step in self._requested_steps if not self._has_taken(*step)]
        steps = list(dict.fromkeys([*self._steps, *current, *requested]))
        return Progress(steps[-REMEMBERED_STEPS:], max(self._ranks.calls, self._requested_calls))

    def _of_this_phase(self, notices: set[tuple[int, int]]) -> list[int]:
        return [rank for phase, rank in notices if phase == self._phase]

    def _read_notices(self) -> None:
        self._follow_recovery()
        for kind, senders in ((JOINED, self._joined), (SIDE_JOINED, self._joined_sides)):
            for rank, (phase, progress) in receive_notices(self._comm, kind):
                senders.add((phase, rank))
                self._note(progress)
        for _, progress in receive_notices(self._comm, PROGRESS):
            self._note(progress)

    def _note(self, progress: Progress) -> None:
        missing = [(optimizer, count) for optimizer, count in progress.steps if not self._has_taken(optimizer, count)]
        self._requested_steps.extend(missing)
        self._requested_calls = max(self._requested_calls, progress.calls)

    def join(self, coordinator: Coordinator) -> int:
        """Take part in the operations and steps of the others until all ranks have called this; return the last one."""
        last = coordinator.join_between_rounds(self._wait_for_round, sum(self._counts.values()))
        self._end_phase()
        return last

    def _wait_for_round(self) -> None:
        """Take the steps of the other ranks until this rank, which has joined, is needed in a round."""
        recovery = self._ranks.recovery
        assert recovery is not None
        while True:
            recovery.exchange(partial(TO_JOIN.wait, self._is_needed))
            if recovery.has_failed:
                recovery.repair()
            elif self._requested_steps:
                self._take_requested_step()
            else:
                return

    def _is_needed(self) -> bool:
        """Announce the join unless the other ranks know of it, and return whether there is anything to do."""
        with self._lock:
            self._read_notices()
            if not self._has_announced:
                send_notice(self._comm, self._neighbors, JOINED, (self._phase, self._progress()))
                self._has_announced = True
            self._tell_progress()
            sides = self._of_this_phase(self._joined_sides)
            if ready := set(tree.ready_neighbors(self._neighbors, sides)) - self._told_side:
                send_notice(self._comm, sorted(ready), SIDE_JOINED, (self._phase, self._progress()))
                self._told_side |= ready
            while self._requested_steps and self._has_taken(*self._requested_steps[0]):
                self._requested_steps.popleft()
            have_all_joined = len(sides) == len(self._neighbors)
            # Once all steps are taken, an operation that this rank has not begun is no part of a step.
            return bool(self._requested_steps) or have_all_joined or self._requested_calls > self._ranks.calls

    def _has_taken(self, optimizer: int, count: int) -> bool:
        return count <= self._counts.get(optimizer, 0)

    def _take_requested_step(self) -> None:
        """Take one step only, because a recovery in it cancels the other requests."""
        optimizer, count = self._requested_steps[0]
        runner = self._runners.get(optimizer)
        if runner is None:
            self._counts[optimizer] = count
        else:
            runner.step_without_gradients()

    def _end_phase(self) -> None:
        """Begin anew after all ranks have joined."""
        with self._lock:
            self._phase += 1
            self._has_announced = False
            self._steps.clear()
            self._told.clear()
            self._told_side.clear()
            # A fast rank may have joined again already.
            self._joined = {(phase, rank) for phase, rank in self._joined if phase >= self._phase}
            self._joined_sides = {(phase, rank) for phase, rank in self._joined_sides if phase >= self._phase}


_current: SurvivingJoin | None = None


def current() -> SurvivingJoin | None:
    """Return the protocol of the current world, or None if a death ends the job."""
    return _current


def prepare(ranks: World) -> None:
    """Let the ranks of a world with a recovery tell each other of their steps."""
    global _current
    _current = SurvivingJoin(ranks)
    ranks.monitor.duties.append(_current.look)
    ranks.register_cleanup(partial(_end, ranks, _current))


def _end(ranks: World, protocol: SurvivingJoin) -> None:
    global _current
    ranks.monitor.duties.remove(protocol.look)
    _current = None


def register(runner: Stepper) -> None:
    """Let a rank that has joined take the steps of an optimizer. Call this once all ranks have created it."""
    if _current is not None:
        _current.register(runner)


def step(runner: Stepper) -> AbstractContextManager[None]:
    """Return the context of a step of an optimizer."""
    return _current.step(runner) if _current and _current.knows(runner) else nullcontext()


def before_step(runner: Stepper) -> AbstractContextManager[None]:
    """Return the context of an exchange that belongs to the next step, which the script may never take."""
    return _current.before_step(runner) if _current and _current.knows(runner) else nullcontext()
