"""Sparse eigensolvers against dense ones, on graphs that are small enough for both."""

from __future__ import annotations

import warnings
from typing import Any

import numpy as np
import pytest
import scipy.sparse as sp
from scipy.sparse import linalg

from hvd_gossip import graphs
from hvd_gossip.graphs import (
    FunctionSchedule,
    MatrixTopology,
    Topology,
    alternating,
    base_k,
    exponential,
    one_peer_exponential,
    ring,
    star,
)
from hvd_gossip.graphs.analysis import eigensolvers, spectral
from hvd_gossip.graphs.registry import build_static

STATIC_GRAPHS = [
    ("binary_tree", 63),
    ("binary_tree", 200),
    ("random_regular:d=3,seed=1", 200),
    ("random_regular:d=6", 151),
    ("erdos_renyi:seed=2", 180),
    ("watts_strogatz:k=4,seed=1", 150),
    ("margulis", 225),
    ("star", 150),
    ("star:weights=lazy", 100),
    ("hierarchical", 196),
    ("hierarchical:groups=49", 196),
    ("hierarchical:groups=49,outer=ring:directed=true", 196),
    ("hierarchical:groups=20,outer=exponential", 100),
    ("ring", 300),
    ("ring_lattice:k=10", 201),
    ("torus", 150),
    ("hypercube", 128),
    ("complete", 80),
    ("ring:directed=true", 101),
    ("exponential", 150),
    ("exponential:base=3", 90),
    ("d_equistatic:seed=1", 150),
    ("u_equistatic:seed=1", 150),
    ("star:weights=uniform", 100),
    ("binary_tree:weights=uniform", 127),
    ("binary_tree:weights=max_degree", 100),
]


@pytest.fixture
def sparse(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make all functions use sparse eigensolvers."""
    monkeypatch.setattr(eigensolvers, "MAX_DENSE_REPLICAS", 1)


def reference(matrix: np.ndarray) -> float:
    """The second largest modulus of an eigenvalue."""
    return float(np.abs(np.linalg.eigvals(matrix - 1 / len(matrix))).max())


def without_structure(spec: str, n: int) -> Topology:
    """W as a plain matrix, so that closed forms are not used."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        return MatrixTopology(spec, build_static(spec, n).matrix())


def random_directed(n: int, seed: int) -> np.ndarray:
    """A sparse random W that is not symmetric, with self-weights and a path between any two replicas."""
    generator = np.random.default_rng(seed)
    weights = generator.random((n, n)) * (generator.random((n, n)) < 4 / n)
    weights += 0.1 * np.eye(n) + 0.1 * np.roll(np.eye(n), 1, axis=1)
    return weights / weights.sum(axis=1, keepdims=True)


@pytest.mark.sampled(3)
@pytest.mark.parametrize(("spec", "n"), STATIC_GRAPHS)
@pytest.mark.usefixtures("sparse")
def test_sparse_eigenvalues_are_the_dense_ones(spec: str, n: int) -> None:
    topology = without_structure(spec, n)
    assert spectral.second_modulus(topology) == pytest.approx(reference(topology.matrix().toarray()), abs=1e-8)


@pytest.mark.parametrize("n", [60, 200])
@pytest.mark.parametrize("seed", range(5))
@pytest.mark.usefixtures("sparse")
def test_sparse_eigenvalues_of_directed_graphs(n: int, seed: int) -> None:
    W = random_directed(n, seed)
    assert spectral.second_modulus(MatrixTopology("custom", W)) == pytest.approx(reference(W), abs=1e-8)


@pytest.mark.usefixtures("sparse")
def test_a_second_eigenvalue_near_minus_one_is_found() -> None:
    """W is almost bipartite, in a symmetric and a directed form."""
    n = 100
    right = np.roll(np.eye(n), 1, axis=1)
    for share in (0.5, 0.4):
        W = 0.0001 * np.eye(n) + 0.9999 * (share * right + (1 - share) * right.T)
        assert spectral.second_modulus(MatrixTopology("custom", W)) == pytest.approx(0.9998, abs=1e-8)


@pytest.mark.parametrize("parts", [2, 3, 7])
@pytest.mark.parametrize("kind", ["ring", "complete", "exponential", "binary_tree"])
@pytest.mark.usefixtures("sparse")
def test_separate_groups_have_no_gap(parts: int, kind: str) -> None:
    """The eigenvalue 1 is multiple, which a Krylov space of a single start vector does not reveal."""
    W = sp.block_diag([build_static(kind, 40).matrix()] * parts).tocsr()
    assert spectral.spectral_gap(MatrixTopology("custom", W)) == pytest.approx(0, abs=1e-9)


@pytest.mark.usefixtures("sparse")
def test_a_periodic_w_has_no_gap() -> None:
    cycle = np.roll(np.eye(90), 1, axis=1)
    pairs = np.kron(np.eye(45), [[0, 1], [1, 0]])
    assert spectral.spectral_gap(MatrixTopology("cycle", cycle)) == pytest.approx(0, abs=1e-9)
    assert spectral.spectral_gap(MatrixTopology("pairs", pairs)) == pytest.approx(0, abs=1e-9)


@pytest.mark.parametrize(("spec", "n"), STATIC_GRAPHS)
@pytest.mark.usefixtures("sparse")
def test_sparse_contraction_is_the_dense_norm(spec: str, n: int) -> None:
    topology = without_structure(spec, n)
    expected = np.linalg.norm(topology.matrix().toarray() - 1 / n, 2)
    assert spectral.contraction(topology) == pytest.approx(expected, abs=1e-8)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.usefixtures("sparse")
def test_sparse_contraction_of_directed_graphs(seed: int) -> None:
    W = random_directed(120, seed)
    norm = spectral.contraction(MatrixTopology("custom", W))
    assert norm == pytest.approx(np.linalg.norm(W - 1 / 120, 2), abs=1e-8)


def period_product(schedule: Any) -> np.ndarray:
    """W(T - 1) … W(0)."""
    product = np.eye(schedule.n)
    for t in range(schedule.period):
        product = schedule(t).matrix() @ product
    return product


def random_period(n: int) -> FunctionSchedule:
    rounds = [MatrixTopology(f"custom {seed}", random_directed(n, seed)) for seed in range(3)]
    return FunctionSchedule("custom", n, lambda round, epoch: rounds[round], period=3)


PERIODIC_SCHEDULES = [
    alternating(60, groups=12, outer="ring"),
    alternating(64),
    alternating(48, groups=24, outer="exponential"),
    one_peer_exponential(60),
    graphs.schedule("one_peer_exponential:weights=lazy", 48),
    graphs.schedule("base_k:k=2,weights=lazy", 54),
    graphs.schedule("hyper_hypercube:weights=lazy", 60),
    graphs.schedule("periodic:period=3,base=ring", 50),
    base_k(54, k=2),
    random_period(60),
]
for_each_schedule = pytest.mark.parametrize("schedule", PERIODIC_SCHEDULES, ids=lambda schedule: schedule.name)


@for_each_schedule
def test_the_factor_of_a_period_is_that_of_the_product(schedule: Any) -> None:
    expected = reference(period_product(schedule))
    assert spectral.period_factor(schedule) == pytest.approx(expected if expected > 1e-6 else 0, abs=1e-9)


@for_each_schedule
@pytest.mark.usefixtures("sparse")
def test_the_factor_of_a_period_by_sparse_eigensolvers(schedule: Any) -> None:
    expected = reference(period_product(schedule))
    assert spectral.period_factor(schedule) == pytest.approx(expected if expected > 1e-6 else 0, abs=1e-7)


def test_the_factor_of_a_period_of_one_round_is_that_of_the_graph() -> None:
    schedule = graphs.schedule("exponential", 20)
    assert spectral.period_factor(schedule) == spectral.second_modulus(exponential(20))


def test_the_first_round_does_not_change_the_factor() -> None:
    """A product of matrices has the same eigenvalues after a cyclic permutation of its factors."""
    schedule = random_period(30)
    later = FunctionSchedule("later", 30, lambda round, epoch: schedule(round + 1), period=3)
    assert spectral.period_factor(later) == pytest.approx(spectral.period_factor(schedule), abs=1e-9)


def test_a_schedule_without_a_period_has_no_period_factor() -> None:
    with pytest.raises(ValueError, match="graph 'random_ring:seed=0' has no period. Use second_moment"):
        spectral.period_factor(graphs.schedule("random_ring", 8))


@pytest.mark.parametrize("topology", [star(2000), MatrixTopology("custom", ring(1600).matrix())], ids=["star", "ring"])
def test_large_graphs_need_no_dense_matrix(topology: Topology, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(np.linalg, "eigvalsh", None)
    monkeypatch.setattr(np.linalg, "eigvals", None)
    n = topology.n
    expected = 1 / n if topology.name == "star" else 2 / 3 * (1 - np.cos(2 * np.pi / n))
    assert spectral.spectral_gap(topology) == pytest.approx(expected, abs=1e-11)


def test_the_error_of_an_eigensolver_names_the_graph(monkeypatch: pytest.MonkeyPatch) -> None:
    def raise_no_convergence(*arguments: Any, **options: Any) -> None:
        raise linalg.ArpackNoConvergence("No convergence", np.zeros(0), np.zeros((0, 0)))

    schedule, custom = random_period(40), MatrixTopology("custom", random_directed(40, 0))
    monkeypatch.setattr(eigensolvers, "MAX_DENSE_REPLICAS", 1)
    for name in ("eigs", "eigsh", "svds"):
        monkeypatch.setattr(linalg, name, raise_no_convergence)
    for function in (lambda: spectral.spectral_gap(custom), lambda: spectral.period_factor(schedule)):
        with pytest.raises(ValueError, match=r"graph 'custom': .* did not converge"):
            function()
