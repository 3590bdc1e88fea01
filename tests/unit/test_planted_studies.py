"""Planted studies: implementations whose true difference is known, and how often the tests find it."""

from __future__ import annotations

import math
from itertools import combinations

import numpy as np
import pytest
import scipy.stats

from hvd_gossip.dbench.seed_noise import SeedNoise, planned
from hvd_gossip.dbench.statistics import POWER

pytestmark = pytest.mark.slow

STUDIES = 400
SPREAD_OF_SEEDS, SPREAD = 2.0, 0.5
"""Standard deviations: of what all runs of a seed share, and of what each run has of its own."""


def error_of(rate: float) -> float:
    """Return three standard errors of a rate that is measured in so many studies."""
    return 3 * math.sqrt(rate * (1 - rate) / STUDIES)


def draw(random, seeds, means, spreads=None, shared=0.0, step=0.0):
    """Return the report's model of implementations with these numbers of seeds, true means and standard deviations."""
    of_seed = random.normal(0, shared, max(seeds))
    results = {}
    for index, (count, mean) in enumerate(zip(seeds, means, strict=True)):
        values = random.normal(mean, spreads[index] if spreads else SPREAD, count) + of_seed[:count]
        results[index] = dict(enumerate(np.round(values / step) * step if step else values))
    return SeedNoise(results)


def covers(estimate, true):
    return not abs(estimate.value - true) > estimate.half_width


@pytest.mark.sampled(5)
@pytest.mark.parametrize(
    ("seeds", "options"),
    [
        ((3,) * 5, {}),
        ((3,) * 5, {"shared": SPREAD_OF_SEEDS}),
        ((2,) * 5, {}),
        ((1, 1, 2, 2, 3), {}),
        ((3,) * 3, {"step": 0.28}),
    ],
)
def test_all_intervals_of_a_report_cover_the_truth_together(seeds, options):
    """So among equal implementations, no pair is a false alarm, although the best is picked afterwards."""
    random = np.random.default_rng(seeds)
    models = [draw(random, seeds, [90] * len(seeds), **options) for _ in range(STUDIES)]
    pairs = list(combinations(range(len(seeds)), 2))
    alarms = [any(model.difference(*pair).is_clear for pair in pairs) for model in models]
    assert np.mean(alarms) <= 0.05 + error_of(0.05)


@pytest.mark.sampled(4)
@pytest.mark.parametrize(("seeds", "factor", "coverage"), [(3, 3, 0.94), (3, 20, 0.94), (5, 20, 0.95), (2, 20, 0.9)])
def test_an_unstable_method_has_a_wide_interval_and_leaves_the_others_narrow(seeds, factor, coverage):
    """The coverages are those that the manual states."""
    random = np.random.default_rng([seeds, factor])
    spreads = [SPREAD] * 6 + [factor * SPREAD]
    models = [draw(random, (seeds,) * 7, range(7), spreads) for _ in range(STUDIES)]
    assert np.mean([covers(model.difference(6, 0), 6) for model in models]) >= coverage - error_of(coverage)
    steady = [all(covers(model.difference(index, 0), index) for index in range(1, 6)) for model in models]
    assert np.mean(steady) >= 0.95
    width = np.median([model.difference(1, 0).half_width for model in models])
    assert width < 1.3 * SPREAD * planned(7, seeds).half_width


def test_steady_results_get_tukeys_interval():
    results = {0: [80.0, 81.0], 1: [83.0, 84.0], 2: [84.5, 85.5], 3: [90.0, 91.0]}
    model = SeedNoise({key: dict(enumerate(values)) for key, values in results.items()})
    expected = scipy.stats.tukey_hsd(*results.values())
    found = model.difference(1, 0)
    ends = expected.confidence_interval()
    assert found.interval == pytest.approx((3, ends.low[1, 0], ends.high[1, 0]))
    assert found.p == pytest.approx(expected.pvalue[1, 0])


def test_two_implementations_get_the_paired_interval():
    first, second = [2.0, 4.5, 5.0], [1.0, 3.0, 5.5]
    found = SeedNoise({0: dict(enumerate(first)), 1: dict(enumerate(second))}).difference(0, 1)
    expected = scipy.stats.ttest_rel(first, second)
    assert found.interval[1:] == pytest.approx(expected.confidence_interval())
    assert found.p == pytest.approx(expected.pvalue)


def test_the_p_value_agrees_with_the_interval():
    random = np.random.default_rng(0)
    found = [draw(random, (3,) * 4, (0, 0, 0, 4), (0.5, 0.5, 0.5, 1.5)).difference(3, 0) for _ in range(40)]
    assert {(estimate.p < 0.05, estimate.is_clear) for estimate in found} == {(True, True), (False, False)}


def test_the_difference_that_a_dry_run_calls_detectable_is_usually_found():
    random = np.random.default_rng(0)
    true = SPREAD * planned(7, 5).detectable
    found = [draw(random, (5,) * 7, (0,) * 6 + (true,)).difference(6, 0).is_clear for _ in range(STUDIES)]
    assert abs(np.mean(found) - POWER) <= error_of(POWER)


def test_the_interval_of_a_trend_covers_the_scatter_of_the_graphs():
    random = np.random.default_rng(0)
    places = dict(enumerate([1.0, 2.0, 3.0, 5.0, 6.5]))
    models = (draw(random, (3,) * 5, [2 * x + random.normal(0, 3) for x in places.values()]) for _ in range(STUDIES))
    assert abs(np.mean([covers(model.trend(places), 2) for model in models]) - 0.95) <= error_of(0.95)
