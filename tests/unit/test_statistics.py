"""Intervals and correlations: closed forms, scipy, and how often they are right."""

import math

import numpy as np
import pytest
import scipy.stats
from hypothesis import given, strategies as st

from hvd_gossip.dbench.ranking import concordance, ranks
from hvd_gossip.dbench.statistics import mean, tau

pytestmark = pytest.mark.slow

few = st.lists(st.integers(0, 6).map(float), min_size=2, max_size=12)


def test_intervals_of_the_mean_hold_it_as_often_as_they_say():
    draws = np.random.default_rng(0).normal(3.0, 2.0, size=(4000, 3))
    held = [low <= 3.0 <= high for _, low, high in map(mean, draws)]
    assert np.mean(held) == pytest.approx(0.95, abs=0.012)


def test_one_value_has_no_interval():
    found = mean([2.5])
    assert found.estimate == 2.5 and math.isnan(found.low) and math.isnan(found.high)
    assert math.isnan(mean([1.0, math.nan]).estimate)


@given(few, st.randoms())
def test_tau_is_that_of_scipy(x, random):
    y = [random.choice(x) for _ in x]
    expected = scipy.stats.kendalltau(x, y).statistic
    assert tau(np.array(x), np.array(y)) == pytest.approx(expected, nan_ok=True)


def test_ranks_of_planted_dispersions():
    values = np.array([[0.3, 0.1, np.nan], [0.1, 0.1, 0.2], [0.2, 0.5, 0.1]])
    np.testing.assert_array_equal(ranks(values), [[3, 1.5, np.nan], [1, 1.5, 2], [2, 3, 1]])


@given(st.integers(3, 6), st.integers(2, 12), st.integers(0, 99))
def test_concordance_is_the_variance_of_rank_sums(k, m, seed):
    """Without ties W = 12 S/(m^2 (k^3 - k)), S the squares of rank sums about their mean."""
    ranked = np.stack([np.random.default_rng([seed, j]).permutation(k) + 1.0 for j in range(m)], axis=1)
    sums = ranked.sum(axis=1)
    expected = 12 * np.square(sums - sums.mean()).sum() / (m**2 * (k**3 - k))
    found = concordance(ranked)
    assert found.w == pytest.approx(expected) and 0 <= found.p <= 1


def test_too_little_for_concordance():
    assert math.isnan(concordance(np.array([[1.0, 2.0], [2.0, 1.0]])).w)
    assert math.isnan(concordance(np.ones((3, 4))).w)
