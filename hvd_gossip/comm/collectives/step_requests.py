"""The messages by which a rank without data learns what the other ranks do.

A rank that joins tells its neighbors in a tree. They notice it at the beginning of their next step, or while they wait,
and from then on tell it which steps they begin. It passes these on to its own neighbors, so they reach every rank that
has joined. A step that a rank has been told of is binding: every rank takes it, with or without data.

A rank also tells a neighbor when no rank on its side of the tree begins further steps. Once a rank has heard this from
all its neighbors, it knows all steps.

A neighbor may be blocked outside of this package, and so not notice. A rank that hears nothing therefore asks a few
more ranks, one after the other.

A recovery replaces the communicator and the tree. The remaining ranks then tell each other again what they know.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import NamedTuple

from hvd_gossip.comm.runtime import tree
from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks
from hvd_gossip.comm.runtime.communicators import receive_notices, send_notice
from hvd_gossip.comm.runtime.failures import failures_ignored

__all__ = ["StepRequests"]

NOTICE = "join"
PATIENCE_SECONDS = 2.0
"""The time without a step after which a rank that has joined asks one more rank."""
LOOK_SECONDS = 0.01
"""Time between two looks in steps; a look takes a tenth of the shortest steps."""
REMEMBERED_STEPS = 256
"""The order of so many steps is kept; a rank that is further ahead has not needed the others in the earlier ones."""

Step = tuple[int, int]
"""The number of an optimizer, which is the same on all ranks, and its step count after the step."""


class Progress(NamedTuple):
    """What a rank tells another one.

    Attributes:
        newest: the count of the last step that it knows of, for each optimizer.
        calls: the number of collective calls that it knows to have begun.
        has_joined: whether it asks for the steps of the others.
        is_final: whether the ranks on its side of the tree begin no more steps in this phase.
    """

    newest: Mapping[int, int]
    calls: int
    has_joined: bool
    is_final: bool


class StepRequests:
    """Tracks which ranks have joined, and what the other ranks have begun.

    Args:
        ranks: the ranks of the coordinator.
        tells_calls: whether ranks that have joined have to be told of collective calls too.

    Attributes:
        step_count: the number of steps that this rank has learned of since all ranks last joined.
        is_final: whether this rank has all steps of this phase, whatever its neighbors say.
    """

    def __init__(self, ranks: CollectiveChecks, tells_calls: bool) -> None:
        self._ranks = ranks
        self._tells_calls = tells_calls
        self.step_count = 0
        self.is_final = False
        self._phase = 0
        self._has_joined = False
        self._steps: deque[Step] = deque(maxlen=REMEMBERED_STEPS)
        self._newest: dict[int, int] = {}
        self._requested: dict[Step, None] = {}
        self._tentative: Step | None = None
        self._next_look = 0.0
        self._next_question = 0.0
        # A thread that waits in an operation looks too.
        self._lock = threading.RLock()
        self._connect()

    def _connect(self) -> None:
        """Start on the current communicator, on which no rank has told another one anything."""
        self._comm = self._ranks.comm
        self._neighbors = tree.neighbors_of(self._ranks.rank, self._ranks.size)
        self._unasked: list[int] = []
        self._calls = 0
        self._heard: dict[int, Progress] = {}
        self._told: dict[int, Progress] = {}
        self._inbox: list[tuple[int, tuple[int, list[Step], Progress]]] = []

    def announce_join(self) -> None:
        """Ask for the steps that other ranks take."""
        with self._lock:
            self._has_joined = True
            self._unasked = [rank for rank in distant_ranks(self._ranks) if rank not in self._neighbors]
            self._next_question = time.monotonic() + PATIENCE_SECONDS
            # Other ranks may be waiting in a step that this rank has announced and not taken.
            self._requested = dict.fromkeys([*self._newest.items(), *self._requested])
            for step in self._requested:
                self._record(step)
            self.look()

    def announce_step(self, optimizer: int, count: int) -> None:
        """Tell ranks that have joined that this rank begins a step."""
        if self._tentative:
            return
        with self._lock:
            if count < self._newest.get(optimizer, 0) and not self._has_joined:
                self.forget_after(optimizer, count - 1)
            self._record((optimizer, count))
            self._requested.pop((optimizer, count), None)
        now = time.monotonic()
        if self._heard or now > self._next_look:
            self._next_look = now + LOOK_SECONDS
            self.look()

    @contextmanager
    def tentative_step(self, optimizer: int, count: int) -> Iterator[None]:
        """Announce a step only if this rank has to wait inside the context."""
        previous = self._tentative
        self._tentative = (optimizer, count)
        try:
            yield
        finally:
            self._tentative = previous

    def announce_call(self) -> None:
        """Tell ranks that have joined of the next collective call. Otherwise they hear of it only after a long wait."""
        if self._heard:
            self.look(next_calls=1)

    def _record(self, step: Step) -> None:
        optimizer, count = step
        if count > self._newest.get(optimizer, 0):
            self._newest[optimizer] = count
            self._steps.append(step)
            self.step_count += 1

    def forget_after(self, optimizer: int, count: int) -> None:
        """Take back the steps of an optimizer beyond a count, so that no rank is asked for them."""
        with self._lock:
            if self._newest.get(optimizer, 0) <= count:
                return
            kept = [step for step in self._steps if step[0] != optimizer or step[1] <= count]
            self.step_count -= len(self._steps) - len(kept)
            self._steps = deque(kept, maxlen=REMEMBERED_STEPS)
            del self._newest[optimizer]
            self._newest.update(kept)

    def forget_untaken(self, counts: Mapping[int, int]) -> None:
        """Take back the steps beyond these counts, such as an interrupted one, unless a rank has been told of them."""
        with self._lock:
            for optimizer, count in counts.items():
                told = [progress.newest.get(optimizer, 0) for progress in self._told.values()]
                self.forget_after(optimizer, max([count, *told]))

    def look(self, next_calls: int = 0) -> None:
        """Read the notices that have arrived, and tell the ranks that have joined what is new to them."""
        # The exchange that follows reports a failure.
        with self._lock, failures_ignored():
            if self._comm is not self._ranks.comm:
                self._connect()
            self._read_notices()
            receivers = {rank for rank, progress in self._heard.items() if progress.has_joined}
            if self._has_joined:
                # A step may block in FSDP, where this rank could not notice that a neighbor has joined too.
                receivers.update(self._neighbors)
                if self._unasked and time.monotonic() > self._next_question:
                    self._next_question = time.monotonic() + PATIENCE_SECONDS
                    receivers.add(self._unasked.pop(0))
            if not receivers:
                return
            if tentative := self._tentative:
                self._record(tentative)
            if self._tells_calls:
                self._calls = max(self._calls, self._ranks.calls + next_calls)
            self._tell(receivers)

    def _read_notices(self) -> None:
        notices = self._inbox + receive_notices(self._comm, NOTICE)
        self._inbox = []
        for rank, notice in notices:
            phase, steps, progress = notice
            if phase > self._phase:
                # A fast rank has joined again already.
                self._inbox.append((rank, notice))
            elif phase == self._phase:
                self._heard[rank] = progress
                self._calls = max(self._calls, progress.calls)
                self._request([*steps, *progress.newest.items()])

    def _request(self, steps: Iterable[Step]) -> None:
        for optimizer, count in steps:
            if count > self._newest.get(optimizer, 0):
                self._requested[optimizer, count] = None
                if self._has_joined:
                    self._record((optimizer, count))
                    self._next_question = time.monotonic() + PATIENCE_SECONDS

    def _tell(self, receivers: Iterable[int]) -> None:
        ready = tree.ready_neighbors(self._neighbors, self._final_sides()) if self._has_joined else []
        for rank in receivers:
            progress = Progress(self._newest.copy(), self._calls, self._has_joined, self.is_final or rank in ready)
            told = self._told.get(rank)
            if progress != told:
                known = told.newest if told else {}
                steps = [(optimizer, count) for optimizer, count in self._steps if count > known.get(optimizer, 0)]
                send_notice(self._comm, [rank], NOTICE, (self._phase, steps, progress))
                self._told[rank] = progress

    def _final_sides(self) -> set[int]:
        return {rank for rank, progress in self._heard.items() if progress.is_final}

    def requested_steps(self) -> list[Step]:
        """Return the steps that this rank, which has joined, has learned of since the last call, in their order."""
        with self._lock:
            self.look()
            requested = list(self._requested)
            self._requested.clear()
        return requested

    def has_work(self) -> bool:
        """Look for notices, and return whether this rank has a step to take or may stop waiting for steps."""
        with self._lock:
            self.look()
            return bool(self._requested) or self.is_done()

    def is_done(self) -> bool:
        """Return whether no requested step is left, and either no more will come or a collective call comes first."""
        with self._lock:
            # Once all steps are taken, a call that this rank has not begun is no part of a step.
            is_called = self._calls > self._ranks.calls
            return not self._requested and (is_called or self._final_sides().issuperset(self._neighbors))

    def leave_meeting(self) -> None:
        """Let this rank take its own steps again."""
        with self._lock:
            self._has_joined = False
            self.is_final = False
            self._told.clear()
            self._heard = {rank: progress._replace(is_final=False) for rank, progress in self._heard.items()}

    def end_phase(self, forgets_steps: bool = True) -> None:
        """Begin anew after all ranks have joined, or have met otherwise."""
        with self._lock:
            self._phase += 1
            self.leave_meeting()
            self._heard.clear()
            self._requested.clear()
            # The next step must not miss a rank whose notice has been put aside.
            self._next_look = 0.0
            if forgets_steps:
                self._steps.clear()
                self._newest.clear()
                self.step_count = 0


def distant_ranks(ranks: CollectiveChecks) -> list[int]:
    """Return the ranks whose distance from this one is a power of two, the nearest first."""
    distances = [sign * 2**power for power in range((ranks.size - 1).bit_length()) for sign in (1, -1)]
    return list(dict.fromkeys((ranks.rank + distance) % ranks.size for distance in distances))
