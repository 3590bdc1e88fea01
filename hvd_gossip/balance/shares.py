"""Decides how many samples of a global batch each rank takes.

All ranks decide by themselves, from the same reports. So this module uses only arithmetic that gives the same bits on
every processor: no logarithms, and no sums of floating-point arrays.
"""

from __future__ import annotations

from collections import deque
from statistics import median_low

import numpy as np

__all__ = ["Balancer", "BatchTimes", "divide", "divide_rest"]

WINDOWS = (8, 24, 72)
"""Medians of few batches show a large change of speed soon, and those of many batches show a small one."""
SIGNIFICANCE = 4.0
"""A median is taken to be off by up to so many standard errors."""
TOLERANCE = 0.05
"""Smaller differences between ranks are not worth new shapes."""
FINE_TOLERANCE = 0.02
"""A move that was too short is continued down to this difference."""
MIN_SAVING = 0.1
"""A smaller batch has to save this part of what it would if the time were proportional to the batch."""


class BatchTimes:
    """The seconds for which this rank has computed its batches."""

    def __init__(self) -> None:
        self.seconds: deque[float] = deque(maxlen=WINDOWS[-1])
        self._jumps: deque[float] = deque(maxlen=WINDOWS[-1])

    def add(self, seconds: float) -> None:
        """Add a batch of the current size."""
        if self.seconds:
            self._jumps.append(abs(seconds - self.seconds[-1]) / min(seconds, self.seconds[-1]))
        self.seconds.append(seconds)

    def report(self) -> list[float]:
        """Return the relative noise of a batch, and the median of each window, or 0 if that is not full yet."""
        times = list(self.seconds)
        # The median difference of two normal values is about their standard deviation, but few may understate it.
        noise = median_low(self._jumps) * (1 + 4 / len(self._jumps)) if self._jumps else 0.0
        return [noise, *(median_low(times[-length:]) if len(times) >= length else 0.0 for length in WINDOWS)]


class Balancer:
    """Moves samples until all ranks take about equally long.

    It assumes that time is proportional to the batch. A fixed part of the time then makes each move too short rather
    than too long, so the shares do not oscillate.

    Args:
        total: the size of a global batch.
        lowest: the smallest share of each rank.
        highest: the largest one.
    """

    def __init__(self, total: int, lowest: np.ndarray, highest: np.ndarray) -> None:
        self._total = total
        self._lowest = lowest
        self._highest = highest
        self._equal = divide(total, np.ones(len(lowest)), lowest, highest)
        self.shares = self._equal
        # The share, time and error of each rank before the last change. No share can have shrunk from 1.
        self._before = np.ones((3, len(lowest)))
        # A rank that has gained nothing from a smaller batch keeps its floor until its time changes.
        self._floors = lowest
        self._floor_times = np.zeros(len(lowest))

    def update(self, reports: np.ndarray) -> bool:
        """Take the result of `BatchTimes.report` of each rank, and return whether the shares have changed."""
        noise, *medians = reports.astype(np.float64).T
        noise = np.maximum(noise, np.median(noise))
        for length, times in zip(WINDOWS, medians, strict=True):
            if times.all() and self._adapt(times, 1 + SIGNIFICANCE * 1.25 * noise / np.sqrt(length)):
                return True
        if medians[-1].all():
            # Whatever happens from now on says nothing about the last change.
            self._before[:] = 1
        return False

    def _adapt(self, times: np.ndarray, error: np.ndarray) -> bool:
        """Change the shares if some rank is late or idle even if its time is off by the factor `error`."""
        margin = error + TOLERANCE
        # Moves tend to be too short, so less evidence is needed to continue one.
        has_shrunk = self.shares < self._before[0]
        fine_margin = 1 + np.maximum((error - 1) / 2, FINE_TOLERANCE)
        least = fine_margin if has_shrunk.any() else margin
        if (times / least).max() < times.min() and (times * least).min() > times.max():
            return False
        self._floors = np.where(is_near(times, self._floor_times, margin), self._floors, self._lowest)
        is_in_doubt = self._raise_floors(times, error)
        costs = times / self.shares
        typical = median_low(costs.tolist())
        # Noise must not give different shares to equal ranks.
        costs = np.where(is_near(costs, typical, margin), typical, costs)
        shares = divide(self._total, costs, self._floors, self._highest)
        goal = (costs * shares).max()
        is_late = (shares < self.shares) & (times > margin * goal)
        is_idle = (shares > self.shares) & (times * (margin + TOLERANCE) < costs * shares)
        # One more sample for a typical rank is only rounding.
        is_idle &= times * margin < median_low(times.tolist()) * self.shares / (self.shares + 1)
        is_still_late = has_shrunk & (shares < self.shares) & (times > fine_margin * goal)
        was_too_short = 2 * is_still_late.sum() > has_shrunk.sum()
        if not (was_too_short or (is_late | is_idle | (self.shares < self._floors)).any()):
            return False
        # Several small moves can show what one cannot.
        self._before = np.where(is_in_doubt, self._before, [self.shares, times, error])
        self.shares = shares
        return True

    def _raise_floors(self, times: np.ndarray, error: np.ndarray) -> np.ndarray:
        """Stop the ranks that have certainly saved no time. Return which others seem to have saved none."""
        old_shares, old_times, old_error = self._before
        factor = self.shares / old_shares
        noise = np.minimum((error - 1) / 4, (1 - factor) / 3)
        saving = np.maximum(MIN_SAVING * (1 - factor), noise)
        # A rank that takes much longer than before has changed its speed.
        has_not_gained = (factor < 1) & (times > (1 - saving) * old_times) & (times < (error + TOLERANCE) * old_times)
        is_stuck = has_not_gained & (times > factor * old_times * error * old_error)
        # A rank that has gained from earlier moves only stops shrinking, since noise can hide a small gain.
        floors = np.where(old_shares < self._equal, self.shares, self._equal)
        self._floors = np.where(is_stuck, floors, self._floors)
        self._floor_times = np.where(is_stuck, (old_times + times) / 2, self._floor_times)
        return has_not_gained & ~is_stuck


def is_near(values: np.ndarray, others: np.ndarray | float, factor: np.ndarray) -> np.ndarray:
    return (values < factor * others) & (others < factor * values)


def divide(total: int, costs: np.ndarray, lowest: np.ndarray, highest: np.ndarray) -> np.ndarray:
    """Return the shares within some bounds with which the last rank finishes soonest, given the cost of a sample.

    Example:
        >>> divide(16, np.array([1.0, 3.5, 1.0, 1.0]), np.full(4, 1), np.array([4, 6, 6, 6])).tolist()
        [4, 1, 6, 5]
    """

    def done_within(seconds: float) -> np.ndarray:
        done = seconds // costs
        return done.clip(lowest, highest).astype(np.int64)

    early = 0.0
    late = float((costs * (highest + 1)).max())
    while late - early > costs.min() / 2:
        middle = (early + late) / 2
        if done_within(middle).sum() <= total:
            early = middle
        else:
            late = middle
    # No rank finishes two more samples between both times.
    shares = done_within(early)
    next_ends = np.where(shares < highest, costs * (shares + 1), np.inf)
    order = np.argsort(next_ends, kind="stable")
    missing = total - int(shares.sum())
    np.add.at(shares, order[:missing], 1)
    return shares


def divide_rest(total: int, shares: np.ndarray, minimum: int, highest: np.ndarray) -> np.ndarray:
    """Divide a short batch like the full ones. Ranks get nothing rather than fewer than `minimum` samples.

    Example:
        >>> divide_rest(5, np.array([2, 5, 5]), 2, np.full(3, 6)).tolist()
        [0, 3, 2]
    """
    order = np.argsort(-shares, kind="stable")
    needed = 1 + int(np.searchsorted(highest[order].cumsum(), total))
    used = order[: max(total // minimum, needed)]
    lowest = np.full(len(used), min(minimum, total // len(used)))
    counts = np.zeros_like(shares)
    counts[used] = divide(total, 1 / shares[used], lowest, highest[used])
    return counts
