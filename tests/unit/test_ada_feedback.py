"""Ada with feedback: k follows from what is measured."""

import math

import numpy as np
import pytest
from hypothesis import given, strategies as st

from hvd_gossip import graphs
from hvd_gossip.algorithms import algorithm
from hvd_gossip.graphs import ada_feedback, ring_lattice
from hvd_gossip.graphs.schedules import fingerprint


def decided_schedule(measured, **options):
    """A schedule of 96 replicas after one decision for each measured value."""
    schedule = ada_feedback(96, target=1.0, **options)
    for epoch, value in enumerate(measured, 1):
        schedule.decide(epoch, value)
    return schedule


def test_k_grows_above_the_target_and_falls_below():
    schedule = decided_schedule([2.0, 2.0, 1.0, 0.1, 0.1], k0=8)
    assert [schedule.neighbors(epoch) for epoch in range(7)] == [8, 16, 32, 32, 16, 8, 8]
    assert [schedule(round=0, epoch=epoch).degree for epoch in (0, 2, 4)] == [8, 32, 16]
    assert schedule(0, 2).fingerprint() == ring_lattice(96, 32).fingerprint()
    assert [d.reason for d in schedule.decisions[1:4]] == [
        "gini 2 is above 1.5",
        "gini 2 is above 1.5",
        "gini 1 is between 0.667 and 1.5",
    ]


@given(st.lists(st.floats(0, 10), max_size=30), st.integers(2, 20), st.integers(0, 70))
def test_k_stays_within_its_bounds(measured, k_min, width):
    schedule = decided_schedule(measured, k0=k_min, k_min=k_min, k_max=k_min + width)
    for epoch in range(len(measured) + 2):
        assert k_min - k_min % 2 <= schedule.neighbors(epoch) <= k_min + width


@given(st.lists(st.floats(1 / 1.4, 1.4), max_size=20))
def test_k_does_not_change_near_the_target(measured):
    assert {d.k for d in decided_schedule(measured, k0=10).decisions} == {10}


@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_non_finite_values_count_as_too_large(value):
    assert decided_schedule([value], k0=4).neighbors(1) == 8


@given(st.lists(st.floats(0, 3), min_size=2, max_size=12), st.integers(1, 11))
def test_a_resumed_run_continues_exactly(measured, cut):
    uninterrupted = decided_schedule(measured)
    resumed = ada_feedback(96, target=1.0)
    resumed.load_state_dict(decided_schedule(measured[:cut]).state_dict())
    for epoch, value in enumerate(measured[cut:], cut + 1):
        resumed.decide(epoch, value)
    assert [d[:2] for d in resumed.decisions] == [d[:2] for d in uninterrupted.decisions]


def test_an_epoch_is_decided_only_once():
    schedule = decided_schedule([2.0, 2.0])
    with pytest.raises(ValueError, match="k has already been decided up to epoch 2, but got epoch 2"):
        schedule.decide(2, 1.0)


def test_an_epoch_already_decided_stays_as_it_was():
    schedule = decided_schedule([2.0], k0=4)
    before = schedule(0, 1)
    schedule.decide(2, 9.0)
    assert schedule(0, 1) is before and schedule(5, 2).degree == 16


@pytest.mark.parametrize("n", [1, 2, 3, 4, 5, 12])
def test_few_replicas(n):
    schedule = graphs.schedule("ada_feedback:target=0.1", n)
    for epoch in range(1, 6):
        schedule.decide(epoch, 1.0)
    assert schedule(0, 5).degree == n - 1
    np.testing.assert_allclose(schedule(0, 5).matrix().toarray(), 1 / n)


def test_the_weights_of_push_sum_follow_the_decisions():
    schedule = graphs.schedule("ada_feedback:target=0.1,k0=2", 12)
    push_sum_schedule = algorithm("push_sum").prepare(schedule)
    assert len(push_sum_schedule(0, 0).row(0).sources) == 2
    schedule.decide(1, 1.0)
    assert len(push_sum_schedule(0, 1).row(0).sources) == 4


def test_options_change_the_fingerprint():
    fingerprints = {
        fingerprint(graphs.schedule(f"ada_feedback:target=0.1{options}", 12))
        for options in ("", ",k0=4", ",hysteresis=0.1")
    }
    assert len(fingerprints) == 3


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("", "needs the option target"),
        ("target=0", "target = 0, expected a positive number"),
        ("target=x", "target = 'x', expected a positive number"),
        ("target=1,measure=ginny", "did you mean 'gini'"),
        ("target=1,hysteresis=-1", "expected a number of at least 0"),
        ("target=1,k_min=1", "expected an integer of at least 2"),
        ("target=1,k0=1", "k0 must be between 2 and 11, but got 1"),
        ("target=1,k_max=4,k0=6", "k0 must be between 2 and 4, but got 6"),
        ("target=1,weights=lazy", "depends on measurements and does not support the option weights, but got 'lazy'"),
    ],
)
def test_invalid_options_are_refused(options, message):
    with pytest.raises(ValueError, match=message):
        graphs.schedule(f"ada_feedback:{options}" if options else "ada_feedback", 12)
