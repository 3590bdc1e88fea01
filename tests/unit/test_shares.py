"""The shares of a global batch, on ranks whose times are a formula."""

from itertools import product

import numpy as np
import pytest

from hvd_gossip.balance.pace import REPORTED_EVERY
from hvd_gossip.balance.shares import Balancer, BatchTimes, divide, divide_rest


def shares_of(factors, spread=0.02, fixed=0.1, steps=300, seed=0):
    """Return the shares of each step, given a function that returns how slow each rank is in a step."""
    size = len(factors(0))
    random = np.random.default_rng(seed)
    balancer = Balancer(32 * size, np.full(size, 2), np.full(size, 48))
    ranks = [BatchTimes() for _ in range(size)]
    reports = None
    history = []
    for step in range(steps):
        history.append(balancer.shares)
        seconds = np.array(factors(step)) * (fixed + (1 - fixed) * balancer.shares / 32)
        for rank, value in zip(ranks, seconds * random.lognormal(0, spread, size), strict=True):
            rank.add(value)
        if (step + 1) % REPORTED_EVERY == 0:
            if reports is not None and balancer.update(reports):
                for rank in ranks:
                    rank.seconds.clear()
            reports = np.array([rank.report() for rank in ranks])
    assert {shares.sum() for shares in history} == {32 * size}
    return np.array(history)


def changes(history):
    return np.diff(history, axis=0).any(axis=1).sum()


@pytest.mark.sampled(3)
@pytest.mark.parametrize("spread", [0.02, 0.2])
@pytest.mark.parametrize("size", [2, 16, 128])
def test_equal_hosts_keep_equal_shares(size, spread):
    assert (shares_of(lambda step: [1] * size, spread, steps=600) == 32).all()


def test_pauses_are_ignored():
    assert (shares_of(lambda step: [100 if step % 10 < 2 else 1, 1, 1, 1]) == 32).all()


@pytest.mark.parametrize(("size", "best"), [(4, 11), (16, 9), (128, 8)])
def test_shares_follow_a_host_that_slows_down_and_recovers(size, best):
    history = shares_of(lambda step: [3 if 100 <= step < 200 else 1] + [1] * (size - 1))
    assert abs(history[130:200, 0] - best).max() <= 1
    assert (history[230:] == 32).all()
    assert changes(history) <= 5


@pytest.mark.sampled(2)
@pytest.mark.parametrize("size", [2, 16, 128])
def test_a_move_that_was_too_short_is_continued(size):
    history = shares_of(lambda step: [2, 1] * (size // 2), spread=0.01)
    assert (history[30:] == [20, 44] * (size // 2)).all()
    assert changes(history) == 2


def test_a_small_difference_is_found_in_noise():
    history = shares_of(lambda step: [1.3, 1, 1, 1], spread=0.2)
    assert 23 <= history[-1, 0] <= 27
    assert changes(history) <= 2


def test_shares_follow_a_gradual_change():
    history = shares_of(lambda step: [1 + min(step, 100) / 50, 1, 1, 1])
    assert history[130, 0] == 11
    assert (np.diff(history[:, 0]) <= 0).all()


@pytest.mark.parametrize(("factor", "spread"), [(3, 0.02), (3, 0.2), (1.15, 0.02)])
def test_a_rank_that_gains_nothing_gets_its_samples_back(factor, spread):
    history = shares_of(lambda step: [factor, 1, 1, 1], spread, fixed=np.array([1, 0.1, 0.1, 0.1]))
    assert (history[100:] == 32).all()
    assert changes(history) == 2


@pytest.mark.parametrize("seed", range(5))
def test_noise_does_not_stop_a_rank_that_gains_only_half(seed):
    assert shares_of(lambda step: [2, 1, 1, 1], spread=0.2, fixed=0.5, seed=seed)[150:, 0].max() <= 14


@pytest.mark.parametrize("seed", range(10))
def test_shares_keep_their_sum_and_bounds_whatever_the_speeds(seed):
    random = np.random.default_rng(seed)
    factors = random.choice([1e-3, 1, 1, 1, 2, 50], (10, 3))
    history = shares_of(lambda step: factors[step // 50], fixed=random.choice([0, 0.5, 1, 1], 3), steps=500)
    assert 2 <= history.min() <= history.max() <= 48


def test_no_division_finishes_sooner():
    random = np.random.default_rng(0)
    for _ in range(100):
        costs = random.choice([1, 1, 0.3, 2.5, 1e-6, 1e3], 3)
        lowest = random.integers(1, 3, 3)
        highest = lowest + random.integers(0, 6, 3)
        total = random.integers(lowest.sum(), highest.sum() + 1)
        allowed = [shares for shares in product(*map(range, lowest, highest + 1)) if sum(shares) == total]
        shares = divide(total, costs, lowest, highest)
        assert tuple(shares) in allowed
        assert (costs * shares).max() == min((costs * other).max() for other in allowed)


@pytest.mark.parametrize(("shares", "highest"), [([2, 2, 2], [3, 3, 3]), ([2, 9, 5], [2, 9, 9]), ([2, 2], [2, 2])])
def test_a_short_batch_keeps_the_bounds(shares, highest):
    for total in range(1, sum(shares)):
        counts = divide_rest(total, np.array(shares), 2, np.array(highest))
        assert counts.sum() == total
        assert (counts <= highest).all()
        assert 1 not in counts or total == 1 or max(highest) == 2
