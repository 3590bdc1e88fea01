"""Steps that a rank without data takes, so that the optimizers of others can go on averaging with it.

A rank that joins tells all others. They notice it at the beginning of their next step, or while they wait in a step for
that rank, and from then on tell it which step they take.

A rank that takes part in a step may wait for a neighbor that has not been asked for this step yet. So ranks that have
joined answer requests whatever else they wait for, and do not stop before all of them have taken the same number of
steps.

With several optimizers, a rank that has joined takes their steps in the order in which the script has taken them. In
any other order it could wait for a neighbor in one optimizer while that neighbor waits for it in another.

A job that continues when ranks die follows the protocol in `surviving_join` instead.
"""

from __future__ import annotations

import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from typing import Protocol

import numpy as np

from hvd_gossip.comm.collectives import surviving_join
from hvd_gossip.comm.collectives.coordinator import Coordinator
from hvd_gossip.comm.runtime import mpi as MPI, stall, world
from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks
from hvd_gossip.comm.runtime.communicators import receive_notices, send_notice, start_allreduce
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport import horovod

__all__ = ["Steps", "announce_step", "prepare_requests", "register_steps", "serve_until_all_join", "take_missing_steps"]

JOINED, STEPS = "joined", "steps"
"""The kinds of notices."""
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
    """

    def __init__(self, ranks: CollectiveChecks) -> None:
        self._ranks, self._comm = ranks, ranks.comm
        self._phase = 0
        self._joined: list[tuple[int, int]] = []
        self._steps: deque[tuple[int, int]] = deque(maxlen=REMEMBERED_STEPS)
        self._newest: dict[int, int] = {}
        self._count = 0
        self._next_look = 0.0
        # A thread that waits in an operation looks too.
        self._lock = threading.Lock()

    @property
    def step_count(self) -> int:
        """The number of steps that this rank has announced since all ranks last joined."""
        return self._count

    def announce_join(self) -> None:
        """Tell the other ranks that this one has joined."""
        others = [rank for rank in range(self._comm.Get_size()) if rank != self._comm.Get_rank()]
        send_notice(self._comm, others, JOINED, self._phase)

    def announce_step(self, optimizer: int, step: int) -> None:
        """Tell ranks that have joined that this one takes a step.

        Args:
            optimizer: its number, the same on all ranks.
            step: the steps that it has taken then.
        """
        if self._newest.get(optimizer) != step:
            with self._lock:
                self._newest[optimizer] = step
                self._steps.append((optimizer, step))
                self._count += 1
        if (now := time.monotonic()) > self._next_look:
            self._next_look = now + LOOK_SECONDS
            self.look()
        joined = [rank for phase, rank in self._joined if phase == self._phase]
        send_notice(self._comm, joined, STEPS, [(optimizer, step)])

    def look(self) -> None:
        """Find out who has joined since the last time, and tell them which steps this rank takes."""
        for rank, phase in receive_notices(self._comm, JOINED):
            with self._lock:
                # A fast rank may have joined again already.
                self._joined.append((phase, rank))
                steps = list(self._steps)
            # A rank whose notice is from the last join must not take a step of this phase without its data.
            if steps and phase >= self._phase:
                send_notice(self._comm, [rank], STEPS, steps)

    def requested_steps(self) -> list[tuple[int, int]]:
        """Return optimizers and their steps that other ranks have announced."""
        return [step for _, steps in receive_notices(self._comm, STEPS) for step in steps]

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

    def end_phase(self) -> None:
        """Begin anew after all ranks have joined."""
        with self._lock:
            self._phase += 1
            self._steps.clear()
            self._newest.clear()
            self._count = 0
            self._joined = [entry for entry in self._joined if entry[0] >= self._phase]


def steps_in_order(marks: Sequence[int]) -> list[tuple[int, int]]:
    """Return the optimizers and steps in the maxima of `order_marks`, the earliest first."""
    pairs = sorted(pair for pair in zip(marks[::2], marks[1::2], strict=True) if pair[0])
    return [(optimizer % 2**STEP_BITS, step % 2**STEP_BITS) for optimizer, step in pairs]


class Steps(Protocol):
    """What counts the steps of an optimizer, and can take one without gradients."""

    step_count: int

    def step_without_gradients(self) -> None: ...


_optimizers: list[weakref.ref[Steps]] = []
_world: World | None = None
"""The ranks that have built them."""
_requests: StepRequests | None = None


def prepare_requests(ranks: World) -> None:
    """Let ranks tell each other of their steps; all ranks call this."""
    global _requests
    _requests = StepRequests(CollectiveChecks(ranks.duplicate()))
    stall.monitor.duties.append(_requests.look)
    ranks.register_cleanup(end_requests)


def end_requests() -> None:
    """Take part in nobody's steps any longer."""
    global _requests
    if _requests is not None:
        stall.monitor.duties.remove(_requests.look)
    _requests = None


def serve_until_all_join(coordinator: Coordinator) -> int:
    """Take part in the operations and steps of the others until all ranks have called this; return the last one."""
    protocol = surviving_join.current()
    if protocol is not None:
        return protocol.join(coordinator)
    messages = _requests
    steps = horovod.take_mean_count()
    wait = horovod.join()
    if messages is None:
        return coordinator.join()
    steps += messages.step_count
    messages.announce_join()
    last = coordinator.join(take_requested_steps, steps)
    take_missing_steps()
    messages.end_phase()
    wait()
    return last


def register_steps(steps: Steps, ranks: World) -> int | None:
    """Return a number for an optimizer, or None if it belongs to some ranks only.

    The number is the same on all ranks, for they build such optimizers in the same order.
    """
    global _world
    if ranks is not world.current():
        return None
    if ranks is not _world:
        _world, _optimizers[:] = ranks, []
    _optimizers.append(weakref.ref(steps))
    return len(_optimizers) - 1


def announce_step(number: int, step_count: int) -> None:
    """Tell ranks that have joined that this one takes a step of an optimizer, whose count it will be."""
    if _requests:
        _requests.announce_step(number, step_count)


def take_requested_steps() -> None:
    """Take the steps that other ranks have announced: this rank averages, and has no gradient."""
    if _requests:
        for number, step_count in _requests.requested_steps():
            take_steps(number, step_count)


def take_missing_steps() -> None:
    """Take as many steps as any rank has begun; all ranks call this, none of them within a step."""
    if _requests is None:
        return
    found = [steps() for steps in _optimizers] if _world is world.current() else []
    # The garbage collector may have found an optimizer on some ranks only.
    facts = [number for steps in found for number in (steps is None, steps.step_count if steps else 0)]
    largest = _requests.largest([*facts, *_requests.order_marks()], take_requested_steps)
    facts, marks = largest[: len(facts)], largest[len(facts) :]
    counts = {number: count for number, count in enumerate(facts[1::2]) if not facts[2 * number]}
    for number, step_count in [*steps_in_order(marks), *counts.items()]:
        if number in counts:
            # A step may have been announced and never taken.
            take_steps(number, min(step_count, counts[number]))


def take_steps(number: int, step_count: int) -> None:
    """Take steps of an optimizer without gradients until it has taken so many."""
    steps = _optimizers[number]()
    while steps is not None and steps.step_count < step_count:
        steps.step_without_gradients()
