"""Rates of consensus and the rounds that follow from them by formula."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings, strategies as st

from hvd_gossip.graphs import (
    MatrixTopology,
    StaticSchedule,
    ada,
    alternating,
    base_k,
    complete,
    exponential,
    one_peer_exponential,
    ou_equidyn,
    random_ring,
    ring,
    ring_lattice,
    star,
)
from hvd_gossip.graphs.analysis.consensus import Rate, consensus_rate, rounds_to_consensus, simulate_consensus
from hvd_gossip.graphs.analysis.spectral import period_factor, second_modulus, second_moment

EPSILONS = st.floats(1e-12, 0.9)


@settings(deadline=None)
@given(factor=st.floats(1e-9, 1 - 1e-9), epsilon=EPSILONS)
def test_the_formula_gives_the_first_round_below_epsilon(factor: float, epsilon: float) -> None:
    rounds = rounds_to_consensus(Rate(factor, "graph"), epsilon)
    assert isinstance(rounds, int)
    slack = 1e-9 * rounds
    assert rounds * math.log(factor) <= math.log(epsilon) + slack
    assert (rounds - 1) * math.log(factor) >= math.log(epsilon) - slack


@pytest.mark.parametrize("factor", [0.5, 0.1, 0.2, 0.05])
@pytest.mark.parametrize("rounds", range(1, 13))
def test_a_rounding_error_does_not_add_a_round(factor: float, rounds: int) -> None:
    assert rounds_to_consensus(Rate(factor, "graph"), factor**rounds) == rounds


@pytest.mark.parametrize(("epsilon", "rounds"), [(0.6, 1), (0.5, 1), (0.4, 2), (0.01, 3), (1e-9, 4)])
def test_rounds_of_an_exact_average_come_from_the_simulated_decay(epsilon: float, rounds: int) -> None:
    assert rounds_to_consensus(Rate(0, "period", decay=(0.5, 0.1, 0.01, 0.0)), epsilon) == rounds
    assert rounds_to_consensus(Rate(0, "graph"), epsilon) == 0


@pytest.mark.parametrize("factor", [1.0, 1.0 + 1e-12])
def test_a_factor_of_1_takes_infinitely_many_rounds(factor: float) -> None:
    assert rounds_to_consensus(Rate(factor, "graph")) == math.inf


NO_CONSENSUS = [np.eye(6), np.kron(np.eye(2), np.full((3, 3), 1 / 3)), np.roll(np.eye(6), 1, axis=1)]


@pytest.mark.parametrize("matrix", NO_CONSENSUS, ids=["no edges", "two groups", "cycle"])
def test_graphs_without_consensus_take_infinitely_many_rounds(matrix: np.ndarray) -> None:
    schedule = StaticSchedule(MatrixTopology("custom", matrix))
    assert rounds_to_consensus(consensus_rate(schedule)) == math.inf
    errors = simulate_consensus(schedule, max_rounds=40)
    assert len(errors) == 41
    assert errors[-1] > 0.1


@pytest.mark.parametrize("epsilon", [0, 1, -0.1, 2, float("nan"), True, float("inf")])
def test_an_epsilon_outside_of_0_to_1_is_refused(epsilon: Any) -> None:
    message = f"got epsilon = {epsilon!r}, expected a fraction between 0 and 1"
    with pytest.raises(ValueError, match=message):
        rounds_to_consensus(Rate(0.5, "graph"), epsilon)
    with pytest.raises(ValueError, match=message):
        simulate_consensus(StaticSchedule(ring(4)), epsilon)


@pytest.mark.parametrize(
    "schedule", [StaticSchedule(ring(1)), random_ring(1), base_k(1), ada(1)], ids=lambda schedule: schedule.name
)
def test_one_replica_is_in_consensus(schedule: Any) -> None:
    assert simulate_consensus(schedule).tolist() == [0]
    assert consensus_rate(schedule).factor == 0
    assert rounds_to_consensus(consensus_rate(schedule)) <= 1


@pytest.mark.parametrize(
    ("schedule", "kind"),
    [
        (StaticSchedule(star(9)), "graph"),
        (alternating(12), "period"),
        (random_ring(9), "second moment"),
        (ou_equidyn(9), "second moment"),
        (ada(20, k0=6, gamma=1), "graph of this epoch"),
        (ada(20, k0=6, gamma=1, by="round"), "first 32 rounds"),
    ],
    ids=["static", "period", "random", "estimated", "ada", "ada by rounds"],
)
def test_a_rate_states_what_it_was_computed_from(schedule: Any, kind: str) -> None:
    rate = consensus_rate(schedule)
    assert rate.kind == kind
    assert rate.gap == 1 - rate.factor
    assert (rate.second_moment is None) == (kind != "second moment")


def test_rates_are_those_of_their_spectra() -> None:
    schedule = alternating(48, groups=12, outer="ring")
    assert consensus_rate(schedule).factor ** 2 == pytest.approx(period_factor(schedule))
    assert consensus_rate(random_ring(16)).factor ** 2 == pytest.approx(13 / 45)
    assert consensus_rate(ou_equidyn(9)).second_moment == second_moment(ou_equidyn(9))
    assert consensus_rate(StaticSchedule(exponential(12))).factor == second_modulus(exponential(12))


def test_the_rate_of_one_round_alone_or_of_one_epoch() -> None:
    schedule = ada(20, k0=6, gamma=1)
    for epoch, k in ((0, 6), (2, 4), (9, 2)):
        assert consensus_rate(schedule, epoch=epoch).factor == second_modulus(ring_lattice(20, k))
    rate = consensus_rate(one_peer_exponential(12), round=1)
    assert rate.kind == "graph of one round"
    assert rate.factor == second_modulus(one_peer_exponential(12)(1))
    assert consensus_rate(random_ring(12), round=5).factor == pytest.approx(second_modulus(ring(12)))
    assert consensus_rate(schedule, round=3, epoch=2).factor == second_modulus(ring_lattice(20, 4))


def test_optional_attributes_of_a_schedule_may_be_missing() -> None:
    class UserSchedule:
        name, n, period = "custom", 8, None

        def __call__(self, round: int, epoch: int = 0) -> Any:
            return ring(8) if epoch == 0 else complete(8)

    assert consensus_rate(UserSchedule()).kind == "first 32 rounds"
    assert consensus_rate(UserSchedule()).factor == pytest.approx(second_modulus(ring(8)))
    assert consensus_rate(UserSchedule(), epoch=1).factor == 0
    assert rounds_to_consensus(consensus_rate(UserSchedule(), epoch=1)) == 1
