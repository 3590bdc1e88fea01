"""The time that an experiment may take in one job."""

from __future__ import annotations

import math
import time

__all__ = ["TimeLimit", "TimeLimitError"]


class TimeLimitError(Exception):
    """The experiment has stopped with runs left, because their time does not suffice."""


class TimeLimit:
    """Decides whether a run should start. One that cannot finish would leave the checkpoint of all its replicas.

    Args:
        minutes: from now on, or None for no limit.
    """

    def __init__(self, minutes: float | None = None) -> None:
        self._end = math.inf if minutes is None else time.monotonic() + 60 * minutes
        self._work = 0.0
        self._seconds = 0.0

    @property
    def is_set(self) -> bool:
        """Whether there is a limit."""
        return math.isfinite(self._end)

    @property
    def is_over(self) -> bool:
        """Whether the limit has been reached."""
        return time.monotonic() >= self._end

    def add(self, work: float, seconds: float) -> None:
        """Note how long a whole run has taken."""
        self._work += work
        self._seconds += seconds

    def has_room(self, work: float) -> bool:
        """Return whether a run would finish in time. This is assumed until the first one has been added."""
        expected = work * self._seconds / self._work if self._work else 0.0
        return time.monotonic() + expected < self._end
