"""Student's and Welch's tests of given pairs of groups, for scripts. Reports use `seed_noise` instead."""

from __future__ import annotations

import math
import warnings
from collections.abc import Mapping, Sequence
from itertools import combinations
from typing import Any, NamedTuple

import numpy as np
import scipy.special
import scipy.stats

from hvd_gossip.dbench.statistics import CONFIDENCE, POWER, ROUNDING, Interval, holm

__all__ = [
    "POWER",
    "Difference",
    "GroupDifference",
    "MeanTest",
    "differences",
    "group_differences",
    "visible_difference",
    "welch",
]

Seeds = Mapping[int, float]
"""The final metric of the runs of a group, by their seeds."""


class MeanTest(NamedTuple):
    """A test of the difference of two means.

    Attributes:
        interval: mean of the first group minus mean of the second, with its confidence interval.
        p: probability of at least this difference by chance.
        error: standard error of the difference; NaN, as the ends of the interval, where there is no spread.
        freedom: degrees of freedom.
    """

    interval: Interval
    p: float
    error: float
    freedom: float


class Difference(NamedTuple):
    """The difference between the means of two groups of runs, as one of several that are tested together.

    Attributes:
        test: the test that decides.
        p: its probability, corrected for the number of comparisons.
        significant: whether p is below 1 minus the confidence.
        visible: the smallest true difference that is found with the probability `POWER`, by the spread of these runs.
        reason: why Welch's test decides rather than the paired one; empty where the paired one does.
    """

    test: MeanTest
    p: float
    significant: bool
    visible: float
    reason: str


class GroupDifference(NamedTuple):
    """The mean of the group `one` minus that of `other`; p is corrected for the number of comparisons."""

    one: str
    other: str
    difference: Interval
    p: float
    significant: bool


def differences(pairs: Sequence[tuple[Seeds, Seeds]], confidence: float = CONFIDENCE) -> list[Difference]:
    """Compare pairs of groups of runs by tests over seeds, with Holm's correction for the number of pairs.

    Runs with one seed share the initial model and the order of the data, so the test is paired: Student's test of the
    differences between runs of the same seed. Welch's test decides where there are no two common seeds, or where all
    seeds have the same difference.

    Args:
        pairs: two groups each, with at least two seeds in either.
        confidence: of each interval; the chance of any false alarm among all pairs is at most 1 minus the confidence.

    Returns:
        The differences, first group minus second, in the order of the pairs.

    Example:
        >>> (difference,) = differences([({1: 95.0, 2: 90.0, 3: 92.1}, {1: 96.1, 2: 91.0, 3: 93.0})])
        >>> difference.significant, difference.reason
        (True, '')

    Source: Student, The Probable Error of a Mean (1908), doi:10.1093/biomet/6.1.1; Holm, A Simple Sequentially
    Rejective Multiple Test Procedure (1979), doi:10.2307/4615733.
    """
    tests = [choose_test(first, second, confidence) for first, second in pairs]
    corrected = holm([test.p for test, _ in tests])
    return [
        Difference(
            test,
            p,
            p < 1 - confidence,
            visible_difference(test.error, test.freedom, (1 - confidence) / len(pairs)),
            reason,
        )
        for (test, reason), p in zip(tests, corrected, strict=True)
    ]


def group_differences(groups: Mapping[str, Sequence[float]], confidence: float = CONFIDENCE) -> list[GroupDifference]:
    """Compare all groups that have at least two values by Welch's test, with Holm's correction.

    It needs no seeds. Unlike `differences`, it takes a difference between groups without any spread as certain.

    Example:
        >>> group_differences({"ring": [1.0, 1.1, 0.9], "complete": [2.0, 2.1, 1.9]})[0].significant
        True
    """
    found, chances = [], []
    for one, other in combinations([name for name in groups if len(groups[name]) > 1], 2):
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", RuntimeWarning)  # of groups without spread
            result = scipy.stats.ttest_ind(groups[one], groups[other], equal_var=False)
            low, high = map(float, result.confidence_interval(confidence))
        estimate = float(np.mean(groups[one]) - np.mean(groups[other]))
        found.append((one, other, Interval(estimate, low, high)))
        chances.append(float(estimate == 0 if math.isnan(result.pvalue) else result.pvalue))
    return [GroupDifference(*pair, p, p < 1 - confidence) for pair, p in zip(found, holm(chances), strict=True)]


def choose_test(first: Seeds, second: Seeds, confidence: float) -> tuple[MeanTest, str]:
    """Return the paired test, or Welch's test and the reason for it."""
    common = sorted(first.keys() & second.keys())
    if len(common) < 2:
        return welch(first, second, confidence), f"{len(common) or 'no'} common seed{'s' * (len(common) != 1)}"
    a, b = (np.array([values[seed] for seed in common]) for values in (first, second))
    if not has_spread(a - b, a):
        # A metric with few steps gives two or three seeds the same difference by chance, and often.
        return welch(first, second, confidence), "the same difference with all seeds"
    return as_test(scipy.stats.ttest_rel(a, b), confidence), ""


def welch(first: Seeds, second: Seeds, confidence: float = CONFIDENCE) -> MeanTest:
    """Test the difference of the means of independent runs, whose variances may differ.

    Without any spread there is nothing to measure chance by: then p is 1, and the interval has no ends.

    Example:
        >>> welch({1: 2.0, 2: 4.0}, {3: 1.0, 4: 3.0}).freedom
        2.0

    Source: Welch, The Generalization of 'Student's' Problem when Several Different Population Variances are Involved
    (1947), doi:10.1093/biomet/34.1-2.28.
    """
    a, b = (np.array(list(values.values())) for values in (first, second))
    if has_spread(a, a) or has_spread(b, b):
        with warnings.catch_warnings():
            # scipy warns where all runs of one group are equal, which is no error here.
            warnings.simplefilter("ignore", RuntimeWarning)
            return as_test(scipy.stats.ttest_ind(a, b, equal_var=False), confidence)
    return MeanTest(Interval(float(a.mean() - b.mean()), math.nan, math.nan), 1.0, math.nan, len(a) + len(b) - 2)


def has_spread(values: np.ndarray, scale: np.ndarray) -> bool:
    """Return whether values differ by more than rounding errors of numbers of this scale."""
    return bool(np.ptp(values) > ROUNDING * np.abs(scale).max())


def as_test(result: Any, confidence: float) -> MeanTest:
    """Return the numbers of a test that scipy has made."""
    low, high = map(float, result.confidence_interval(confidence))
    freedom = float(result.df)
    error = (high - low) / 2 / float(scipy.special.stdtrit(freedom, (1 + confidence) / 2))
    return MeanTest(Interval((low + high) / 2, low, high), float(result.pvalue), error, freedom)


def visible_difference(error: float, freedom: float, significance: float, power: float = POWER) -> float:
    """Return the smallest true difference that Student's test finds with some probability.

    It is `error c`, where Student's t with noncentrality c exceeds the limit of the test with this probability.

    Args:
        error: standard error of the difference.
        freedom: degrees of freedom.
        significance: probability of a false alarm that the test allows.
        power: the probability.

    Example:
        >>> round(visible_difference(error=1.0, freedom=2, significance=0.05), 2)
        5.65

    Source: Cohen, Statistical Power Analysis for the Behavioral Sciences (1988).
    """
    limit = scipy.special.stdtrit(freedom, 1 - significance / 2)
    return error * float(scipy.special.nctdtrinc(freedom, 1 - power, limit))
