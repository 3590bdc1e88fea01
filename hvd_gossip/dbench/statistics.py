"""Statistics of a few seeds: confidence intervals, rank correlation, and a correction for several comparisons."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
import scipy.stats

__all__ = ["CONFIDENCE", "POWER", "ROUNDING", "Interval", "correlation", "mean", "tau"]

CONFIDENCE = 0.95
POWER = 0.8
"""Probability with which a difference that counts as detectable is found."""
ROUNDING = 1e-9
"""Values that differ by less, relative to their size, are equal."""
RESAMPLES = 10_000
RESAMPLES_AT_ONCE = 100
"""Resamples whose pairs are in memory at the same time."""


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


def mean(values: Sequence[float], confidence: float = CONFIDENCE) -> Interval:
    """Return the mean of independent runs with Student's confidence interval.

    `mean ± t s/sqrt(n)`, where s has the divisor n - 1 and t is a quantile of Student's distribution with n - 1 degrees
    of freedom.

    Args:
        values: one value for each seed.
        confidence: probability that the interval contains the expectation, for normally distributed values.

    Raises:
        ValueError: there are no values.

    Example:
        >>> [round(end, 3) for end in mean([1.0, 2.0, 3.0])]
        [2.0, -0.484, 4.484]

    Source: Student, The Probable Error of a Mean (1908), doi:10.1093/biomet/6.1.1.
    """
    v = as_vector(values)
    center = float(v.mean())
    if len(v) < 2 or not np.isfinite(v).all():
        return Interval(center, math.nan, math.nan)
    half = float(scipy.stats.t.ppf((1 + confidence) / 2, len(v) - 1) * v.std(ddof=1) / math.sqrt(len(v)))
    return Interval(center, center - half, center + half)


def correlation(
    x: Sequence[float], y: Sequence[float], confidence: float = CONFIDENCE, resamples: int = RESAMPLES
) -> Interval:
    """Return Kendall's tau-b of pairs with a bootstrap interval.

    The interval has the percentiles of resamples of the pairs, drawn with a fixed seed.

    Args:
        x: one value for each run, for example its number of neighbors.
        y: another value for each run, for example its accuracy; pairs that are not finite are left out.
        confidence: of the interval.
        resamples: their number.

    Raises:
        ValueError: x and y differ in length, or are empty.

    Example:
        >>> correlation([1, 2, 3, 4], [10, 20, 30, 40]).estimate
        1.0

    Source: Kendall, A New Measure of Rank Correlation (1938), doi:10.1093/biomet/30.1-2.81; Efron, Bootstrap Methods:
    Another Look at the Jackknife (1979), doi:10.1214/aos/1176344552.
    """
    a, b = as_vector(x), as_vector(y)
    if len(a) != len(b):
        raise ValueError(f"Expected pairs of values, but got {len(a)} and {len(b)} values.")
    finite = np.isfinite(a) & np.isfinite(b)
    a, b = a[finite], b[finite]
    estimate = float(tau(a, b))
    if len(a) < 4 or math.isnan(estimate):
        return Interval(estimate, math.nan, math.nan)
    indices = np.random.Generator(np.random.PCG64(0)).integers(len(a), size=(resamples, len(a)))
    parts = np.array_split(indices, -(-resamples // RESAMPLES_AT_ONCE))
    estimates = np.concatenate([tau(a[part], b[part]) for part in parts])
    low, high = np.nanquantile(estimates, [(1 - confidence) / 2, (1 + confidence) / 2])
    return Interval(estimate, float(low), float(high))


def tau(a: np.ndarray, b: np.ndarray) -> np.ndarray:
    """Return Kendall's tau-b: `(concordant - discordant)/sqrt(pairs not tied in a * pairs not tied in b)`.

    This is many times faster than `scipy.stats.kendalltau` on the few values that are resampled here.

    Args:
        a: of shape [..., runs].
        b: of the same shape.

    Returns:
        Of shape [...]; NaN where all values of a or of b are equal.

    Example:
        >>> tau(np.array([[1, 2, 3], [1, 2, 3]]), np.array([[4, 5, 6], [6, 5, 4]])).tolist()
        [1.0, -1.0]
    """
    first, second = np.triu_indices(a.shape[-1], 1)
    signs = [np.sign(v[..., first] - v[..., second]) for v in (a, b)]
    pairs = np.sqrt(np.square(signs[0]).sum(axis=-1) * np.square(signs[1]).sum(axis=-1))
    with np.errstate(invalid="ignore"):
        return np.divide((signs[0] * signs[1]).sum(axis=-1), pairs)


def as_vector(values: Sequence[float]) -> np.ndarray:
    """Return values as a float64 vector, and refuse an empty one."""
    v = np.asarray(values, dtype=np.float64)
    if v.ndim != 1 or not len(v):
        raise ValueError(f"Expected a non-empty one-dimensional array, but got shape {v.shape}.")
    return v
