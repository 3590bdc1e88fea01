"""The messages by which a rank without data learns which steps the others take.

A rank that joins tells its neighbors in a tree. They notice it at the beginning of their next step, or while they wait,
and from then on tell it which step they take. It passes each step on to its own neighbors, so the steps reach every
rank that has joined.

A neighbor may be blocked outside of this package, and so not notice. A rank that hears nothing therefore asks a few
more ranks, one after the other.
"""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence

import numpy as np

from hvd_gossip.comm.runtime import mpi as MPI, tree
from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks
from hvd_gossip.comm.runtime.communicators import receive_notices, send_notice, start_allreduce

__all__ = ["StepRequests", "steps_in_order"]

JOINED, STEPS, FINAL = "joined", "steps", "final"
"""The kinds of notices."""
PATIENCE_SECONDS = 2.0
"""The time without a step after which a rank that has joined asks one more rank."""
LOOK_SECONDS = 0.01
"""Time between two looks in steps; a look takes a tenth of the shortest steps."""
REMEMBERED_STEPS = 256
"""The order of so many steps is kept; a rank that is further ahead has not needed the others in the earlier ones."""
STEP_BITS = 40
"""`order_marks` puts the index of a step above this many bits."""


class StepRequests:
    """Who has joined, and which steps the others take.

    Args:
        ranks: the ranks; nobody else uses their communicator.

    Attributes:
        is_final: whether this rank takes no more steps in this phase, and tells that to the ranks that ask.
    """

    def __init__(self, ranks: CollectiveChecks) -> None:
        self._ranks, self._comm = ranks, ranks.comm
        self._neighbors = tree.neighbors_of(ranks.rank, ranks.size)
        self._phase = 0
        self._has_joined = False
        self._unasked: list[int] = []
        self._next_question = 0.0
        self._requested: dict[tuple[int, int], None] = {}
        self._told_final: set[int] = set()
        self._final_sides: set[int] = set()
        self.is_final = False
        self._joined: list[tuple[int, int]] = []
        self._steps: deque[tuple[int, int]] = deque(maxlen=REMEMBERED_STEPS)
        self._newest: dict[int, int] = {}
        self._count = 0
        self._next_look = 0.0
        # A thread that waits in an operation looks too.
        self._lock = threading.RLock()

    @property
    def step_count(self) -> int:
        """The number of steps that this rank has announced since all ranks last joined."""
        return self._count

    def announce_join(self) -> None:
        """Ask for the steps that other ranks take."""
        self._has_joined = True
        self._unasked = [rank for rank in distant_ranks(self._ranks) if rank not in self._neighbors]
        self._next_question = time.monotonic() + PATIENCE_SECONDS
        send_notice(self._comm, self._neighbors, JOINED, self._phase)

    def announce_step(self, optimizer: int, step: int) -> None:
        """Tell ranks that have joined that this one takes a step.

        Args:
            optimizer: its number, the same on all ranks.
            step: the steps that it has taken then.
        """
        if self._newest.get(optimizer) != step:
            with self._lock:
                if step < self._newest.get(optimizer, 0):
                    # An earlier state has been loaded, and nobody must be asked for the steps that it has undone.
                    self._steps.clear()
                self._newest[optimizer] = step
                self._steps.append((optimizer, step))
                self._count += 1
        if (now := time.monotonic()) > self._next_look:
            self._next_look = now + LOOK_SECONDS
            self.look()
        receivers = self._listeners()
        if self._has_joined:
            self._next_question = now + PATIENCE_SECONDS
            # The step may block in FSDP, where this rank could not notice that a neighbor has joined too.
            receivers.update(self._neighbors)
        if receivers:
            send_notice(self._comm, sorted(receivers), STEPS, (self._phase, [(optimizer, step)]))

    def forget_untaken(self, counts: Mapping[int, int]) -> None:
        """Take back the announced steps beyond these counts of the optimizers, such as one that was interrupted."""
        with self._lock:
            while self._steps and self._steps[-1][1] > counts.get(self._steps[-1][0], math.inf):
                optimizer, _ = self._steps.pop()
                self._newest[optimizer] = counts[optimizer]
                self._count -= 1

    def _listeners(self) -> set[int]:
        return {rank for phase, rank in self._joined if phase == self._phase}

    def look(self) -> None:
        """Find out who has joined since the last time, and tell them which steps this rank takes."""
        with self._lock:
            for rank, phase in receive_notices(self._comm, JOINED):
                # A fast rank may have joined again already.
                self._joined.append((phase, rank))
                # A rank whose notice is from the last join must not take a step of this phase without its data.
                if self._steps and phase >= self._phase:
                    send_notice(self._comm, [rank], STEPS, (phase, list(self._steps)))
            if self._has_joined or self._joined:
                self._read_steps()
            if self.is_final:
                self._tell_final(self._listeners())

    def _read_steps(self) -> None:
        for _, (phase, steps) in receive_notices(self._comm, STEPS):
            if phase == self._phase:
                self._requested.update(dict.fromkeys(steps))
        # This rank may have announced its newest step without taking it.
        self._requested = {key: None for key in self._requested if key[1] >= self._newest.get(key[0], 0)}

    def requested_steps(self) -> list[tuple[int, int]]:
        """Return optimizers and their steps that other ranks have announced, if this rank has asked for them."""
        if not self._has_joined:
            return []
        if self._unasked and time.monotonic() > self._next_question:
            self._next_question = time.monotonic() + PATIENCE_SECONDS
            send_notice(self._comm, [self._unasked.pop(0)], JOINED, self._phase)
        with self._lock:
            self.look()
            requested = list(self._requested)
            self._requested.clear()
        return requested

    def serve_until_final(self, serve: Callable[[], None]) -> bool:
        """Serve once, and return whether this rank has learned of all steps that any rank takes in this phase."""
        # A rank sends its steps before it says that they are final, so `serve` finds them.
        self._final_sides.update(rank for rank, phase in receive_notices(self._comm, FINAL) if phase == self._phase)
        serve()
        with self._lock:
            self._tell_final(self._listeners().intersection(tree.ready_neighbors(self._neighbors, self._final_sides)))
        return self._final_sides.issuperset(self._neighbors)

    def _tell_final(self, ranks: set[int]) -> None:
        send_notice(self._comm, sorted(ranks - self._told_final), FINAL, self._phase)
        self._told_final |= ranks

    def order_marks(self) -> list[int]:
        """Return the last steps as numbers whose maxima over all ranks `steps_in_order` can read.

        Each step has a place in a ring by its index, which is also its high bits, so that the latest step wins.
        """
        marks = [0] * (2 * REMEMBERED_STEPS)
        for index, (optimizer, step) in enumerate(self._steps, start=self._count - len(self._steps) + 1):
            place = 2 * (index % REMEMBERED_STEPS)
            high = index % 2 ** (63 - STEP_BITS) << STEP_BITS
            marks[place : place + 2] = high | optimizer, high | step
        return marks

    def largest(self, numbers: Sequence[int], serve: Callable[[], None]) -> list[int]:
        """Return the largest numbers of all ranks, which call this together.

        Args:
            numbers: of this rank, equally many on all ranks.
            serve: what this rank does for those that it waits for, called again and again.
        """
        result = np.array(numbers, np.int64)
        request = start_allreduce(self._comm, result, MPI.MAX)

        def done() -> bool:
            if request.Test():
                return True
            serve()
            return False

        self._ranks.wait(done, "finish the steps of ranks that have not joined yet")
        return result.tolist()

    def leave_meeting(self) -> None:
        """Let this rank take its own steps again."""
        with self._lock:
            self._has_joined = False
            self.is_final = False
            self._requested.clear()
            self._told_final.clear()
            self._final_sides.clear()

    def end_phase(self, forgets_steps: bool = True) -> None:
        """Begin anew after all ranks have joined, or have met otherwise."""
        with self._lock:
            self._phase += 1
            self.leave_meeting()
            self._joined = [entry for entry in self._joined if entry[0] >= self._phase]
            if forgets_steps:
                self._steps.clear()
                self._newest.clear()
                self._count = 0


def distant_ranks(ranks: CollectiveChecks) -> list[int]:
    """Return the ranks whose distance from this one is a power of two, the nearest first."""
    distances = [sign * 2**power for power in range((ranks.size - 1).bit_length()) for sign in (1, -1)]
    return list(dict.fromkeys((ranks.rank + distance) % ranks.size for distance in distances))


def steps_in_order(marks: Sequence[int]) -> list[tuple[int, int]]:
    """Return the optimizers and steps in the maxima of `order_marks`, the earliest first."""
    pairs = sorted(pair for pair in zip(marks[::2], marks[1::2], strict=True) if pair[0])
    return [(optimizer % 2**STEP_BITS, step % 2**STEP_BITS) for optimizer, step in pairs]
