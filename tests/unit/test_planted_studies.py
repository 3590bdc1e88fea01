"""Planted studies: implementations whose true difference is known, and how often the report's test finds it."""

from __future__ import annotations

import math

import numpy as np
import pytest
import scipy.stats

from hvd_gossip.dbench.differences import POWER, Seeds, contrast, differences, visible_difference, welch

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


@pytest.mark.parametrize("seeds", [(1, 2, 2, 2), (2, 2, 2, 2), (3, 3, 3, 3)])
def test_the_interval_of_a_contrast_covers_its_true_value(seeds):
    random = np.random.default_rng(seeds)
    covered = []
    for _ in range(STUDIES):
        groups = [dict(enumerate(random.normal(mean**2, SPREAD, count))) for mean, count in enumerate(seeds)]
        found = contrast(groups[:3], [-1, 0.5, 0.5], groups)
        covered.append(found.low <= 2.5 <= found.high)
    assert abs(np.mean(covered) - 0.95) <= error_of(0.95)
