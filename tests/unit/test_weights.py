"""Rules for weights against a dense reference, and the limit weights of graphs that do not keep the mean."""

from __future__ import annotations

import re
import sys
import warnings

import numpy as np
import pytest
from graph_specs import STATIC, cases
from hypothesis import given, settings, strategies as st

from hvd_gossip import graphs
from hvd_gossip.graphs import (
    Cayley,
    MatrixTopology,
    Topology,
    binary_tree,
    complete,
    exponential,
    limit_weights,
    reweight,
    ring,
    star,
)
from hvd_gossip.graphs.analysis.spectral import spectral_gap
from hvd_gossip.graphs.stationary import check_consensus, closed_classes

pytestmark = pytest.mark.slow

SYMMETRIC = {spec: fits for spec, fits in STATIC.items() if not re.match("ring:d|exponential|d_equi|.*outer=exp", spec)}


def dense(topology: Topology) -> np.ndarray:
    return topology.matrix().toarray()


def reweight_silently(topology: Topology, rule: str) -> Topology:
    """Reweight without a warning if the result does not keep the mean."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        return reweight(topology, rule)


def reference(matrix: np.ndarray, rule: str) -> np.ndarray:
    """The rule, entry by entry."""
    n = len(matrix)
    edge = (matrix > 0) & ~np.eye(n, dtype=bool)
    in_degrees, out_degrees = edge.sum(axis=1), edge.sum(axis=0)
    weights = np.zeros((n, n))
    for i, j in np.argwhere(edge):
        weights[i, j] = {
            "uniform": 1 / (1 + in_degrees[i]),
            "metropolis": 1 / (1 + max(in_degrees[i], in_degrees[j])),
            "max_degree": 1 / (1 + max(in_degrees.max(), out_degrees.max())),
            "1/n": 1 / n,
            "lazy": matrix[i, j] / 2,
        }[rule]
    return weights + np.diag(1 - weights.sum(axis=1))


@pytest.mark.parametrize("rule", ["uniform", "max_degree", "1/n", "lazy"])
@settings(deadline=None)
@given(cases(STATIC, max_n=24))
def test_rules_agree_with_the_reference(rule: str, case: tuple[str, int]) -> None:
    topology = graphs.schedule(*case)(0)
    np.testing.assert_allclose(dense(reweight_silently(topology, rule)), reference(dense(topology), rule), atol=1e-12)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("rule", ["uniform", "max_degree", "1/n", "lazy"])
@settings(deadline=None)
@given(st.integers(1, 9), st.integers(0, 10**6))
def test_rules_agree_with_the_reference_for_directed_graphs(rule: str, n: int, seed: int) -> None:
    random = np.random.default_rng(seed)
    W = random.random((n, n)) * (random.random((n, n)) < 0.4) + np.eye(n)
    W /= W.sum(axis=1, keepdims=True)
    reweighted = dense(reweight_silently(MatrixTopology("custom", W), rule))
    np.testing.assert_allclose(reweighted, reference(W, rule), atol=1e-12)


@settings(deadline=None)
@given(cases(SYMMETRIC, max_n=24))
def test_metropolis_is_symmetric_and_keeps_the_mean_of_every_symmetric_graph(case: tuple[str, int]) -> None:
    topology = graphs.schedule(*case)(0)
    reweighted = reweight(topology, "metropolis")
    np.testing.assert_allclose(dense(reweighted), reference(dense(topology), "metropolis"), atol=1e-12)
    assert reweighted.symmetric
    assert reweighted.doubly_stochastic


@settings(deadline=None)
@given(cases(STATIC, max_n=24), st.sampled_from(["uniform", "max_degree", "lazy", "1/n"]))
def test_cayley_graphs_stay_cayley_graphs(case: tuple[str, int], rule: str) -> None:
    topology = graphs.schedule(*case)(0)
    assert isinstance(reweight_silently(topology, rule), Cayley) == isinstance(topology, Cayley)


def test_the_rule_is_an_option_of_every_graph_and_part_of_its_name() -> None:
    assert graphs.schedule("ring:weights=lazy", 8).name == "ring:weights=lazy"
    assert graphs.schedule("ring_lattice:k=4,weights=1/n", 8).name == "ring_lattice:k=4,weights=1/n"
    schedule = graphs.schedule("base_k:k=2,weights=lazy", 12)
    assert (schedule.period, schedule.name) == (3, "base_k:k=2,weights=lazy")
    plain = graphs.schedule("base_k:k=2", 12)
    for t in range(5):
        np.testing.assert_allclose(dense(schedule(t)), (dense(plain(t)) + np.eye(12)) / 2)


@pytest.mark.parametrize("rule", ["metropolis", "fastest"])
@pytest.mark.parametrize("spec", ["exponential", "ring:directed=true", "d_equistatic"])
def test_a_symmetric_rule_refuses_a_directed_graph_and_names_an_edge(rule: str, spec: str) -> None:
    topology = graphs.schedule(spec, 9)(0)
    with pytest.raises(
        ValueError, match=f"weights '{rule}' require a symmetric graph, but '{spec}.*' is directed"
    ) as caught:
        reweight(topology, rule)
    i, j = map(int, re.search(r"replica (\d+) receives from (\d+), but", str(caught.value)).groups())  # type: ignore[union-attr]
    assert dense(topology)[i, j] > 0 == dense(topology)[j, i]


def test_an_unknown_rule_is_refused() -> None:
    with pytest.raises(ValueError, match=r"unknown rule for weights 'metropolys': .* did you mean 'metropolis'\?"):
        reweight(ring(4), "metropolys")


@pytest.mark.parametrize(
    ("topology", "edge"), [(complete(6), 1 / 6), (star(3), 0.5), (star(9), 1 / 8), (ring(4), 1 / 3), (ring(6), 0.4)]
)
def test_fastest_finds_the_known_optimum_of_edge_transitive_graphs(topology: Topology, edge: float) -> None:
    """`2/(lambda_2 + lambda_n)` of the Laplacian, unless a self-weight would be negative."""
    pytest.importorskip("cvxpy", reason="cvxpy is not installed: pip install cvxpy")
    W = dense(reweight(topology, "fastest"))
    np.testing.assert_allclose(W[(W > 0) & ~np.eye(topology.n, dtype=bool)], edge, atol=1e-5)


def test_fastest_of_few_replicas() -> None:
    pytest.importorskip("cvxpy", reason="cvxpy is not installed: pip install cvxpy")
    np.testing.assert_array_equal(dense(reweight(ring(1), "fastest")), [[1]])
    np.testing.assert_allclose(dense(reweight(ring(2), "fastest")), 0.5, atol=1e-6)


@pytest.mark.parametrize("n", [3, 5, 7, 8, 11])
def test_fastest_ring_is_the_optimum_of_circulants(n: int) -> None:
    """The ring with weight a has the eigenvalues `1 - 2 a (1 - cos)`; the best a balances the two ends."""
    pytest.importorskip("cvxpy", reason="cvxpy is not installed: pip install cvxpy")
    cosines = np.cos(2 * np.pi * np.arange(1, n) / n)
    best = min(0.5, 1 / (2 - cosines.max() - cosines.min()))
    norm = np.abs(1 - 2 * best * (1 - cosines)).max()
    assert spectral_gap(reweight(ring(n), "fastest")) == pytest.approx(1 - norm, abs=1e-5)


def test_fastest_is_refused_for_many_replicas() -> None:
    with pytest.raises(ValueError, match="weights 'fastest' support at most 100 replicas, but got 101"):
        reweight(ring(101), "fastest")


def test_fastest_names_the_missing_package(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "cvxpy", None)
    with pytest.raises(
        ValueError, match=re.escape("weights 'fastest' require cvxpy. Install it with `pip install cvxpy`")
    ):
        reweight(ring(97), "fastest")


@pytest.mark.parametrize("spec", ["binary_tree", "torus", "watts_strogatz:k=4,p=0.3", "star"])
def test_fastest_is_no_slower_than_any_other_rule(spec: str) -> None:
    pytest.importorskip("cvxpy", reason="cvxpy is not installed: pip install cvxpy")
    topology = graphs.schedule(spec, 12)(0)
    reweighted = reweight(topology, "fastest")
    assert reweighted.doubly_stochastic
    assert (dense(reweighted)[dense(topology) == 0] == 0).all()
    best = max(spectral_gap(reweight(topology, rule)) for rule in ("metropolis", "max_degree", "lazy", "1/n"))
    assert spectral_gap(reweighted) >= best - 1e-6


def test_uniform_weights_on_a_star_give_a_warning_with_the_limit_weights() -> None:
    with pytest.warns(UserWarning, match="replica 0 has weight 0.385 and replica . has 0.154 .*metropolis"):
        reweighted = reweight(star(5), "uniform")
    assert not reweighted.doubly_stochastic
    np.testing.assert_allclose(limit_weights(reweighted), np.array([5, 2, 2, 2, 2]) / 13)


@pytest.mark.exhaustive
@settings(deadline=None)
@given(st.integers(2, 30))
def test_uniform_weights_converge_to_a_mean_weighted_by_degree_plus_one(n: int) -> None:
    reweighted = reweight_silently(binary_tree(n), "uniform")
    expected = 1 + binary_tree(n).degrees()[0]
    np.testing.assert_allclose(limit_weights(reweighted), expected / expected.sum(), atol=1e-12)


@settings(deadline=None)
@given(st.integers(1, 12), st.integers(0, 10**6))
def test_limit_weights_are_those_after_many_rounds(n: int, seed: int) -> None:
    weights = np.random.default_rng(seed).random((n, n)) + 0.05
    reweighted = MatrixTopology("custom", weights / weights.sum(axis=1, keepdims=True))
    np.testing.assert_allclose(
        np.linalg.matrix_power(dense(reweighted), 200), np.tile(limit_weights(reweighted), (n, 1)), atol=1e-10
    )


def test_limit_weights_if_all_follow_one_replica() -> None:
    outward = np.diag([1, 0.5, 0.5]) + np.array([[0, 0, 0], [0.5, 0, 0], [0.5, 0, 0]])
    np.testing.assert_allclose(limit_weights(MatrixTopology("outward", outward)), [1, 0, 0], atol=1e-14)


def test_separate_groups_are_refused() -> None:
    two_groups = MatrixTopology("apart", np.kron(np.eye(2), np.full((2, 2), 0.5)))
    assert closed_classes(two_groups) == [0, 2]
    for check in (check_consensus, limit_weights, lambda topology: graphs.schedule(topology, 4)):
        with pytest.raises(ValueError, match="graph 'apart' is not connected: replicas 0 and 2 never"):
            check(two_groups)


def test_a_matrix_that_does_not_keep_the_mean_gives_a_warning() -> None:
    with pytest.warns(UserWarning, match="graph 'custom': W is not doubly stochastic"):
        graphs.schedule(MatrixTopology("custom", [[0.5, 0.5], [0.25, 0.75]]), 2)


def test_doubly_stochastic_graphs_give_no_warning() -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        graphs.schedule(MatrixTopology("custom", dense(exponential(7))), 7)
        for spec, fits in STATIC.items():
            if fits(12):
                graphs.schedule(spec, 12)
