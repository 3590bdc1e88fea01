"""Discrete events on virtual time. Events are plain values, so that a run can be saved between any two."""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Mapping
from typing import Any

__all__ = ["Event", "EventQueue", "to_seconds", "to_ticks"]

TICKS_PER_SECOND = 10**12
"""Virtual time counts whole picoseconds: sums are exact, and a resumed run has its events in the same order."""
type Event = tuple[str, int, int, bool]
"""What happens, to which replica, by which other one, and a mark."""


def to_ticks(seconds: float) -> int:
    """Return a duration in ticks."""
    return round(seconds * TICKS_PER_SECOND)


def to_seconds(ticks: int) -> float:
    """Return a duration in seconds."""
    return ticks / TICKS_PER_SECOND


class EventQueue:
    """Events in the order of their times, and of equal times in the order in which they were scheduled.

    Attributes:
        now: the time of the latest event, in ticks.

    Example:
        >>> queue = EventQueue()
        >>> queue.schedule(to_ticks(2.0), ("late", 0, 0, False)); queue.schedule(to_ticks(0.5), ("early", 0, 0, False))
        >>> queue.next()[0], to_seconds(queue.now)
        ('early', 0.5)
    """

    def __init__(self) -> None:
        self.now = 0
        self._heap: list[tuple[int, int, Event]] = []
        self._numbers = itertools.count()

    def schedule(self, time: int, event: Event) -> None:
        """Let an event happen at a time, in ticks."""
        assert time >= self.now
        heapq.heappush(self._heap, (int(time), next(self._numbers), event))

    def next(self) -> Event:
        """Go on to the next event, and return it."""
        self.now, _, event = heapq.heappop(self._heap)
        return event

    def state_dict(self) -> dict[str, Any]:
        """Return the time and all events to come, in their order."""
        return {"now": self.now, "events": [(time, event) for time, _, event in sorted(self._heap)]}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue where `state_dict` was taken."""
        self.now = state["now"]
        self._heap = []
        for time, event in state["events"]:
            self.schedule(time, tuple(event))
