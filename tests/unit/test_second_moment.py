"""The second moment of random schedules: closed forms, exact enumeration, and Monte Carlo with its error."""

from __future__ import annotations

import itertools
from collections.abc import Iterable
from typing import Any

import numpy as np
import pytest

from hvd_gossip import graphs
from hvd_gossip.graphs import (
    Cayley,
    FunctionSchedule,
    MatrixTopology,
    Permuted,
    Topology,
    complete,
    exponential,
    matcha,
    od_equidyn,
    ou_equidyn,
    random_matching,
    random_ring,
    ring,
    star,
)
from hvd_gossip.graphs.analysis import eigensolvers
from hvd_gossip.graphs.analysis.spectral import Estimate, second_modulus, second_moment
from hvd_gossip.graphs.families.changing_peers import ShuffledSchedule
from hvd_gossip.graphs.families.equitopo import matching_of_shift

pytestmark = pytest.mark.slow

# n -> 1 - lambda_2(E[W^T W]) of the random ring, and 1 - lambda_2(W)^2 of the fixed one.
RANDOM_RING = {16: "0.7111", 32: "0.6882", 64: "0.6772", 128: "0.6719"}
FIXED_RING = {16: "0.0989", 32: "0.0255", 64: "0.0064", 128: "0.0016"}


def second_eigenvalue(matrices: Iterable[np.ndarray]) -> float:
    """The second eigenvalue of the mean of W^T W."""
    squares = [W.T @ W for W in matrices]
    n = len(squares[0])
    center = np.eye(n) - 1 / n
    return float(np.linalg.eigvalsh(center @ (sum(squares) / len(squares)) @ center).max())


def all_permutations(base: Topology) -> list[np.ndarray]:
    orders = itertools.permutations(range(base.n))
    return [Permuted("custom", base, np.array(order)).matrix().toarray() for order in orders]


def estimate(schedule: Any, samples: int = 400) -> Estimate:
    """The second moment by Monte Carlo, even if there is a closed form."""
    return second_moment(FunctionSchedule(schedule.name, schedule.n, schedule, random=True), samples)


def pairs(n: int) -> Topology:
    """The graph whose replicas random_matching permutes."""
    W = np.eye(n)
    for i in range(0, n - 1, 2):
        W[i : i + 2, i : i + 2] = 0.5
    return MatrixTopology("pairs", W)


@pytest.mark.parametrize("n", RANDOM_RING)
def test_known_gaps_of_the_random_and_the_fixed_ring(n: int) -> None:
    assert f"{1 - second_moment(random_ring(n)).value:.4f}" == RANDOM_RING[n]
    assert f"{1 - second_modulus(ring(n)) ** 2:.4f}" == FIXED_RING[n]


@pytest.mark.parametrize("n", range(3, 60))
def test_closed_form_of_the_random_ring(n: int) -> None:
    assert second_moment(random_ring(n)) == (pytest.approx((n - 3) / (3 * (n - 1)), abs=1e-12), 0)


@pytest.mark.parametrize("n", range(2, 60, 2))
def test_closed_form_of_random_pairs(n: int) -> None:
    assert second_moment(random_matching(n)) == (pytest.approx((n - 2) / (2 * (n - 1)), abs=1e-12), 0)


@pytest.mark.parametrize("n", range(1, 6))
def test_closed_forms_equal_the_mean_over_all_rings_and_pairs(n: int) -> None:
    assert second_moment(random_ring(n)).value == pytest.approx(second_eigenvalue(all_permutations(ring(n))), abs=1e-12)
    result = second_moment(random_matching(n)).value
    assert result == pytest.approx(second_eigenvalue(all_permutations(pairs(n))), abs=1e-12)


@pytest.mark.parametrize("base", [ring(5, directed=True), exponential(5), star(5), star(4), complete(4)])
def test_closed_form_of_permuted_graphs_equals_the_mean_over_all_permutations(base: Topology) -> None:
    result = second_moment(ShuffledSchedule("custom", base, seed=0)).value
    assert result == pytest.approx(second_eigenvalue(all_permutations(base)), abs=1e-12)


@pytest.mark.parametrize("n", range(2, 20))
@pytest.mark.parametrize("eta", [0.2, 0.53, 1.0])
def test_closed_form_of_od_equidyn_equals_the_mean_over_all_shifts(n: int, eta: float) -> None:
    weight = eta * (n - 1) / n
    matrices = [Cayley("custom", (n,), {(a,): weight}).matrix().toarray() for a in range(1, n)]
    assert second_moment(od_equidyn(n, eta=eta)).value == pytest.approx(second_eigenvalue(matrices), abs=1e-12)


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("base", "n"), [("ring", 7), ("binary_tree", 9), ("star", 5), ("complete", 5)])
def test_closed_form_of_matcha_equals_the_mean_over_all_subsets_of_matchings(base: str, n: int) -> None:
    from hvd_gossip.graphs.families.matcha import laplacian, optimize_activation

    partners, p, step_size, _ = optimize_activation(base, n, 0.5)
    laplacians = np.array([laplacian(partner) for partner in partners])
    square = np.zeros((n, n))
    for used in itertools.product((False, True), repeat=len(p)):
        W = np.eye(n) - step_size * laplacians[list(used)].sum(axis=0)
        square += np.prod(np.where(used, p, 1 - p)) * W @ W
    expected = np.sort(np.linalg.eigvalsh(square))[-2]
    assert second_moment(matcha(n, base=base, budget=0.5)).value == pytest.approx(expected, abs=1e-9)


CLOSED_FORM_SCHEDULES = [
    random_ring(8, seed=1),
    random_ring(25, seed=2),
    random_matching(8, seed=1),
    random_matching(15, seed=1),
    od_equidyn(8, seed=1),
    od_equidyn(15, eta=0.9, seed=2),
    matcha(8, seed=1),
    matcha(15, base="binary_tree", budget=0.3, seed=1),
    matcha(12, base="torus", budget=0.6, seed=4),
]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("schedule", CLOSED_FORM_SCHEDULES, ids=lambda schedule: f"{schedule.name} {schedule.n}")
def test_monte_carlo_agrees_with_the_closed_form(schedule: FunctionSchedule) -> None:
    result, closed_form = estimate(schedule), second_moment(schedule)
    assert closed_form.error == 0
    assert abs(result.value - closed_form.value) <= 4 * result.error + 1e-9
    assert result.error < 0.05


@pytest.mark.parametrize("n", [5, 8, 12])
def test_closed_form_and_monte_carlo_of_ou_equidyn_agree_with_the_mean_over_all_rounds(n: int) -> None:
    weight = 0.53 * (n - 1) / n
    choices = itertools.product(range(1, n), range(n))
    exact = second_eigenvalue(matching_of_shift("custom", n, a, s, weight).matrix().toarray() for a, s in choices)
    assert second_moment(ou_equidyn(n, seed=1)).value == pytest.approx(exact, abs=1e-12)
    result = estimate(ou_equidyn(n, seed=1))
    assert 0 < result.error < 0.05
    assert abs(result.value - exact) <= 4 * result.error


def test_the_error_falls_with_the_square_root_of_the_sample() -> None:
    small, large = (estimate(random_matching(12, seed=3), samples) for samples in (200, 1800))
    assert small.error / large.error == pytest.approx(3, rel=0.2)


def test_an_estimate_is_reproducible() -> None:
    assert estimate(random_matching(9)) == estimate(random_matching(9))


@pytest.mark.parametrize("schedule", [random_ring(40, seed=2), matcha(40, budget=0.4, seed=2)], ids=["ring", "matcha"])
def test_a_sparse_eigensolver_gives_the_same_estimate(schedule: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    dense = estimate(schedule, samples=60)
    monkeypatch.setattr(eigensolvers, "MAX_DENSE_REPLICAS", 1)
    assert estimate(schedule, samples=60) == pytest.approx(dense, abs=1e-6)


def test_a_rule_for_weights_removes_the_closed_form() -> None:
    schedule = graphs.schedule("random_ring:weights=lazy", 8)
    result = second_moment(schedule)
    lazy = MatrixTopology("lazy", (np.eye(8) + ring(8).matrix().toarray()) / 2)
    exact = (np.square(lazy.matrix().toarray()).sum() - 1) / 7
    assert result.error > 0
    assert abs(result.value - exact) <= 4 * result.error


def test_the_second_moment_of_one_replica_is_0() -> None:
    for factory in (random_ring, random_matching, od_equidyn, ou_equidyn, matcha):
        assert second_moment(factory(1)) == (0, 0)


def test_the_second_moment_of_two_averaging_replicas_is_0() -> None:
    assert second_moment(random_ring(2)).value == pytest.approx(0, abs=1e-15)
    assert estimate(random_matching(2)).value == pytest.approx(0, abs=1e-12)


@pytest.mark.parametrize("samples", [0, 1, 2, 3])
def test_too_few_samples_are_refused_or_enough(samples: int) -> None:
    """Each half needs a round, and a standard error needs two values."""
    try:
        result = estimate(random_matching(6), samples)
    except ValueError as error:
        assert "samples" in str(error)
    else:
        assert np.isfinite(result).all()
