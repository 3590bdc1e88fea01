"""When a learning curve reaches a target."""

from __future__ import annotations

import math

import numpy as np
from numpy.typing import ArrayLike

__all__ = ["first_reached"]


def first_reached(times: ArrayLike, values: ArrayLike, target: float, higher_is_better: bool = True) -> float:
    """Return when values first reach a target, along a straight line from the finite one before; NaN for never.

    Example:
        >>> first_reached([1.0, 3.0], [0.5, 1.0], 0.75), first_reached([1.0, 3.0], [9.0, 8.0], 7, False)
        (2.0, nan)
    """
    t, v = (np.asarray(numbers, float)[np.isfinite(np.asarray(values, float))] for numbers in (times, values))
    reached = np.flatnonzero(v >= target if higher_is_better else v <= target)
    if not len(reached):
        return math.nan
    if (first := reached[0]) == 0:
        return float(t[0])
    part = (target - v[first - 1]) / (v[first] - v[first - 1])
    return float(t[first - 1] + part * (t[first] - t[first - 1]))
