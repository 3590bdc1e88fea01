"""The stationary distribution, and the errors and warnings of schedule() for graphs without consensus on the mean."""

from __future__ import annotations

import re
import warnings
from typing import Any

import networkx as nx
import numpy as np
import pytest
from hypothesis import given, settings, strategies as st

from hvd_gossip import graphs
from hvd_gossip.graphs import (
    Circulant,
    EdgeList,
    MatrixTopology,
    Permuted,
    Row,
    StaticSchedule,
    Topology,
    from_networkx,
    limit_weights,
    reweight,
    ring,
    star,
    stationary,
)
from hvd_gossip.graphs.stationary import check_consensus, closed_classes, drift_message

TWO_GROUPS = np.kron(np.eye(2), np.full((2, 2), 0.5))
SWAP = [[0.0, 1.0], [1.0, 0.0]]
UNEVEN = [[0.5, 0.5], [0.25, 0.75]]


class Followers(Topology):
    """A graph in which all replicas receive from replica 0, and 0 receives from replica 1."""

    def row(self, rank: int) -> Row:
        destinations = np.arange(1, self.n) if rank == 0 else np.arange(1 if rank == 1 else 0)
        return Row(0.5, np.array([1 if rank == 0 else 0]), np.array([0.5]), destinations)

    @property
    def edge_key(self) -> Any:
        return ("following", self.n)


@pytest.mark.parametrize(
    "graph",
    [
        MatrixTopology("apart", TWO_GROUPS),
        StaticSchedule(MatrixTopology("apart", TWO_GROUPS)),
        Circulant("apart", 4, (2,)),
        EdgeList("apart", 4, np.array([0, 2]), np.array([1, 3])),
        Permuted("apart", Circulant("pairs", 4, (2,)), np.array([3, 1, 2, 0])),
    ],
    ids=["matrix", "static", "circulant", "edge list", "permuted"],
)
def test_a_user_graph_that_is_not_connected_is_refused(graph: Any) -> None:
    with pytest.raises(ValueError, match="graph 'apart' is not connected: replicas 0 and . never exchange information"):
        graphs.schedule(graph, 4)


@pytest.mark.parametrize(
    "graph",
    [MatrixTopology("custom", UNEVEN), StaticSchedule(MatrixTopology("custom", UNEVEN)), Followers("custom", 4)],
    ids=["matrix", "static", "subclass"],
)
def test_a_user_graph_that_does_not_keep_the_mean_gives_a_warning(graph: Any) -> None:
    with pytest.warns(UserWarning, match="graph 'custom': W is not doubly stochastic.*replica . has weight"):
        graphs.schedule(graph, graph.n)


def test_a_user_graph_that_keeps_the_mean_gives_no_warning() -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert graphs.schedule(Followers("custom", 2), 2)(0).doubly_stochastic


@pytest.mark.parametrize(
    "matrix", [SWAP, np.roll(np.eye(3), 1, axis=1), np.kron([[0, 1], [1, 0]], np.full((2, 2), 0.5))]
)
def test_a_periodic_w_is_refused(matrix: Any) -> None:
    """The graph is connected, but the powers of W repeat, so that the spectral gap is 0."""
    periodic = MatrixTopology("periodic", matrix)
    for check in (limit_weights, lambda topology: graphs.schedule(topology, topology.n)):
        with pytest.raises(ValueError, match="graph 'periodic'.*W is periodic"):
            check(periodic)


def test_a_networkx_graph_with_a_periodic_w_is_refused() -> None:
    cycle = nx.DiGraph()
    cycle.add_weighted_edges_from([(0, 1, 1.0), (1, 2, 1.0), (2, 0, 1.0)])
    with pytest.raises(ValueError, match="graph 'networkx'"):
        from_networkx(cycle)


@settings(deadline=None, max_examples=2 * settings().max_examples)
@given(st.integers(1, 7), st.integers(0, 10**6))
def test_closed_classes_are_the_attracting_components_of_networkx(n: int, seed: int) -> None:
    random = np.random.default_rng(seed)
    W = (random.random((n, n)) < 0.25) + np.eye(n)
    topology = MatrixTopology("custom", W / W.sum(axis=1, keepdims=True))
    receives = nx.from_numpy_array((W > 0).astype(int), create_using=nx.DiGraph)
    closed = sorted(min(group) for group in nx.attracting_components(receives))
    assert sorted(closed_classes(topology)) == closed
    if len(closed) > 1:
        with pytest.raises(ValueError, match=re.escape(f"({len(closed)} separate groups)")):
            check_consensus(topology)
    else:
        power = np.linalg.matrix_power(topology.matrix().toarray(), 4000)
        np.testing.assert_allclose(np.tile(limit_weights(topology), (n, 1)), power, atol=1e-8)


@settings(deadline=None)
@given(st.integers(2, 30), st.integers(0, 10**6))
def test_uniform_weights_converge_to_a_mean_weighted_by_degree_plus_one(n: int, seed: int) -> None:
    graph = nx.connected_watts_strogatz_graph(n, min(n - 1, 4), 0.6, seed=seed) if n > 2 else nx.path_graph(n)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        topology = from_networkx(graph, weights="uniform")
    expected = np.array([graph.degree[rank] + 1 for rank in range(n)])
    np.testing.assert_allclose(limit_weights(topology), expected / expected.sum(), atol=1e-12)


def uniform_star(n: int) -> Topology:
    with pytest.warns(UserWarning, match="not doubly stochastic"):
        return reweight(star(n), "uniform")


def test_the_warning_names_the_largest_and_smallest_limit_weight_and_a_remedy() -> None:
    message = drift_message(uniform_star(5), "s")
    assert message.startswith("graph 's': W is not doubly stochastic")
    assert "replica 0 has weight 0.385 and replica " in message
    assert " 0.154 (equal weights: 0.2). To preserve the mean, use weights=metropolis on an undirected graph" in message


def test_the_warning_has_no_limit_weights_for_many_replicas(monkeypatch: pytest.MonkeyPatch) -> None:
    topology = uniform_star(5)
    monkeypatch.setattr(stationary, "MAX_REPLICAS", 4)
    message = drift_message(topology, "s")
    assert "do not converge to their mean. To preserve the mean, use weights=metropolis" in message
    assert "counts" not in message


def test_the_warning_has_no_limit_weights_without_consensus() -> None:
    apart = MatrixTopology("apart", np.kron(np.eye(2), UNEVEN))
    assert "do not converge to their mean. To preserve the mean, use weights=metropolis" in drift_message(apart, "s")


def test_a_doubly_stochastic_graph_gives_no_warning() -> None:
    topology = ring(6)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert stationary.warn_if_drifting(topology) is topology
    np.testing.assert_allclose(limit_weights(topology), 1 / 6)
