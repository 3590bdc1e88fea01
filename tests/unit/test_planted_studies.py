"""Planted studies: implementations whose true difference is known, and how often the tests find it."""

from __future__ import annotations

import math
from itertools import combinations

import numpy as np
import pytest
import scipy.stats

from hvd_gossip.dbench.differences import POWER, Seeds, differences, visible_difference, welch
from hvd_gossip.dbench.seed_noise import SeedNoise, planned

pytestmark = pytest.mark.slow

STUDIES = 400
SPREAD_OF_SEEDS, SPREAD = 2.0, 0.5
"""Standard deviations: of what all runs of a seed share, and of what each run has of its own."""


def study(
    random: np.random.Generator, seeds: int, true: tuple[float, ...], step: float = 0.0
) -> list[tuple[Seeds, Seeds]]:
    """Draw runs of a baseline and of implementations with these true differences from it, and pair them."""
    values = random.normal(90, SPREAD_OF_SEEDS, seeds) + random.normal(0, SPREAD, (1 + len(true), seeds))
    values[1:] += np.array(true)[:, None]
    if step:
        values = np.round(values / step) * step
    baseline, *others = (dict(enumerate(row.tolist())) for row in values)
    return [(other, baseline) for other in others]


def error_of(rate: float) -> float:
    """Return three standard errors of a rate that is measured in so many studies."""
    return 3 * math.sqrt(rate * (1 - rate) / STUDIES)


@pytest.mark.sampled(5, shift=3)
@pytest.mark.parametrize(("seeds", "step"), [(3, 0.0), (5, 0.0), (2, 0.28), (3, 0.28), (3, 1.0)])
def test_false_alarms_are_as_rare_as_told(seeds: int, step: float) -> None:
    """Of studies of four equal implementations at most 5 % find any difference; also by a metric with few steps."""
    random = np.random.default_rng([seeds, int(100 * step)])
    alarms = [any(d.significant for d in differences(study(random, seeds, (0.0,) * 4, step))) for _ in range(STUDIES)]
    assert np.mean(alarms) <= 0.05 + error_of(0.05)


@pytest.mark.parametrize("seeds", [3, 5])
def test_a_visible_difference_is_found_with_the_promised_probability(seeds: int) -> None:
    """Among three comparisons, the other two without a difference."""
    random, error = np.random.default_rng(seeds), SPREAD * math.sqrt(2 / seeds)
    true = visible_difference(error, seeds - 1, 0.05 / 3)
    found = [differences(study(random, seeds, (true, 0.0, 0.0)))[0].significant for _ in range(STUDIES)]
    assert abs(np.mean(found) - POWER) <= error_of(POWER)


def test_pairs_show_what_independent_runs_would_hide() -> None:
    """What the runs of a seed share is no noise: the interval is narrower by as much as the pairs are alike."""
    random = np.random.default_rng(0)
    pairs = [study(random, 5, (1.0,))[0] for _ in range(STUDIES)]
    found = [differences([pair])[0] for pair in pairs]
    assert np.mean([d.test.error for d in found]) < 0.35 * np.mean([welch(*pair).error for pair in pairs])
    held = np.mean([d.test.interval.low <= 1 <= d.test.interval.high for d in found])
    assert abs(held - 0.95) <= error_of(0.95)


def test_the_test_is_that_of_scipy_with_the_runs_in_the_order_of_their_seeds() -> None:
    first, second = {3: 5.0, 1: 2.0, 2: 4.5}, {1: 1.0, 2: 3.0, 3: 5.5}
    (difference,) = differences([(first, second)])
    expected = scipy.stats.ttest_rel([2.0, 4.5, 5.0], [1.0, 3.0, 5.5])
    assert (difference.p, difference.test.freedom) == (expected.pvalue, 2)
    assert difference.test.interval[1:] == pytest.approx(expected.confidence_interval())
    assert difference.test.interval.estimate == pytest.approx(2 / 3)


def test_welchs_test_decides_for_a_reason_only() -> None:
    runs = {1: 90.0, 2: 91.0, 3: 92.5}
    pairs = {
        "": {1: 80.0, 2: 81.1, 3: 82.0},
        "1 common seed": {3: 80.0, 4: 81.1, 5: 82.0},
        "no common seeds": {4: 80.0, 5: 81.1, 6: 82.0},
        "the same difference with all seeds": {seed: value - 10 for seed, value in runs.items()},
    }
    found = differences([(runs, other) for other in pairs.values()])
    assert [difference.reason for difference in found] == list(pairs)
    assert all(difference.significant for difference in found)
    assert found[2].test == welch(runs, pairs["no common seeds"])


def test_runs_without_any_spread_show_nothing() -> None:
    equal, other = {1: 90.0, 2: 90.0}, {1: 80.0, 2: 80.0}
    (difference,) = differences([(equal, other)])
    assert difference.test.interval.estimate == 10 and math.isnan(difference.test.interval.low)
    assert difference.p == 1 and not difference.significant and math.isnan(difference.visible)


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
