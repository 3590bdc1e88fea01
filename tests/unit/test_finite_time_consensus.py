"""Finite-time consensus: base-(k+1) graphs, hyper-hypercubes and the one-peer exponential graph average exactly."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable
from functools import cache
from typing import Any

import numpy as np
import pytest
import scipy.sparse as sp
from hypothesis import given, settings, strategies as st

from hvd_gossip.graphs import Schedule, base_k, hyper_hypercube, one_peer_exponential, simple_base

SIZES = range(1, 129)
DEGREES = range(1, 5)
BASE_GRAPHS = [base_k, simple_base]

for_each_base_graph = pytest.mark.parametrize("factory", BASE_GRAPHS, ids=lambda factory: factory.__name__)
for_each_degree = pytest.mark.parametrize("k", DEGREES)


@cache
def period_of(factory: Callable[..., Schedule], n: int, k: int | None) -> list[sp.csr_array]:
    """W of every round of a period."""
    schedule = factory(n) if k is None else factory(n, k)
    assert schedule.period is not None
    return [schedule(t).matrix() for t in range(schedule.period)]


def averaging_error(rounds: list[sp.csr_array], start: int = 0, count: int | None = None) -> float:
    """The largest entry of |W(start + count - 1) … W(start) - 11^T/n|, by default over a whole period."""
    n = rounds[0].shape[0]
    product = np.eye(n)
    for t in range(start, start + (len(rounds) if count is None else count)):
        product = rounds[t % len(rounds)] @ product
    return float(np.abs(product - 1 / n).max())


def max_in_degree(matrix: sp.csr_array) -> int:
    """The largest number of in-neighbors of a rank."""
    dense = matrix.toarray()
    return int(np.count_nonzero(dense - np.diag(np.diag(dense)), axis=1).max())


def prime_factors(n: int) -> list[int]:
    return next(([p, *prime_factors(n // p)] for p in range(2, n + 1) if n % p == 0), [])


def smooth(n: int, k: int) -> bool:
    return max(prime_factors(n), default=1) <= k + 1


@pytest.mark.sampled(3)
@for_each_base_graph
@for_each_degree
def test_a_period_averages_exactly(factory: Any, k: int) -> None:
    assert max(averaging_error(period_of(factory, n, k)) for n in SIZES) < 1e-13


@pytest.mark.sampled(2)
@for_each_base_graph
@for_each_degree
def test_fewer_rounds_do_not_average_exactly(factory: Any, k: int) -> None:
    for n in range(2, 65):
        rounds = period_of(factory, n, k)
        assert averaging_error(rounds, count=len(rounds) - 1) > 1e-3, n


@for_each_base_graph
@for_each_degree
def test_a_period_is_exact_from_any_round_if_n_has_no_large_factor(factory: Any, k: int) -> None:
    """The matrices of all rounds are then projections that commute."""
    for n in filter(lambda n: smooth(n, k), SIZES):
        rounds = period_of(factory, n, k)
        assert max(averaging_error(rounds, start) for start in range(len(rounds))) < 1e-13, n


@for_each_base_graph
@settings(deadline=None, max_examples=60)
@given(n=st.integers(1, 128), k=st.integers(1, 4), start=st.integers(0, 20))
def test_two_periods_are_exact_from_any_round(factory: Any, n: int, k: int, start: int) -> None:
    rounds = period_of(factory, n, k)
    assert averaging_error(rounds, start, 2 * len(rounds) - 1) < 1e-13


def test_three_replicas_in_pairs_average_exactly_only_from_the_start_of_a_period() -> None:
    rounds = period_of(base_k, 3, 1)
    is_exact = [averaging_error(rounds, start) < 1e-13 for start in range(len(rounds))]
    assert is_exact == [True, *[False] * (len(rounds) - 1)]


@pytest.mark.sampled(5)
@for_each_base_graph
@for_each_degree
def test_every_round_is_symmetric_and_doubly_stochastic_with_at_most_k_neighbors(factory: Any, k: int) -> None:
    for n in SIZES:
        rounds = period_of(factory, n, k)
        for W in rounds:
            assert (W.data >= 0).all()
            assert abs(W - W.T).max() == 0
            np.testing.assert_allclose(W.sum(axis=0), 1, atol=1e-14)
        max_degree = max(map(max_in_degree, rounds))
        assert max_degree == factory(n, k).degree <= min(k, n - 1)


@for_each_base_graph
@for_each_degree
def test_a_period_has_at_most_twice_the_logarithm_and_two_rounds(factory: Any, k: int) -> None:
    """In integers: T <= 2 log_{k+1}(n) + 2 is (k + 1)^(T - 2) <= n^2."""
    for n in [*SIZES, 1000, 1008, 4095, 99_991, 10**6]:
        period = factory(n, k).period
        assert period >= 1
        assert (k + 1) ** max(0, period - 2) <= n**2, n


@for_each_degree
def test_the_base_graph_is_never_longer_than_the_simple_one(k: int) -> None:
    longer = [n for n in [*range(1, 600), 1008, 4095, 99_990] if base_k(n, k).period > simple_base(n, k).period]
    assert longer == []
    assert any(base_k(n, k).period < simple_base(n, k).period for n in SIZES)


def test_known_periods_for_two_neighbors() -> None:
    assert [base_k(n, k=2).period for n in (12, 24, 48, 96)] == [3, 4, 5, 6]


def test_more_neighbors_than_replicas_average_in_one_round() -> None:
    assert [base_k(n, k=9).period for n in range(1, 11)] == [1] * 10
    assert averaging_error(period_of(base_k, 10, 9)) < 1e-15


@given(n=st.integers(1, 128))
@settings(deadline=None, max_examples=60)
def test_a_hyper_hypercube_has_one_round_for_each_prime_factor(n: int) -> None:
    rounds, factors = period_of(hyper_hypercube, n, None), prime_factors(n)
    assert len(rounds) == max(1, len(factors))
    assert max(averaging_error(rounds, start) for start in range(len(rounds))) < 1e-13
    assert hyper_hypercube(n).degree == max(factors, default=1) - 1
    sizes = sorted(max_in_degree(W) + 1 for W in rounds)
    assert sizes == sorted(factors or [1])
    for W in rounds:
        np.testing.assert_allclose(W.data, 1 / (max_in_degree(W) + 1), rtol=1e-13)


def min_factor_count(n: int, largest: int) -> int:
    """The smallest number of factors up to `largest` whose product is n, by trying all numbers of them."""
    for count in itertools.count():
        tuples = itertools.combinations_with_replacement(range(2, largest + 1), count)
        if any(math.prod(factors) == n for factors in tuples):
            return count
    raise AssertionError


@for_each_degree
def test_a_hyper_hypercube_with_few_neighbors_has_the_fewest_rounds(k: int) -> None:
    for n in filter(lambda n: smooth(n, k), range(2, 129)):
        schedule = hyper_hypercube(n, k)
        assert schedule.period == min_factor_count(n, k + 1), n
        assert schedule.degree <= k
        assert averaging_error(period_of(hyper_hypercube, n, k)) < 1e-13


def test_a_hyper_hypercube_with_too_few_neighbors_is_refused() -> None:
    message = r"k must be at least 6, because n = 14 has the prime factor 7\. Increase k, or use base_k"
    with pytest.raises(ValueError, match=message):
        hyper_hypercube(14, k=5)
    assert hyper_hypercube(14, k=6).period == 2


@pytest.mark.parametrize("n", SIZES)
def test_the_one_peer_exponential_graph_is_exact_iff_n_is_a_power_of_two(n: int) -> None:
    rounds = period_of(one_peer_exponential, n, None)
    assert len(rounds) == max(1, math.ceil(math.log2(n)))
    errors = [averaging_error(rounds, start) for start in range(len(rounds))]
    assert max(errors) < 1e-15 if n & (n - 1) == 0 else min(errors) > 1e-3
    for t, W in enumerate(rounds if n > 1 else []):
        expected = (np.eye(n) + np.roll(np.eye(n), -(2**t), axis=1)) / 2
        np.testing.assert_array_equal(W.toarray(), expected)


def test_the_error_of_one_peer_exponential_for_twelve_replicas() -> None:
    assert f"{averaging_error(period_of(one_peer_exponential, 12, None)):.4f}" == "0.0417"


@pytest.mark.parametrize("factory", [base_k, simple_base, hyper_hypercube, one_peer_exponential])
@settings(deadline=None, max_examples=30)
@given(n=st.integers(1, 80), k=st.integers(1, 4), t=st.integers(0, 40))
def test_rows_agree_with_the_matrix(factory: Any, n: int, k: int, t: int) -> None:
    topology = (factory(n, k) if factory in BASE_GRAPHS else factory(n))(t)
    W = topology.matrix().toarray()
    for rank in range(n):
        row, others = topology.row(rank), np.arange(n) != rank
        np.testing.assert_array_equal(row.sources, np.flatnonzero((W[rank] != 0) & others))
        np.testing.assert_array_equal(row.destinations, np.flatnonzero((W[:, rank] != 0) & others))
        np.testing.assert_array_equal(row.source_weights, W[rank, row.sources])
        assert row.self_weight == W[rank, rank]


@for_each_base_graph
@pytest.mark.parametrize("n", [10_007, 30_030])
def test_many_replicas_average_exactly(factory: Any, n: int) -> None:
    x = np.random.default_rng(0).standard_normal(n)
    values = x
    for W in period_of(factory, n, 3):
        values = W @ values
    np.testing.assert_allclose(values, x.mean(), atol=1e-12)


@for_each_base_graph
@settings(deadline=None, max_examples=20)
@given(rank=st.integers(0, 99_990), t=st.integers(0, 40))
def test_both_ends_of_an_edge_give_it_the_same_weight(factory: Any, rank: int, t: int) -> None:
    topology = factory(99_991, 2)(t)
    row = topology.row(rank)
    assert row.self_weight + row.source_weights.sum() == pytest.approx(1, abs=1e-15)
    for source, weight in zip(row.sources.tolist(), row.source_weights, strict=True):
        back = topology.row(source)
        assert back.source_weights[back.sources == rank].tolist() == [weight]


@pytest.mark.parametrize("factory", [base_k, simple_base, hyper_hypercube, one_peer_exponential])
def test_one_replica_keeps_its_value(factory: Any) -> None:
    schedule = factory(1)
    assert (schedule.period, schedule.degree) == (1, 0)
    np.testing.assert_array_equal(schedule(3).matrix().toarray(), [[1]])


@pytest.mark.parametrize("factory", [base_k, simple_base, hyper_hypercube])
@pytest.mark.parametrize("k", [0, -1, 1.5, True, "2"])
def test_an_invalid_number_of_neighbors_is_refused(factory: Any, k: Any) -> None:
    with pytest.raises(ValueError, match=rf"graph '{factory.__name__}:k=.*got k = {k!r}, expected an integer of at le"):
        factory(8, k=k)
