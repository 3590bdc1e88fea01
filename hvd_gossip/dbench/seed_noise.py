"""The statistical model of a report: how much results vary between seeds, and what that leaves of a difference.

It is an analysis of variance with Tukey's simultaneous intervals, with one safeguard: an implementation whose seeds
vary more than those of the others gets a wider interval, and does not widen theirs.

Sources: Kramer, Extension of Multiple Range Tests to Group Means with Unequal Numbers of Replications (1956),
doi:10.2307/3001469; Satterthwaite, An Approximate Distribution of Estimates of Variance Components (1946),
doi:10.2307/3002019.
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Mapping, Sequence
from functools import cache
from typing import NamedTuple

import numpy as np
import scipy.special
import scipy.stats

from hvd_gossip.dbench.statistics import CONFIDENCE, POWER, ROUNDING, Interval

__all__ = ["Estimate", "SeedNoise", "Variance", "planned", "slope_weights"]

MIN_PAIRED_SEEDS = 3
"""With fewer seeds, pairing loses more degrees of freedom than it is worth."""
OUTLIER_CHANCE = 0.01
"""The probability that one of several equally steady implementations is taken for an unstable one."""


class Variance(NamedTuple):
    """An estimated variance with its degrees of freedom. Both are NaN if the runs cannot tell."""

    value: float = math.nan
    freedom: float = math.nan

    def half_width(self, share: float = 1.0) -> float:
        """Return half of Student's interval, which may cause this share of the permitted false alarms."""
        return float(scipy.special.stdtrit(self.freedom, 1 - share * (1 - CONFIDENCE) / 2)) * math.sqrt(self.value)


class Estimate(NamedTuple):
    """A weighted sum of the means of implementations, such as a difference, with its uncertainty.

    Attributes:
        value: the sum.
        common: its variance if all implementations vary equally between seeds.
        own: its variance with what these implementations vary beyond that.
        implementations: the number of implementations whose differences are all covered at the same time.
        is_paired: whether runs with the same seed were compared.
        own_share: the share of the permitted false alarms that is left for `own`.
    """

    value: float
    common: Variance = Variance()
    own: Variance = Variance()
    implementations: int = 2
    is_paired: bool = False
    own_share: float = 1.0

    @property
    def half_width(self) -> float:
        """Half of the confidence interval, or NaN if there is none."""
        if math.isnan(self.common.value):
            return math.nan
        simultaneous = tukey_factor(self.implementations, self.common.freedom) * math.sqrt(self.common.value)
        return max(simultaneous, self.own.half_width(self.own_share))

    @property
    def interval(self) -> Interval:
        """The value with its confidence interval."""
        return Interval(self.value, self.value - self.half_width, self.value + self.half_width)

    @property
    def is_clear(self) -> bool:
        """Whether the interval excludes zero."""
        return abs(self.value) > self.half_width

    @property
    def p(self) -> float:
        """The p-value of a true sum of zero. It is below 5% exactly if `is_clear`."""
        if math.isnan(self.common.value):
            return math.nan
        studentized = abs(self.value) * math.sqrt(2 / self.common.value)
        simultaneous = scipy.stats.studentized_range.sf(studentized, self.implementations, self.common.freedom)
        own = 2 * scipy.special.stdtr(self.own.freedom, -abs(self.value) / math.sqrt(self.own.value))
        return float(min(1.0, max(simultaneous, own / self.own_share)))

    @property
    def detectable(self) -> float:
        """About the smallest true value whose interval excludes zero with the probability `POWER`."""
        return self.half_width + float(scipy.special.stdtrit(self.own.freedom, POWER)) * math.sqrt(self.own.value)

    def times(self, sign: int) -> Estimate:
        """Return the estimate multiplied by 1 or -1."""
        return self._replace(value=sign * self.value)


class SeedNoise[Key: Hashable]:
    """The results of several implementations, each of which helps to estimate the noise of the others.

    Args:
        results: the finite result of each seed, for each implementation.

    Example:
        >>> noise = SeedNoise({"ring": {1: 80.0}, "allreduce": {1: 85.0, 2: 85.2}, "torus": {1: 84.0, 2: 84.2}})
        >>> [round(end, 2) for end in noise.difference("ring", "allreduce").interval]
        [-5.1, -6.17, -4.03]
    """

    def __init__(self, results: Mapping[Key, Mapping[int, float]]) -> None:
        self.results = results
        self._common: dict[tuple[int, ...], Variance] = {}

    def difference(self, one: Key, other: Key) -> Estimate:
        """Return the mean of one implementation minus that of another."""
        return self.estimate({one: 1.0, other: -1.0})

    def estimate(self, weights: Mapping[Key, float]) -> Estimate:
        """Return a weighted sum of the means of implementations."""
        samples = [self.results[key] for key in weights]
        factors = np.array(list(weights.values()))
        value = float(factors @ [np.mean(list(sample.values())) for sample in samples])
        parts = factors**2 / [len(sample) for sample in samples]
        seeds = self._paired_seeds(samples, factors)
        pooled = self.pooled(seeds)
        if math.isnan(pooled.value):
            return Estimate(value)
        common = Variance(pooled.value * float(parts.sum()), pooled.freedom)
        if seeds:
            sums = np.array([[sample[seed] for sample in samples] for seed in seeds]) @ factors
            excesses = [Variance(sums.var(ddof=1) / len(seeds) - common.value, len(seeds) - 1)]
        else:
            excesses = [
                Variance(part * (np.var(list(sample.values()), ddof=1) - pooled.value), len(sample) - 1)
                for part, sample in zip(parts, samples, strict=True)
                if len(sample) > 1
            ]
        own = add([common, *(excess for excess in excesses if excess.value > 0)])
        count = max(2, len(self.results))
        return Estimate(value, common, own, count, bool(seeds), own_share(count))

    def trend(self, places: Mapping[Key, float]) -> Estimate:
        """Return the slope of a line through the means of at least three implementations.

        The interval also covers the scatter of the means about the line, which more seeds would not reduce.
        """
        slope = self.estimate(slope_weights(places))
        x = np.array(list(places.values()))
        means = np.array([np.mean(list(self.results[key].values())) for key in places])
        residuals = means - means.mean() - slope.value * (x - x.mean())
        freedom = len(x) - 2
        scatter = Variance(float(residuals @ residuals / freedom / (len(x) * x.var())), freedom)
        return slope._replace(own=scatter, own_share=1.0) if scatter.half_width() > slope.half_width else slope

    def _paired_seeds(self, samples: Sequence[Mapping[int, float]], factors: np.ndarray) -> tuple[int, ...]:
        """Return the seeds that all samples have, if what the runs of a seed share cancels in their weighted sum."""
        seeds = tuple(sorted(samples[0]))
        are_alike = all(sample.keys() == samples[0].keys() for sample in samples)
        if not are_alike or len(seeds) < MIN_PAIRED_SEEDS or abs(factors.sum()) > ROUNDING:
            return ()
        # A metric with few possible values can give all seeds the same difference by chance.
        return () if math.isnan(self.pooled(seeds).value) else seeds

    def pooled(self, seeds: tuple[int, ...] = ()) -> Variance:
        """Return the variance of one run: among those of the same seeds, or with no seeds given, among all."""
        if seeds not in self._common:
            having = [sample for sample in self.results.values() if set(seeds) <= sample.keys()]
            samples = [np.array([sample[seed] for seed in seeds or sample]) for sample in having]
            self._common[seeds] = steady_variance([sample for sample in samples if len(sample) > 1], bool(seeds))
        return self._common[seeds]


def steady_variance(samples: list[np.ndarray], is_paired: bool) -> Variance:
    """Return the residual variance, without the samples that an F-test finds to vary more than the rest."""
    whole = residual_variance(samples, is_paired)
    rests = [samples[:index] + samples[index + 1 :] for index in range(len(samples))]
    chances = [chance_of_excess(whole, residual_variance(rest, is_paired)) for rest in rests]
    if chances and min(chances) < OUTLIER_CHANCE / len(samples):
        return steady_variance(rests[int(np.argmin(chances))], is_paired)
    return whole


def residual_variance(samples: list[np.ndarray], is_paired: bool) -> Variance:
    """Return the variance about each sample's mean, and if paired also about the effect of each seed."""
    if len(samples) < 1 + is_paired:
        return Variance()
    residuals = [sample - sample.mean() for sample in samples]
    freedom = sum(len(sample) - 1 for sample in samples)
    if is_paired:
        seed_effects = np.mean(residuals, axis=0)
        residuals = [residual - seed_effects for residual in residuals]
        freedom -= len(seed_effects) - 1
    flat = np.concatenate(residuals)
    if np.abs(flat).max() <= ROUNDING * np.abs(np.concatenate(samples)).max():
        return Variance()
    return Variance(float(flat @ flat) / freedom, freedom)


def chance_of_excess(whole: Variance, rest: Variance) -> float:
    """Return the probability that one more sample raises the variance of the rest this much by chance."""
    if math.isnan(whole.value) or math.isnan(rest.value):
        return 1.0
    freedom = whole.freedom - rest.freedom
    own = (whole.value * whole.freedom - rest.value * rest.freedom) / freedom
    return float(scipy.special.fdtrc(freedom, rest.freedom, max(0.0, own) / rest.value))


def add(parts: Sequence[Variance]) -> Variance:
    """Return a sum of variances with Satterthwaite's degrees of freedom."""
    total = float(sum(part.value for part in parts))
    freedom = total**2 / sum(part.value**2 / part.freedom for part in parts)
    # The other parts are what exceeds the first, so they add no information to it.
    return Variance(total, float(min(freedom, parts[0].freedom)))


def own_share(implementations: int) -> float:
    """Return the share of the false alarms for an unstable implementation; any pair of others needs the rest."""
    return 1.0 if implementations == 2 else 0.5


@cache
def tukey_factor(implementations: int, freedom: float) -> float:
    """Return the standard errors within which all differences between equal implementations stay."""
    if implementations == 2:
        return Variance(1.0, freedom).half_width()
    return float(scipy.stats.studentized_range.ppf(CONFIDENCE, implementations, freedom)) / math.sqrt(2)


def slope_weights[Key: Hashable](places: Mapping[Key, float]) -> dict[Key, float]:
    """Return the weights whose sum of the results is the slope of their least-squares line.

    Example:
        >>> slope_weights({"a": 0.0, "b": 1.0, "c": 2.0})
        {'a': -0.5, 'b': 0.0, 'c': 0.5}
    """
    centered = np.array(list(places.values())) - np.mean(list(places.values()))
    return dict(zip(places, (centered / (centered @ centered)).tolist(), strict=True))


def planned(implementations: int, seeds: int) -> Estimate:
    """Return the uncertainty of a difference in an experiment whose runs have a standard deviation of 1.

    Example:
        >>> round(planned(implementations=7, seeds=5).detectable, 1)
        2.6
    """
    is_paired = seeds >= MIN_PAIRED_SEEDS
    variance = Variance(2 / seeds, (implementations - is_paired) * (seeds - 1))
    return Estimate(0.0, variance, variance, implementations, is_paired, own_share(implementations))
