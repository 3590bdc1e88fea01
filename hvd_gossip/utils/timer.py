"""Divides the time of this process into computation and time in which other ranks hold it up.

On a GPU the timer records events, because the host waits for the GPU in other places than those in which the GPU waits
for other ranks. It never waits for an event, so a reading becomes known only once the GPU has reached it.
"""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Protocol

__all__ = ["Blocked", "Reading", "Timer", "timer"]


class Events(Protocol):
    """What the timer uses of `accelerator.Stopwatch`. This module must load without PyTorch."""

    def mark(self) -> Any: ...
    def has_reached(self, event: Any, waits: bool) -> bool: ...
    def seconds_between(self, start: Any, end: Any) -> float: ...
    def is_in_backward(self) -> bool: ...


class Reading:
    """The seconds of each kind up to some moment. They are NaN until the GPU has reached that moment."""

    computation = math.nan
    blocked = math.nan

    def since(self, earlier: Reading) -> tuple[float, float]:
        """Return the seconds of computation and the blocked seconds between two readings."""
        return self.computation - earlier.computation, self.blocked - earlier.blocked


class Timer:
    """Follows the thread that trains, which is the one that has last called `follow_thread`.

    Attributes:
        events: of the GPU on which this process trains, or None for the host's clock.
    """

    def __init__(self) -> None:
        self.events: Events | None = None
        self._thread: int | None = None
        self._is_blocked = False
        self._seconds = [0.0, 0.0]
        self._last_time = time.perf_counter()
        self._last_event: Any = None
        self._pending: deque[tuple[Any, bool, Reading | None]] = deque()

    def follow_thread(self) -> None:
        """Time the calling thread from now on."""
        self._thread = threading.get_ident()

    def read(self) -> Reading:
        """Return the totals up to now."""
        reading = Reading()
        self._end_interval(reading)
        return reading

    def set_blocked(self, is_blocked: bool) -> bool:
        """Say how the time from now on counts, and return how it has counted so far. Other threads are ignored."""
        was_blocked = self._is_blocked
        if is_blocked != was_blocked and self.is_training_thread():
            self._end_interval(None)
            self._is_blocked = is_blocked
        return was_blocked

    def compute[T](self, function: Callable[..., T], *arguments: Any) -> T:
        """Call a function, and count its time as computation."""
        with Blocked(False):
            return function(*arguments)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Leave the time inside out of both totals. This waits for a GPU."""
        self.read()
        self.collect(waits=True)
        before = self._seconds.copy()
        yield
        self.read()
        self.collect(waits=True)
        self._seconds = before

    def is_training_thread(self) -> bool:
        """Return whether the caller may read the timer."""
        # On a GPU, autograd runs the backward pass in a thread of its own.
        return threading.get_ident() == self._thread or bool(self.events and self.events.is_in_backward())

    def _end_interval(self, reading: Reading | None) -> None:
        if self.events is None:
            now = time.perf_counter()
            self._add(now - self._last_time, self._is_blocked, reading)
            self._last_time = now
        elif (event := self.events.mark()) is not None:
            self._pending.append((event, self._is_blocked, reading))
            self.collect()

    def collect(self, waits: bool = False) -> None:
        """Add the intervals that the GPU has completed, or wait for all of them."""
        while self.events and self._pending and self.events.has_reached(self._pending[0][0], waits):
            event, is_blocked, reading = self._pending.popleft()
            seconds = 0.0 if self._last_event is None else self.events.seconds_between(self._last_event, event)
            self._add(seconds, is_blocked, reading)
            self._last_event = event

    def _add(self, seconds: float, is_blocked: bool, reading: Reading | None) -> None:
        self._seconds[is_blocked] += seconds
        if reading:
            reading.computation, reading.blocked = self._seconds


timer = Timer()


class Blocked:
    """A context in which this rank exchanges data with other ranks, or waits for them."""

    def __init__(self, is_blocked: bool = True) -> None:
        self._is_blocked = is_blocked

    def __enter__(self) -> None:
        self._was_blocked = timer.set_blocked(self._is_blocked)

    def __exit__(self, *exception: object) -> None:
        timer.set_blocked(self._was_blocked)
