"""Statistics of a few seeds: confidence intervals and rank correlation."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
import scipy.special

__all__ = ["CONFIDENCE", "POWER", "ROUNDING", "Interval", "deviation", "mean", "steady_median", "tau"]

CONFIDENCE = 0.95
POWER = 0.8
"""Probability with which a difference that counts as detectable is found."""
ROUNDING = 1e-9
"""Values that differ by less, relative to their size, are equal."""


class Interval(NamedTuple):
    """An estimate with its confidence interval.

    Attributes:
        estimate: the estimate.
        low: lower end of the interval; NaN where there are too few values for one.
        high: upper end of the interval, likewise.
    """

    estimate: float
    low: float
    high: float

    def text(self, format: Callable[[float], str]) -> str:
        """Return the ends as text, with more digits if they would look equal; nothing if they are missing or equal.

        Example:
            >>> Interval(97.78, 97.778, 97.782).text("{:.2f}".format)
            '97.778 to 97.782'
        """
        if math.isnan(self.low) or math.isclose(self.low, self.high, rel_tol=1e-7):
            return ""
        longer = (f"{{:.{digits}g}}".format for digits in range(4, 10))
        chosen = next((each for each in (format, *longer) if each(self.low) != each(self.high)), format)
        return f"{chosen(self.low)} to {chosen(self.high)}"


def mean(values: Sequence[float]) -> Interval:
    """Return the mean of independent runs with Student's confidence interval.

    Example:
        >>> [round(end, 3) for end in mean([1.0, 2.0, 3.0])]
        [2.0, -0.484, 4.484]
    """
    center = float(np.mean(values))
    count = len(values)
    half = float(scipy.special.stdtrit(count - 1, (1 + CONFIDENCE) / 2) * deviation(values) / math.sqrt(count))
    return Interval(center, center - half, center + half)


def deviation(values: Sequence[float]) -> float:
    """Return the standard deviation over seeds, or NaN where there is none."""
    return float(np.std(values, ddof=1)) if len(values) > 1 and np.isfinite(values).all() else math.nan


def steady_median(times: np.ndarray) -> float:
    """Return the median of the known times of epochs. The first fills caches, and counts only if it is alone."""
    known = times[np.isfinite(times)].tolist()
    return float(np.median(known[1:] or known or [math.nan]))


def tau(a: np.ndarray, b: np.ndarray) -> np.ndarray:
    """Return Kendall's tau-b: `(concordant - discordant)/sqrt(pairs not tied in a * pairs not tied in b)`.

    It is taken along the last axis, and is NaN where all values of a or of b are equal.

    Example:
        >>> tau(np.array([[1, 2, 3], [1, 2, 3]]), np.array([[4, 5, 6], [6, 5, 4]])).tolist()
        [1.0, -1.0]
    """
    first, second = np.triu_indices(a.shape[-1], 1)
    signs = [np.sign(v.take(first, -1) - v.take(second, -1)) for v in (a, b)]
    untied = [np.count_nonzero(sign, axis=-1) for sign in signs]
    pairs = np.sqrt(untied[0] * untied[1])
    with np.errstate(invalid="ignore"):
        return np.divide((signs[0] * signs[1]).sum(axis=-1), pairs)
