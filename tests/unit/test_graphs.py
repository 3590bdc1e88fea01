"""Mixing matrices of all graphs: sums, rows against the matrix, spectral gaps, networkx, and refusals."""

from __future__ import annotations

import math
import tracemalloc
from typing import Any

import networkx as nx
import numpy as np
import pytest
import scipy.sparse as sp
from graph_specs import GRAPH_SPECS, UNLISTED, cases, graph_names, specs_for
from hypothesis import example, given, settings, strategies as st

from hvd_gossip import graphs
from hvd_gossip.graphs import (
    GRAPHS,
    RULES,
    Circulant,
    MatrixTopology,
    Row,
    Topology,
    complete,
    exponential,
    ring,
)
from hvd_gossip.utils.spec_string import with_option

SIZES = st.integers(1, 40)
UNIFORM = ("ring", "exponential", "symmetric_exponential", "complete")
"""Graphs all of whose nonzero weights are equal, also for n = 1 and 2."""
DENSE_SPECS = {"complete", "erdos_renyi:p=0.6,seed=2", "matcha", "matcha:base=complete,budget=0.3"}
"""Graphs with rows of length n, or with an optimization over all replicas."""
# n -> spectral gaps of the ring and of the static exponential graph.
KNOWN_GAPS = {
    8: ("0.19526", "0.5000"),
    12: ("0.08932", "0.4000"),
    16: ("0.05075", "0.4000"),
    24: ("0.02272", "0.3333"),
    48: ("0.00570", "0.2857"),
    96: ("0.00143", "0.2500"),
    128: ("0.00080", "0.2500"),
}


def dense(topology: Topology) -> np.ndarray:
    return topology.matrix().toarray()


def gap(topology: Topology) -> float:
    """1 minus the second largest modulus of an eigenvalue."""
    return 1 - float(np.sort(np.abs(np.linalg.eigvals(dense(topology))))[-2])


def random_matrix(n: int, seed: int) -> np.ndarray:
    """Row-stochastic, directed, with zeros, also on the diagonal."""
    generator = np.random.default_rng(seed)
    weights = generator.random((n, n)) * (generator.random((n, n)) < 0.4)
    weights[weights.sum(axis=1) == 0, 0] = 1
    return weights / weights.sum(axis=1, keepdims=True)


def check_rows(topology: Topology) -> None:
    """Every row() agrees with the matrix, and destinations with its transpose."""
    W = dense(topology)
    for rank in range(topology.n):
        row = topology.row(rank)
        rebuilt = np.zeros(topology.n)
        rebuilt[row.sources] = row.source_weights
        rebuilt[rank] += row.self_weight
        np.testing.assert_allclose(rebuilt, W[rank], atol=1e-15, rtol=0)
        others = np.arange(topology.n) != rank
        np.testing.assert_array_equal(row.sources, np.flatnonzero((W[rank] != 0) & others))
        np.testing.assert_array_equal(row.destinations, np.flatnonzero((W[:, rank] != 0) & others))
        assert (row.sources.dtype, row.destinations.dtype, row.source_weights.dtype) == (np.int64, np.int64, np.float64)


def test_every_graph_has_a_spec() -> None:
    assert graph_names(GRAPH_SPECS) | UNLISTED == set(GRAPHS)


@settings(deadline=None)
@given(st.sampled_from(UNIFORM), SIZES)
def test_uniform_graphs_have_one_weight(name: str, n: int) -> None:
    W = dense(GRAPHS[name](n))
    assert len(np.unique(W[W != 0])) == 1
    assert (np.diag(W) > 0).all()


@settings(deadline=None, max_examples=3 * settings().max_examples)
@given(cases(GRAPH_SPECS), st.integers(0, 50))
def test_every_round_of_every_graph_is_doubly_stochastic(case: tuple[str, int], t: int) -> None:
    topology = graphs.schedule(*case)(t, t // 4)
    W = dense(topology)
    assert (W >= 0).all()
    np.testing.assert_allclose(W.sum(axis=1), 1, atol=1e-13)
    np.testing.assert_allclose(W.sum(axis=0), 1, atol=1e-13)
    assert topology.doubly_stochastic
    assert topology.symmetric == np.allclose(W, W.T, atol=1e-13, rtol=0)


@settings(deadline=None, max_examples=2 * settings().max_examples)
@given(cases(GRAPH_SPECS, max_n=24), st.integers(0, 50))
def test_rows_degrees_and_networkx_agree_with_the_matrix(case: tuple[str, int], t: int) -> None:
    topology = graphs.schedule(*case)(t, t // 4)
    check_rows(topology)
    np.testing.assert_allclose(Topology.matrix(topology).toarray(), dense(topology), atol=1e-15, rtol=0)
    in_degrees, out_degrees = topology.degrees()
    W = dense(topology) - np.diag(np.diag(dense(topology)))
    np.testing.assert_array_equal(in_degrees, (W > 0).sum(axis=1))
    np.testing.assert_array_equal(out_degrees, (W > 0).sum(axis=0))
    assert topology.to_networkx().number_of_edges() == in_degrees.sum()


@settings(deadline=None)
@given(
    st.integers(1, 12), st.integers(0, 10**6), st.sampled_from((np.asarray, sp.csr_array, sp.coo_array, sp.csc_array))
)
def test_matrix_topology_keeps_the_matrix(n: int, seed: int, convert: Any) -> None:
    W = random_matrix(n, seed)
    topology = MatrixTopology("custom", convert(W))
    np.testing.assert_array_equal(dense(topology), W)
    np.testing.assert_array_equal(Topology.matrix(topology).toarray(), W)
    check_rows(topology)


@settings(deadline=None)
@given(st.integers(1, 12), st.integers(0, 10**6))
def test_an_edge_from_j_to_i_has_the_weight_that_i_gives_to_j(n: int, seed: int) -> None:
    W = random_matrix(n, seed)
    graph = MatrixTopology("custom", W).to_networkx()
    assert sorted(graph.nodes) == list(range(n))
    expected = {(j, i, W[i, j]) for i in range(n) for j in range(n) if i != j and W[i, j]}
    assert set(graph.edges(data="weight")) == expected


@pytest.mark.parametrize("n", [*KNOWN_GAPS, 3, 5, 7, 31])
def test_gap_of_the_ring_is_its_closed_form(n: int) -> None:
    assert gap(ring(n)) == pytest.approx(2 / 3 * (1 - math.cos(2 * math.pi / n)), abs=1e-10)


@pytest.mark.parametrize("n", KNOWN_GAPS)
def test_known_gaps(n: int) -> None:
    ring_gap, exponential_gap = KNOWN_GAPS[n]
    assert f"{gap(ring(n)):.5f}" == ring_gap
    assert f"{gap(exponential(n)):.4f}" == exponential_gap
    assert gap(complete(n)) == pytest.approx(1, abs=1e-10)


@pytest.mark.parametrize("n", range(2, 40))
def test_gap_of_the_exponential_graph_is_tight_for_even_n(n: int) -> None:
    """arXiv:2110.13363: the gap is 2/(1 + ceil(log2 n)) for even n, and no less for odd n."""
    bound = 2 / (1 + math.ceil(math.log2(n)))
    measured = gap(exponential(n))
    assert measured == pytest.approx(bound, abs=1e-10) if n % 2 == 0 else measured > bound - 1e-10
    J = np.full((n, n), 1 / n)
    assert measured == pytest.approx(1 - np.linalg.norm(dense(exponential(n)) - J, 2), abs=1e-10)


@settings(deadline=None)
@given(st.integers(1, 5000))
@example(2**20)
@example(2**20 + 1)
def test_degree_of_the_exponential_graph(n: int) -> None:
    row = exponential(n).row(n // 2)
    degree = next(d for d in range(64) if 2**d >= n)
    assert len(row.sources) == len(row.destinations) == degree
    assert set(row.sources.tolist()) == {(n // 2 - 2**t) % n for t in range(degree)}


@pytest.mark.parametrize("spec", specs_for(1))
def test_one_replica_has_no_neighbors(spec: str) -> None:
    for t in range(5):
        topology = graphs.schedule(spec, 1)(t, t)
        row = topology.row(0)
        assert (row.self_weight, len(row.sources), len(row.destinations)) == (1.0, 0, 0)
        np.testing.assert_array_equal(dense(topology), [[1]])


@pytest.mark.parametrize("name", [*UNIFORM, "star", "binary_tree", "hypercube"])
def test_two_replicas_are_neighbors(name: str) -> None:
    np.testing.assert_array_equal(dense(GRAPHS[name](2)), [[0.5, 0.5], [0.5, 0.5]])


@pytest.mark.parametrize("n", [3, 4, 5, 8, 13, 32])
def test_networkx_agrees(n: int) -> None:
    assert nx.utils.graphs_equal(nx.cycle_graph(n), undirected(ring(n)))
    assert nx.utils.graphs_equal(nx.complete_graph(n), undirected(complete(n)))
    powers = [2**t for t in range(n) if 2**t < n]
    assert nx.utils.graphs_equal(nx.circulant_graph(n, powers), undirected(exponential(n)))


def undirected(topology: Topology) -> nx.Graph:
    """The undirected graph of the edges, without weights."""
    return nx.Graph(topology.to_networkx().edges())


@pytest.mark.sampled(3)
@pytest.mark.parametrize(("name", "degree"), [("ring", 2), ("exponential", 17), ("complete", 99_999)])
def test_a_row_of_many_replicas_needs_no_matrix(name: str, degree: int) -> None:
    n, rank = 100_000, 77_777
    tracemalloc.start()
    try:
        row: Row = GRAPHS[name](n).row(rank)
        assert tracemalloc.get_traced_memory()[1] < 64e6
    finally:
        tracemalloc.stop()
    assert len(row.sources) == len(row.destinations) == degree
    assert row.self_weight + row.source_weights.sum() == pytest.approx(1, abs=1e-12)
    assert rank not in row.sources
    assert 0 <= row.sources.min() <= row.sources.max() < n


@pytest.mark.parametrize("spec", GRAPH_SPECS)
@pytest.mark.parametrize("n", [0, -1, 2.5, 4.0, True, "4", None])
def test_an_invalid_number_of_replicas_is_refused(spec: str, n: Any) -> None:
    name = spec.partition(":")[0]
    with pytest.raises(ValueError, match=f"graph '{name}.*': got n = {n!r}, expected an integer number of replicas"):
        graphs.schedule(spec, n)


@pytest.mark.parametrize("spec", GRAPH_SPECS)
def test_numpy_integers_are_accepted(spec: str) -> None:
    n = 16
    schedule = graphs.schedule(spec, np.int64(n))  # type: ignore[arg-type]
    assert type(schedule.n) is int
    assert type(schedule(3).n) is int
    np.testing.assert_array_equal(dense(schedule(3)), dense(graphs.schedule(spec, n)(3)))


@pytest.mark.parametrize("spec", sorted(set(GRAPH_SPECS) - DENSE_SPECS))
def test_a_row_of_many_replicas_needs_little_memory_and_agrees_with_its_sources(spec: str) -> None:
    n = next(n for n in (100_000, 316**2, 2**17) if GRAPH_SPECS[spec](n))
    tracemalloc.start()
    try:
        topology = graphs.schedule(spec, n)(5, 3)
        row = topology.row(7)
        assert tracemalloc.get_traced_memory()[1] < 100e6
    finally:
        tracemalloc.stop()
    assert row.self_weight + row.source_weights.sum() == pytest.approx(1, abs=1e-12)
    for source, weight in list(zip(row.sources.tolist(), row.source_weights, strict=True))[:3]:
        back = topology.row(source)
        assert 7 in back.destinations
        if 7 in back.sources and source in row.destinations:
            assert weight == pytest.approx(back.source_weights[back.sources == 7][0])


@pytest.mark.parametrize("topology", [ring(4), MatrixTopology("custom", np.eye(4))])
@pytest.mark.parametrize("rank", [-1, 4])
def test_a_rank_that_does_not_exist_is_refused(topology: Topology, rank: int) -> None:
    with pytest.raises(ValueError, match=f"rank must be between 0 and 3, but got {rank}"):
        topology.row(rank)


@settings(deadline=None)
@given(st.integers(1, 9), st.lists(st.integers(-9, 9), max_size=4), st.lists(st.integers(-9, 9), max_size=4))
@example(4, [-1, 1], [1, 3, 4])
def test_circulants_share_a_key_iff_they_share_edges(n: int, shifts_a: list[int], shifts_b: list[int]) -> None:
    a, b = Circulant("a", n, tuple(shifts_a)), Circulant("b", n, tuple(shifts_b))
    assert (a.edge_key == b.edge_key) == (set(a.to_networkx().edges) == set(b.to_networkx().edges))
    assert a.edge_key != Circulant("a", n + 1, tuple(shifts_a)).edge_key


@settings(deadline=None)
@given(case=cases(GRAPH_SPECS))
def test_rows_equal_the_matrix_exactly(case):
    """Ranks, which use rows, and the simulator, which uses the matrix, then compute the same averages."""
    spec, n = case
    schedule = graphs.schedule(spec, n)
    for round in range(3):
        check_rows_exactly(schedule(round, round))


@pytest.mark.filterwarnings("ignore:graph.*not doubly stochastic")
@pytest.mark.parametrize("rule", [rule for rule in RULES if rule != "fastest"])
@pytest.mark.parametrize("spec", ["erdos_renyi:p=0.4", "ring", "complete", "star", "random_ring"])
def test_rows_of_a_rule_equal_the_matrix_exactly(spec: str, rule: str):
    """The rule fastest is left out, since it computes a matrix."""
    for n in (1, 2, 6, 7, 12):
        check_rows_exactly(graphs.schedule(with_option(spec, weights=rule), n)(1, 0))


def check_rows_exactly(topology: Topology) -> None:
    matrix = topology.matrix().toarray()
    for rank in range(topology.n):
        row = topology.row(rank)
        row_values = np.zeros(topology.n)
        row_values[row.sources], row_values[rank] = row.source_weights, row.self_weight
        assert (row_values == matrix[rank]).all()
