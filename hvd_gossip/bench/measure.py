"""Times of candidates that take turns, so that other load on the machine affects all of them alike."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import date
from typing import Any, NamedTuple

import torch

from hvd_gossip.comm.runtime.world import World
from hvd_gossip.utils.cores import processor_name, usable_cores

__all__ = ["MIN_TURN_SECONDS", "Candidate", "Result", "Timing", "machine", "measure"]

MIN_TURN_SECONDS = 0.01
"""What is quicker than this is repeated within a turn."""
MAX_REPEATS = 50
"""Repetitions within a turn."""
BASELINES = ("Gloo allreduce", "Horovod allreduce", "Horovod", "MPI allreduce", "no communication")
"""Names of candidates; the first of them that was measured is what all others are compared with."""


class Candidate(NamedTuple):
    """An operation that can be repeated.

    Attributes:
        name: its name in tables.
        run: performs the operation once; every rank calls it.
        sent: returns the bytes, the messages and the neighbors that this rank has sent to so far; None if unknown.
        free: frees what the operation holds.
        wait: waits for what the runs have left to a GPU; it is called once at the end of a turn.
    """

    name: str
    run: Callable[[], Any]
    sent: Callable[[], tuple[int, int, int]] | None = None
    free: Callable[[], None] = lambda: None
    wait: Callable[[], None] = lambda: None


@dataclass
class Timing:
    """The times of one candidate.

    Attributes:
        name: name of the candidate.
        seconds: time of a single run on the slowest rank, one value for each turn.
        bytes: bytes that a rank sends in a run, the maximum over all ranks; None where it is unknown.
        messages: messages that a rank sends in a run, likewise.
        neighbors: neighbors that a rank sends to in a run, likewise.
    """

    name: str
    seconds: list[float]
    bytes: float | None = None
    messages: float | None = None
    neighbors: float | None = None

    @property
    def median(self) -> float:
        """The median time in seconds."""
        return statistics.median(self.seconds)

    def quartiles(self) -> tuple[float, float]:
        """Return the first and the third quartile of the times, in seconds."""
        low, _, high = statistics.quantiles(self.seconds, n=4, method="inclusive")
        return low, high

    def ratio(self, baseline: Timing) -> float:
        """Return the median of the quotients with the baseline's time in the same turn."""
        return statistics.median(a / b for a, b in zip(self.seconds, baseline.seconds, strict=True))


@dataclass
class Result:
    """The times of all candidates for one exchange or training step.

    Attributes:
        title: what was exchanged or trained.
        bytes: size of the exchanged buffers; None for a training step.
        timings: one for each candidate.
    """

    title: str
    bytes: int | None
    timings: list[Timing]

    @property
    def baseline(self) -> Timing:
        """The candidate that all others are compared with."""
        timings = {timing.name: timing for timing in self.timings}
        return next(timings[name] for name in BASELINES if name in timings)


def measure(
    world: World,
    candidates: Sequence[Candidate],
    seconds: float,
    turn_seconds: float = MIN_TURN_SECONDS,
    min_turns: int = 5,
) -> list[Timing]:
    """Measure candidates in turns; all ranks call this function.

    Args:
        world: the ranks.
        candidates: what to measure.
        seconds: time for all turns together.
        turn_seconds: a quicker candidate is repeated within its turn until the turn takes about this long.
        min_turns: turns that each candidate takes in any case.

    Returns:
        The times of each candidate, the same on every rank.
    """
    repeats = []
    for candidate in candidates:
        run_turn(world, candidate, 2)
        repeats.append(max(1, min(MAX_REPEATS, int(turn_seconds / run_turn(world, candidate, 1)))))
    before = [candidate.sent() if candidate.sent else None for candidate in candidates]
    timings = [Timing(candidate.name, []) for candidate in candidates]
    end = time.monotonic() + seconds
    while len(timings[0].seconds) < min_turns or world.bcast(time.monotonic() < end):
        for candidate, count, timing in zip(candidates, repeats, timings, strict=True):
            timing.seconds.append(run_turn(world, candidate, count))
    for candidate, count, timing, start in zip(candidates, repeats, timings, before, strict=True):
        if candidate.sent and start:
            runs = count * len(timing.seconds)
            ranks = world.allgather([(b - a) / runs for a, b in zip(start, candidate.sent(), strict=True)])
            timing.bytes, timing.messages, timing.neighbors = map(max, zip(*ranks, strict=True))
    return timings


def run_turn(world: World, candidate: Candidate, count: int) -> float:
    """Run a candidate `count` times in a row, and return the time of one run on the slowest rank in seconds."""
    # Ranks leave MPI's own barrier within a few latencies of each other.
    world.comm.Barrier()
    begin = time.perf_counter()
    for _ in range(count):
        candidate.run()
    candidate.wait()
    return max(world.allgather((time.perf_counter() - begin) / count))


def machine() -> str:
    """Return the date, the processor and the version of PyTorch, which belong to a published figure."""
    return f"{date.today()}, {usable_cores()} cores of {processor_name()}, torch {torch.__version__}"
