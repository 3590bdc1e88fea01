"""Measures how long this rank takes for a batch, and agrees on the shares with the other ranks.

Workers and prefetching threads load while the rank computes, so a batch costs the longer of the two times. The wait for
a batch does not show the cost of loading: it comes in bursts, and vanishes once another rank is slower.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from hvd_gossip.balance.mistakes import MAX_LEAD, Mistakes
from hvd_gossip.balance.monitor import SLOW_FACTOR, Remedy, training
from hvd_gossip.balance.shares import WINDOWS, Balancer, BatchTimes
from hvd_gossip.comm.transport.maxima import JobMaxima, PendingMaxima
from hvd_gossip.utils.timer import Blocked, Reading, timer

__all__ = ["REPORTED_EVERY", "Pace", "TimedIndices", "timed_collate"]

REPORTED_EVERY = 4
"""After this many batches, each rank reads the last reports and sends a new one."""
REPORTED_IF_FIXED = 128
"""With fixed shares, the reports serve only to find mistakes, and end after this many batches."""
SINGLY_TIMED = 32
"""The first batches are timed one by one, which adapts sooner. Later a lap is a whole step, since frameworks that wait
for all ranks between the passes of a step show a slow rank only in its last pass."""
DISK_MEMORY = 500
"""For this many batches, a rank remembers the speed of a disk that it has overloaded again."""


class TimedIndices(list[int]):
    """The indices of a batch, which note the time when a worker unpickles them.

    A wrapper of the dataset could do that too, but `worker_init_fn` expects to find the script's own dataset.
    """

    received_at = 0.0

    def __reduce__(self) -> tuple[Any, ...]:
        return receive_indices, (list(self),)


def receive_indices(indices: list[int]) -> list[int]:
    TimedIndices.received_at = time.perf_counter()
    return indices


def timed_collate(collate: Callable[[Any], Any], samples: Any) -> tuple[Any, float]:
    """Return a batch, and the seconds that this worker has spent on it."""
    batch = collate(samples)
    return batch, time.perf_counter() - TimedIndices.received_at


def read_clock() -> Reading:
    """Read the timer, or the host's clock in a thread that does not train."""
    if timer.is_training_thread():
        return timer.read()
    reading = Reading()
    reading.computation = time.perf_counter()
    return reading


@dataclass
class Lap:
    """The batches that a script has fetched for one step, or for one pass.

    Attributes:
        progress: The result of `Pace._progress` at the beginning.
        loading: The seconds that these batches cost the workers or the prefetching thread.
        waits: For each batch from a worker, the readings around its fetch and the worker's seconds.
        is_current: Whether all batches have the current shares.
    """

    begin: Reading
    progress: int
    end: Reading = field(default_factory=Reading)
    batches: int = 0
    loading: float = 0.0
    waits: list[tuple[Reading, Reading, float]] = field(default_factory=list)
    is_current: bool = True

    def seconds_per_batch(self, disk_seconds: float) -> float:
        """Return the cost of a batch, given that of loading one from a disk at its limit."""
        computation = self.end.computation - self.begin.computation
        for begin, end, longest in self.waits:
            computation -= min(longest, end.computation - begin.computation)
        one_by_one = sum(seconds for *_, seconds in self.waits)
        loading = max(self.loading, min(one_by_one, disk_seconds * self.batches))
        # Loading also continues during the exchange, where it delays nobody.
        return max(computation, loading * training.computing_part, 1e-9) / self.batches


class Pace:
    """Adapts the shares of one loader. The thread that fetches the batches calls it.

    Args:
        ranks: All ranks of the job.
        balancer: Decides the shares, in units of `unit` samples.
        workers: The number of this rank's workers.
        prefetched: The most batches that any rank's workers load in advance.
        mistakes: Adds its finding to each report, and says whether the shares may change.

    Attributes:
        shares: The batch size of each rank. It is replaced, and never changed in place.
        count: The number of batches after which the script has asked for another one.
        changed_at: The number of the first batch that gets these shares.
    """

    def __init__(
        self, ranks: JobMaxima, balancer: Balancer, unit: int, workers: int, prefetched: int, mistakes: Mistakes
    ) -> None:
        self._mistakes = mistakes
        self._may_change = True
        self._ranks = ranks
        self._balancer = balancer
        self._unit = unit
        self._workers = workers
        self._prefetched = prefetched
        self.shares = balancer.shares * unit
        self.count = 0
        self.changed_at = 0
        self._times = BatchTimes()
        self._laps: deque[Lap] = deque(maxlen=WINDOWS[-1])
        self._reports: PendingMaxima | None = None
        self._weights = 0
        self._weighted_length: int | None = None
        self._old_length = -1
        self._is_balanced = False
        self._loading_times: deque[float] = deque(maxlen=WINDOWS[0])
        self._disk_seconds_per_sample = 0.0
        self._disk_expires_at = 0

    def note_weight(self, length: int | None) -> None:
        """Note that the script is training on a batch, and its length if that is known."""
        if self.count < SINGLY_TIMED or not training.steps:
            self._weights += 1
        self._weighted_length = length

    def begin_pass(self, count: int, adapts: bool) -> None:
        """Catch up with the rank that has come furthest, since prefetchers leave a pass at different batches."""
        while self.count < count:
            self._count_batch(adapts)
        self._lead: int | None = None
        self._lap = Lap(*self._progress())

    def _progress(self) -> tuple[Reading, int]:
        """Return the training thread's latest time, and a number that grows when it has trained on a batch."""
        if not timer.is_training_thread():
            return training.last_step, training.steps
        return timer.read(), training.steps + self._weights

    def fetch(self, batches: Iterator[Any]) -> Any:
        """Return the next batch of the DataLoader."""
        if not self._workers and timer.is_training_thread():
            return next(batches)
        begin = read_clock()
        batch = next(batches)
        end = read_clock()
        if self._workers:
            batch, seconds = batch
            self._lap.waits.append((begin, end, seconds))
            loading = seconds / self._workers
        else:
            loading = end.computation - begin.computation
        self._lap.loading += loading
        training.loading[id(self)] += loading
        return batch

    def end_batch(self, shares: np.ndarray | None, adapts: bool) -> None:
        """Count a batch that was cut by these shares, when the script asks for the next one."""
        lap = self._lap
        lap.batches += 1
        # Behind a prefetcher, the script still trains on batches that were cut earlier.
        is_behind = self.count < self.changed_at + (self._lead or 0) or self._weighted_length == self._old_length
        lap.is_current &= shares is self.shares and not is_behind
        lap.end, progress = self._progress()
        if progress != lap.progress or not training.is_timed:
            if self._lead is None:
                self._lead = min(lap.batches - 1, MAX_LEAD)
            if lap.is_current:
                self._laps.append(lap)
            self._lap = Lap(lap.end, progress)
        self._count_batch(adapts)

    def _count_batch(self, adapts: bool) -> None:
        self.count += 1
        if self.count % REPORTED_EVERY == 0 and (adapts or self.count <= REPORTED_IF_FIXED):
            with Blocked():
                self._read_reports(adapts)
                if adapts or self.count < REPORTED_IF_FIXED:
                    self._send_report()

    def _read_reports(self, adapts: bool) -> None:
        if self._reports is None:
            return
        table = self._reports.wait().reshape(self._ranks.size, -1)
        self._reports = None
        reports = table[:, :-1]
        self._may_change = self._mistakes.judge(table[:, -1].tolist(), self.shares)
        self._is_balanced = reports[:, 2].max() < SLOW_FACTOR * reports[:, 2].min()
        if adapts and self._may_change and self._balancer.update(reports):
            self._change_shares()

    def _send_report(self) -> None:
        if self.count > self._disk_expires_at:
            self._disk_seconds_per_sample = 0.0
        while self._laps and not math.isnan(self._laps[0].end.computation):
            lap = self._laps.popleft()
            self._loading_times.append(lap.loading / lap.batches)
            seconds = lap.seconds_per_batch(self._disk_seconds_per_sample * self.shares[self._ranks.rank])
            # A thread's first lap may have begun before the first step.
            if not math.isnan(seconds):
                self._times.add(seconds)
        table = np.zeros((self._ranks.size, 2 + len(WINDOWS)), np.float32)
        table[self._ranks.rank] = [*self._times.report(), self._mistakes.finding()]
        self._reports = self._ranks.start(table.ravel())

    def _change_shares(self) -> None:
        old_length = int(self.shares[self._ranks.rank])
        self.shares = self._balancer.shares * self._unit
        length = self.shares[self._ranks.rank]
        if 0 < self._old_length < old_length > length:
            # Workers that share a disk seem faster once they stop queuing for it, so the share would swing forever.
            self._disk_seconds_per_sample = float(np.median(self._loading_times)) / old_length
            self._disk_expires_at = self.count + DISK_MEMORY
        self._old_length = old_length if old_length != length else -1
        # No rank's workers have been given this batch yet.
        self.changed_at = self.count + self._prefetched
        self._times.seconds.clear()
        self._laps.clear()
        self._lap.is_current = not self._lap.batches

    def remedy(self, highest: np.ndarray) -> Remedy:
        """Return what is left to do about slow ranks, given the largest share of each rank."""
        if len(self._times.seconds) < 2 * WINDOWS[1]:
            return Remedy.WAIT
        if self._is_balanced or not self._may_change:
            return Remedy.NONE
        is_at_limit = (self.shares == highest)[self.shares == self.shares.max()].all()
        return Remedy.RAISE_LIMIT if is_at_limit else Remedy.REPLACE_HOSTS
