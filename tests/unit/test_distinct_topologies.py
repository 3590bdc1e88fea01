"""Schedules over a whole period: distinct graphs and their counts, fingerprints, and validation."""

from __future__ import annotations

import warnings
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings, strategies as st

from hvd_gossip import graphs
from hvd_gossip.graphs import (
    FunctionSchedule,
    MatrixTopology,
    StaticSchedule,
    Topology,
    alternating,
    complete,
    exponential,
    ring,
)
from hvd_gossip.graphs.analysis.consensus import consensus_rate, rounds_to_consensus, simulate_consensus
from hvd_gossip.graphs.analysis.cost import gossip_cost, schedule_cost
from hvd_gossip.graphs.analysis.machine import Machine
from hvd_gossip.graphs.analysis.spectral import contraction, period_factor, spectral_gap
from hvd_gossip.graphs.analysis.summary import describe
from hvd_gossip.graphs.schedules import as_schedule, distinct_topologies, fingerprint

SWAP = [[0.0, 1.0], [1.0, 0.0]]


@settings(deadline=None)
@given(period=st.integers(1, 300))
def test_every_round_of_a_long_period_counts(period: int) -> None:
    schedule = graphs.schedule(f"periodic:period={period}", 12)
    topologies = distinct_topologies(schedule)
    assert sum(count for _, count in topologies) == period
    expected = ((period - 1) * exponential(12).degree + 2 * complete(12).degree) / period
    assert describe(schedule).messages_per_step == pytest.approx(expected)
    assert schedule_cost(schedule, 1e6, Machine()).messages == pytest.approx(expected)


def test_the_seconds_of_a_period_are_the_mean_over_its_rounds() -> None:
    schedule = graphs.schedule("periodic:period=100", 12)
    seconds = [gossip_cost(schedule(t), 1e6, Machine()).seconds for t in range(100)]
    assert schedule_cost(schedule, 1e6, Machine()).seconds == pytest.approx(np.mean(seconds))


@pytest.mark.parametrize("spec", ["periodic:period=1000", "periodic:period=20", "base_k:k=2", "one_peer_exponential"])
@pytest.mark.parametrize("epsilon", [0.3, 1e-3, 1e-9])
def test_rounds_to_consensus_of_an_exact_period_equal_the_simulation(spec: str, epsilon: float) -> None:
    """If the exact average comes late in the period, earlier rounds may be enough."""
    schedule = graphs.schedule(spec, 16)
    assert rounds_to_consensus(consensus_rate(schedule), epsilon) == len(simulate_consensus(schedule, epsilon)) - 1


def test_a_schedule_without_a_period_is_described_over_32_rounds() -> None:
    schedule = graphs.schedule("ada:k0=10,gamma=1,by=round", 32)
    degrees = [schedule(t).degree for t in range(32)]
    description = describe(schedule)
    messages = [graphs.gossip_cost(schedule(t), 1, graphs.Machine()).messages for t in range(32)]
    assert (description.in_degree, description.messages_per_step) == (max(degrees), pytest.approx(np.mean(messages)))
    product = np.eye(32)
    for t in range(32):
        product = schedule(t).matrix() @ product
    assert 1 - description.gap == pytest.approx(np.linalg.norm(product - 1 / 32, 2) ** (1 / 32))


def test_the_mean_degree_of_a_users_schedule_is_that_of_its_rounds() -> None:
    schedule = FunctionSchedule("custom", 8, lambda t, epoch: complete(8) if t % 4 == 0 else ring(8))
    assert describe(schedule).messages_per_step == pytest.approx((2 * 7 + 3 * 2) / 4)
    assert describe(schedule).rounds == 1


@settings(deadline=None, max_examples=30)
@given(n=st.integers(2, 40), degree=st.sampled_from([1, 7, 12, 39]), width=st.integers(1, 3))
def test_mixing_is_a_product_with_the_matrix(n: int, degree: int, width: int) -> None:
    topologies: list[Topology] = [ring(n), complete(n), exponential(n), ring(n, directed=True)]
    x = np.random.default_rng(degree).standard_normal((n, width))
    for topology in topologies:
        np.testing.assert_allclose(topology.mixing_function()(x), topology.matrix() @ x, atol=1e-13)


@pytest.mark.parametrize("shape", [(100,), (9, 16)])
def test_mixing_by_fourier_transforms_is_a_product_with_the_matrix(shape: tuple[int, ...]) -> None:
    n = int(np.prod(shape))
    for topology in (complete(n), graphs.schedule(f"d_equistatic:m={70 if n == 100 else 90},seed=1", n)(0)):
        x = np.random.default_rng(0).standard_normal((n, 3))
        np.testing.assert_allclose(topology.mixing_function()(x), topology.matrix() @ x, atol=1e-12)


def test_fingerprints_depend_on_edges_and_weights() -> None:
    first = MatrixTopology("custom", [[0.5, 0.5], [0.5, 0.5]])
    reweighted = MatrixTopology("custom", [[0.6, 0.4], [0.4, 0.6]])
    copy = MatrixTopology("custom", [[0.5, 0.5], [0.5, 0.5]])
    prints = [fingerprint(StaticSchedule(topology)) for topology in (first, reweighted, copy)]
    assert prints[0] == prints[2] != prints[1]
    assert fingerprint(graphs.schedule("random_ring", 8)) == fingerprint(graphs.schedule("random_ring", 8))
    specs = ["random_ring", "random_ring:seed=1", "ring", "ring:weights=lazy", "base_k", "base_k:k=2", "star"]
    assert len({fingerprint(graphs.schedule(spec, 8)) for spec in specs}) == len(specs)
    early = FunctionSchedule("custom", 8, lambda t, epoch: ring(8) if t < 3 else exponential(8))
    late = FunctionSchedule("custom", 8, lambda t, epoch: ring(8) if t < 4 else exponential(8))
    assert fingerprint(early) != fingerprint(late)


def test_rounds_that_do_not_connect_all_replicas_are_refused() -> None:
    two_groups = MatrixTopology("two groups", np.kron(np.eye(2), np.full((2, 2), 0.5)))
    no_edges = MatrixTopology("no edges", np.eye(4))
    schedule = FunctionSchedule("custom", 4, lambda t, epoch: (two_groups, no_edges)[t], period=2)
    with pytest.raises(ValueError, match="graph 'custom' is not connected: replicas 0 and 2 never exchange"):
        graphs.schedule(schedule, 4)


def test_rounds_that_cancel_each_other_are_refused() -> None:
    """The graphs connect all replicas, but the second round reverses the first."""
    schedule = FunctionSchedule("custom", 2, lambda t, epoch: MatrixTopology(f"swap {t}", SWAP), period=2)
    with pytest.raises(ValueError, match="graph 'custom' is not connected"):
        graphs.schedule(schedule, 2)


def test_rounds_that_connect_all_replicas_only_together_are_accepted(monkeypatch: pytest.MonkeyPatch) -> None:
    pairs = [np.kron(np.eye(2), np.full((2, 2), 0.5)), np.full((4, 4), 0.0)]
    pairs[1][[0, 0, 2, 2], [0, 2, 0, 2]] = pairs[1][[1, 1, 3, 3], [1, 3, 1, 3]] = 0.5
    schedule = FunctionSchedule("custom", 4, lambda t, epoch: MatrixTopology(f"custom {t}", pairs[t]), period=2)
    assert graphs.schedule(schedule, 4) is schedule
    monkeypatch.setattr("hvd_gossip.graphs.stationary.MAX_PRODUCT_REPLICAS", 3)
    schedule.validated = False
    assert graphs.schedule(schedule, 4) is schedule


def test_a_schedule_that_does_not_keep_the_mean_gives_one_warning_with_its_limit() -> None:
    uneven = MatrixTopology("uneven", [[0.5, 0.5], [0.25, 0.75]])
    schedule = FunctionSchedule("custom", 2, lambda t, epoch: (uneven, ring(2))[t], period=2)
    with pytest.warns(
        UserWarning, match=r"graph 'custom': W is not doubly stochastic in 'uneven'.*equal weights: 0.5"
    ) as caught:
        graphs.schedule(schedule, 2)
    assert len(caught) == 1
    # pi P = pi of P = R U by hand: both rows of P are the mean row of U.
    assert "replica 1 has weight 0.625 and replica 0 has 0.375" in str(caught[0].message)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        graphs.schedule(schedule, 2)


def test_a_rule_that_does_not_keep_the_mean_gives_one_warning_for_the_schedule() -> None:
    with pytest.warns(UserWarning, match="graph 'alternating:.*weights=uniform': W is not doubly") as caught:
        graphs.schedule("alternating:groups=4,outer=star,weights=uniform", 12)
    assert len(caught) == 1
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        graphs.schedule("random_matching:weights=lazy", 9)


def test_a_topology_can_be_given_as_a_schedule() -> None:
    assert describe(ring(8)).gap == describe(StaticSchedule(ring(8))).gap
    assert simulate_consensus(ring(8)).tolist() == simulate_consensus(StaticSchedule(ring(8))).tolist()
    assert period_factor(ring(8)) == 1 - spectral_gap(ring(8))
    assert schedule_cost(ring(8), 1e6, Machine()) == gossip_cost(ring(8), 1e6, Machine())


@pytest.mark.parametrize("function", [spectral_gap, contraction, lambda graph: gossip_cost(graph, 1e6, Machine())])
def test_a_schedule_is_refused_as_a_topology(function: Any) -> None:
    with pytest.raises(ValueError, match=r"expected a Topology, .* For a schedule, pass one round: schedule\(round\)"):
        function(alternating(12))


def test_the_error_for_a_function_has_no_memory_address() -> None:
    with pytest.raises(ValueError, match="got graph = a function ring: expected a Topology or a Schedule"):
        as_schedule(ring)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"second_moment": 3}, "got second_moment = 3, expected 0 to 1"),
        ({"second_moment": float("nan")}, "got second_moment = nan"),
        ({"random": "yes"}, "got random = 'yes', expected true or false"),
    ],
)
def test_invalid_attributes_of_a_schedule_are_refused(options: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        FunctionSchedule("custom", 4, lambda t, epoch: ring(4), **options)


@pytest.mark.parametrize("clock", [{"round": -1}, {"round": 1.5}, {"round": 0, "epoch": -1}])
def test_invalid_rounds_and_epochs_are_refused(clock: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match="expected an integer of at least 0"):
        graphs.schedule("random_ring", 4)(**clock)
