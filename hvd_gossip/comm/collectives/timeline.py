"""When collective operations take place: a file for the trace viewer of Chrome, as Horovod writes it."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any

from hvd_gossip.comm.collectives.operation import Operation

__all__ = ["Timeline", "record", "start", "stop"]


class Timeline:
    """Durations of operations, one row for each name: the wait for other ranks, and the exchange.

    Args:
        path: of the file.
        mark_rounds: whether the moments at which ranks meet are marked too.
    """

    def __init__(self, path: str, mark_rounds: bool = False) -> None:
        self._path, self._mark_rounds = Path(path), mark_rounds
        # A file that cannot be written is told now.
        self._path.write_text("[]")
        self._start = time.monotonic()
        self._rows: dict[str, int] = {}
        epoch = {"start_time_since_epoch_in_micros": time.time_ns() // 1000}
        self._events: list[dict[str, Any]] = [{"name": "process_name", "ph": "M", "pid": 0, "args": epoch}]

    def add(self, name: str, kind: str, submitted: float, begin: float, end: float) -> None:
        """Add an operation; times are those of `time.monotonic`."""
        if name not in self._rows:
            self._rows[name] = len(self._rows) + 1
            self._events.append({"name": "process_name", "ph": "M", "pid": self._rows[name], "args": {"name": name}})
        for phase, first, last in ((f"NEGOTIATE_{kind}", submitted, begin), (kind, begin, end)):
            event = {"name": phase, "ph": "X", "pid": self._rows[name], "tid": 0}
            self._events.append(event | {"ts": self._micros(first), "dur": int((last - first) * 1e6)})
        if self._mark_rounds:
            self._events.append({"name": "CYCLE_START", "ph": "i", "s": "g", "pid": 0, "ts": self._micros(begin)})

    def _micros(self, moment: float) -> int:
        return max(0, int((moment - self._start) * 1e6))

    def write(self) -> None:
        """Write the file."""
        self._path.write_text(json.dumps(list(self._events)))


_timeline: Timeline | None = None


def start(path: str, mark_rounds: bool = False) -> None:
    """Record operations from now on; a timeline before this one is written first."""
    global _timeline
    stop()
    _timeline = Timeline(path, mark_rounds)


def stop() -> None:
    """Write the file, and record no longer."""
    global _timeline
    if _timeline is not None:
        _timeline.write()
    _timeline = None


def record(name: str, operation: Operation, begin: float) -> None:
    """Record an operation whose exchange has lasted from `begin` until now, where somebody wants it."""
    if _timeline is not None:
        _timeline.add(name, operation.request.kind.upper(), operation.submitted, begin, time.monotonic())
