"""Measures of dispersion: closed forms, scipy, and what must not change them."""

import numpy as np
import pytest
import scipy.stats
from hypothesis import given, strategies as st
from hypothesis.extra.numpy import arrays

from hvd_gossip.metrics.dispersion import (
    MEASURES,
    coefficient_of_variation,
    gini,
    index_of_dispersion,
    quartile_coefficient,
)

norms = arrays(np.float64, st.integers(1, 40), elements=st.floats(1e-3, 1e3))
each = pytest.mark.parametrize("name", MEASURES)


@given(norms)
def test_gini_is_the_mean_difference_of_all_pairs(v):
    pairs = np.abs(v[:, None] - v[None, :]).sum()
    assert gini(v) == pytest.approx(pairs / (2 * len(v) ** 2 * v.mean()), abs=1e-12)
    assert 0 <= gini(v) <= 1 - 1 / len(v) + 1e-12


@given(norms)
def test_variation_is_that_of_scipy(v):
    assert coefficient_of_variation(v) == pytest.approx(scipy.stats.variation(v), abs=1e-9)
    assert index_of_dispersion(v) == pytest.approx(v.var() / v.mean(), rel=1e-9, abs=1e-9)


@given(norms)
def test_quartiles_are_those_of_numpy(v):
    low, high = np.quantile(v, [0.25, 0.75])
    assert quartile_coefficient(v) == pytest.approx((high - low) / (high + low), abs=1e-12)


@pytest.mark.parametrize("n", [2, 3, 12, 1008])
def test_one_replica_holds_everything(n):
    v = np.zeros(n)
    v[-1] = 7.0
    assert gini(v) == pytest.approx(1 - 1 / n)
    assert coefficient_of_variation(v) == pytest.approx(np.sqrt(n - 1))
    assert index_of_dispersion(v) == pytest.approx(7 * (n - 1) / n)


@pytest.mark.parametrize("n", [1, 2, 5, 100])
def test_equal_steps(n):
    """v_i = i: Gini (n^2 - 1)/(6 n^2) over the mean (n + 1)/2, variance (n^2 - 1)/12."""
    v = np.arange(1, n + 1)
    assert gini(v) == pytest.approx((n - 1) / (3 * n))
    assert index_of_dispersion(v) == pytest.approx((n - 1) / 6)


@each
@given(v=norms, seed=st.integers(0, 99))
def test_the_order_of_replicas_does_not_matter(name, v, seed):
    shuffled = np.random.default_rng(seed).permutation(v)
    assert MEASURES[name](shuffled) == pytest.approx(MEASURES[name](v), rel=1e-9, abs=1e-12)


@each
@given(v=norms, scale=st.floats(1e-100, 1e100))
def test_the_unit_does_not_matter(name, v, scale):
    factor = scale if name == "index_of_dispersion" else 1.0
    assert MEASURES[name](scale * v) == pytest.approx(factor * MEASURES[name](v), rel=1e-9, abs=1e-12 * factor)


@each
@given(value=st.floats(-1e300, 1e300), n=st.integers(1, 50))
def test_equal_replicas_have_none(name, value, n):
    assert MEASURES[name](np.full(n, value)) == 0


@each
def test_small_differences_of_large_values_count(name):
    """Near consensus all norms agree in many digits."""
    v = 1e6 + np.array([0.0, 1.0, 2.0, 3.0]) * 2.0**-20
    exact = {
        "gini": 10 / 16,
        "coefficient_of_variation": np.sqrt(1.25),
        "index_of_dispersion": 1.25 * 2.0**-20,
        "quartile_coefficient": 1.5 / 2,
    }[name]
    assert MEASURES[name](v) == pytest.approx(exact * 2.0**-20 / v.mean(), rel=1e-6)


@each
def test_zero_means(name):
    assert MEASURES[name]([0.0, 0.0, 0.0]) == 0
    assert MEASURES[name]([-1.0, 0.0, 1.0]) == np.inf


@each
@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf])
def test_what_is_not_finite_makes_its_own_entry_nan(name, bad):
    v = np.array([[1.0, bad, 3.0], [1.0, 2.0, 3.0]])
    found = MEASURES[name](v)
    assert np.isnan(found[0]) and found[1] == MEASURES[name]([1.0, 2.0, 3.0])


@each
def test_replicas_may_lie_along_any_axis(name):
    v = np.random.default_rng(0).uniform(1, 2, size=(3, 5, 4))
    expected = np.array([[MEASURES[name](v[i, :, j]) for j in range(4)] for i in range(3)])
    np.testing.assert_allclose(MEASURES[name](v, 1), expected)


@each
def test_no_replicas(name):
    with pytest.raises(ValueError, match="at least one replica along axis -1"):
        MEASURES[name](np.zeros((3, 0)))
