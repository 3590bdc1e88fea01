"""MATCHA: the matchings of the base graph, the optimal probabilities within the budget, and the optimal step size."""

from __future__ import annotations

import itertools
from typing import Any

import numpy as np
import pytest

from hvd_gossip import graphs
from hvd_gossip.graphs import matcha, torus
from hvd_gossip.graphs.families.matcha import laplacian, optimize_activation, split_into_matchings
from hvd_gossip.graphs.registry import build_static

pytestmark = pytest.mark.slow

BASES = [
    ("ring", 8),
    ("ring", 7),
    ("star", 6),
    ("binary_tree", 15),
    ("torus", 12),
    ("hypercube", 8),
    ("complete", 5),
    ("complete", 6),
    ("watts_strogatz:k=4,seed=1", 14),
]
BUDGETS = [0.1, 0.3, 0.5, 0.9]

for_each_base = pytest.mark.parametrize(("base", "n"), BASES)
for_each_budget = pytest.mark.parametrize("budget", BUDGETS)


def dense(topology: Any) -> np.ndarray:
    return topology.matrix().toarray()


def edge_mask(matrix: np.ndarray) -> np.ndarray:
    return (matrix != 0) & ~np.eye(len(matrix), dtype=bool)


def algebraic_connectivity(laplacians: np.ndarray, p: np.ndarray) -> float:
    """lambda_2 of the expected Laplacian."""
    return float(np.linalg.eigvalsh(np.tensordot(p, laplacians, axes=1))[1])


def second_eigenvalue(laplacians: np.ndarray, p: np.ndarray, step_size: float) -> float:
    """||E[W^T W] - J|| by all subsets of the matchings."""
    n = len(laplacians[0])
    mean = -np.full((n, n), 1 / n)
    for used in itertools.product((False, True), repeat=len(p)):
        W = np.eye(n) - step_size * laplacians[list(used)].sum(axis=0)
        mean += np.prod(np.where(used, p, 1 - p)) * W.T @ W
    return float(np.abs(np.linalg.eigvalsh(mean)).max())


@for_each_base
def test_matchings_contain_every_edge_of_the_base_once(base: str, n: int) -> None:
    topology = build_static(base, n)
    partners = split_into_matchings(topology)
    np.testing.assert_array_equal(np.sort(partners, axis=1), [np.arange(n)] * len(partners))
    for partner in partners:
        np.testing.assert_array_equal(partner[partner], np.arange(n))
    covered = sum(np.diag(np.diag(laplacian(partner))) - laplacian(partner) for partner in partners)
    np.testing.assert_array_equal(covered, edge_mask(dense(topology)))
    assert len(partners) >= edge_mask(dense(topology)).sum(axis=0).max()


@pytest.mark.parametrize(("base", "n", "count"), [("ring", 8, 2), ("ring", 7, 3), ("star", 6, 5), ("hypercube", 8, 3)])
def test_the_number_of_matchings_is_minimal(base: str, n: int, count: int) -> None:
    assert len(split_into_matchings(build_static(base, n))) == count


@pytest.mark.sampled(5)
@for_each_base
@for_each_budget
def test_a_round_uses_some_matchings_with_the_same_weight(base: str, n: int, budget: float) -> None:
    partners, p, step_size, _ = optimize_activation(base, n, budget)
    laplacians = np.array([laplacian(partner) for partner in partners])
    schedule = matcha(n, base=base, budget=budget, seed=3)
    allowed = edge_mask(dense(build_static(base, n)))
    for t in range(15):
        W = dense(schedule(t))
        assert not (edge_mask(W) & ~allowed).any()
        used = np.array([bool(edge_mask(W)[np.arange(n), partner].any()) for partner in partners])
        np.testing.assert_allclose(W, np.eye(n) - step_size * laplacians[used].sum(axis=0), atol=1e-12)
        assert (W >= 0).all()
        assert not used[p == 0].any()
        assert used[p == 1].all()


@pytest.mark.sampled(5)
@for_each_base
@for_each_budget
def test_probabilities_use_the_whole_budget(base: str, n: int, budget: float) -> None:
    _, p, step_size, _ = optimize_activation(base, n, budget)
    assert ((p >= 0) & (p <= 1)).all()
    assert p.sum() == pytest.approx(budget * len(p), abs=1e-8)
    assert step_size > 0


@pytest.mark.sampled(8)
@pytest.mark.parametrize(
    ("base", "n"), [("ring", 5), ("ring", 7), ("binary_tree", 7), ("binary_tree", 15), ("star", 4)]
)
@for_each_budget
def test_no_probabilities_on_a_grid_are_better(base: str, n: int, budget: float) -> None:
    partners, p, _, _ = optimize_activation(base, n, budget)
    laplacians = np.array([laplacian(partner) for partner in partners])
    assert len(p) == 3
    total = budget * len(p)
    ticks = np.linspace(0, 1, 41)
    grid = [(a, b, total - a - b) for a in ticks for b in ticks if 0 <= total - a - b <= 1]
    best = max(algebraic_connectivity(laplacians, np.array(point)) for point in grid)
    optimized = algebraic_connectivity(laplacians, p)
    assert best * (1 - 1e-6) <= optimized <= best * 1.05


@pytest.mark.sampled(5)
@pytest.mark.parametrize(("base", "n"), [*BASES[:2], *BASES[3:5], *BASES[-2:]])
@for_each_budget
def test_no_small_change_of_the_probabilities_is_better(base: str, n: int, budget: float) -> None:
    """lambda_2 is concave in p, so a local optimum is the global one."""
    partners, p, _, _ = optimize_activation(base, n, budget)
    laplacians = np.array([laplacian(partner) for partner in partners])
    optimized = algebraic_connectivity(laplacians, p)
    random = np.random.default_rng(0)
    for _ in range(200):
        change = random.standard_normal(len(p)) * 0.02
        changed = np.clip(p + change - change.mean(), 0, 1)
        if changed.sum() <= budget * len(p):
            assert algebraic_connectivity(laplacians, changed) <= optimized * (1 + 1e-6)


@pytest.mark.parametrize(("base", "n"), [("ring", 8), ("star", 6), ("hypercube", 8), ("complete", 4)])
@for_each_budget
def test_matchings_of_a_symmetric_base_are_equally_likely(base: str, n: int, budget: float) -> None:
    np.testing.assert_allclose(optimize_activation(base, n, budget)[1], budget, atol=1e-8)


@pytest.mark.sampled(5)
@for_each_base
@for_each_budget
def test_no_other_step_size_mixes_faster(base: str, n: int, budget: float) -> None:
    partners, p, step_size, second = optimize_activation(base, n, budget)
    laplacians = np.array([laplacian(partner) for partner in partners])
    assert second == pytest.approx(second_eigenvalue(laplacians, p, step_size), abs=1e-9)
    max_step = 1 / edge_mask(dense(build_static(base, n))).sum(axis=0).max()
    assert step_size <= max_step
    for other_step in np.linspace(0.05, 1, 20) * max_step:
        assert second <= second_eigenvalue(laplacians, p, float(other_step)) + 1e-9


@for_each_base
def test_a_full_budget_uses_the_whole_graph_in_every_round(base: str, n: int) -> None:
    schedule, topology = matcha(n, base=base, budget=1), build_static(base, n)
    adjacency = edge_mask(dense(topology)).astype(float)
    step_size = optimize_activation(base, n, 1.0)[2]
    expected = np.eye(n) - step_size * (np.diag(adjacency.sum(axis=0)) - adjacency)
    for t in range(5):
        np.testing.assert_allclose(dense(schedule(t)), expected, atol=1e-12)
    assert schedule.degree == adjacency.sum(axis=0).max()


def test_matchings_are_used_independently_with_their_probabilities() -> None:
    n, rounds = 15, 2000
    partners, p, _, _ = optimize_activation("binary_tree", n, 0.4)
    ends = [int(np.flatnonzero(partner != np.arange(n))[0]) for partner in partners]
    schedule = matcha(n, base="binary_tree", budget=0.4, seed=6)
    rows = [[schedule(t).row(end).sources for end in ends] for t in range(rounds)]
    used = np.array([[partners[j, end] in row[j] for j, end in enumerate(ends)] for row in rows], dtype=float)
    assert (np.abs(used.mean(axis=0) - p) < 4 * np.sqrt(p * (1 - p) / rounds)).all()
    correlations = np.corrcoef(np.concatenate([used[1:], used[:-1]], axis=1).T) - np.eye(2 * len(p))
    assert np.abs(correlations).max() < 4 / np.sqrt(rounds)


def test_the_seed_changes_the_rounds_but_not_the_probabilities() -> None:
    first, second = (matcha(8, seed=seed) for seed in (1, 2))
    assert first.second_moment == second.second_moment
    assert any((dense(first(t)) != dense(second(t))).any() for t in range(20))


def test_a_base_graph_with_options() -> None:
    schedule = graphs.schedule("matcha:base=torus:shape=2x4,budget=0.7", 8)
    allowed = edge_mask(dense(torus(8, shape="2x4")))
    assert schedule.name == "matcha:base=torus:shape=2x4,budget=0.7,seed=0"
    union = np.any([edge_mask(dense(schedule(t))) for t in range(30)], axis=0)
    np.testing.assert_array_equal(union, allowed)


@pytest.mark.parametrize("n", [1, 2])
def test_few_replicas(n: int) -> None:
    schedule = matcha(n, budget=1)
    np.testing.assert_allclose(dense(schedule(0)), np.full((n, n), 1 / n), atol=1e-8)
    assert schedule.degree == n - 1
    assert schedule.second_moment == pytest.approx(0, abs=1e-8)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"budget": 0}, "got budget = 0, expected a fraction above 0 and at most 1"),
        ({"budget": -0.5}, r"got budget = -0\.5, expected a fraction"),
        ({"budget": 1.01}, r"got budget = 1\.01, expected a fraction"),
        ({"budget": float("nan")}, "got budget = nan, expected a fraction"),
        ({"budget": "much"}, "got budget = 'much', expected a fraction"),
        ({"budget": True}, "got budget = True, expected a fraction"),
        ({"base": "rign"}, "unknown graph 'rign': .*did you mean 'ring'"),
        ({"base": "random_ring"}, "graph 'random_ring' changes from round to round, but a static graph is required"),
        ({"base": "ring_lattice:k=3"}, "must be even, but got 3"),
        ({"n": 2001}, "at most 2000 replicas, because it uses dense matrices, but got 2001"),
    ],
)
def test_invalid_options_are_refused(options: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        matcha(**{"n": 8, **options})


@pytest.mark.parametrize("base", ["exponential", "ring:directed=true"])
def test_a_directed_base_is_refused(base: str) -> None:
    with pytest.raises(ValueError, match=f"'{base}' is directed: replica 0 receives from") as caught:
        matcha(8, base=base)
    assert "matcha" in str(caught.value)
    assert "weights 'matcha'" not in str(caught.value)
    assert "Use uniform" not in str(caught.value)
