"""Graphs from networkx: their edges and weights, and what is refused."""

from __future__ import annotations

import re
import warnings
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest

from hvd_gossip.graphs import from_networkx, reweight


def dense(graph: nx.Graph, **options: Any) -> np.ndarray:
    return from_networkx(graph, **options).matrix().toarray()


def test_an_undirected_graph_gets_metropolis_weights() -> None:
    W = dense(nx.path_graph(3))
    np.testing.assert_allclose(W, np.array([[2, 1, 0], [1, 1, 1], [0, 1, 2]]) / 3)


def test_a_directed_edge_goes_from_the_sender_to_the_receiver() -> None:
    W = dense(nx.DiGraph([(0, 1), (1, 2), (2, 0)]))
    np.testing.assert_allclose(W, np.array([[1, 0, 1], [1, 1, 0], [0, 1, 1]]) / 2)


def test_a_directed_graph_with_both_directions_everywhere_is_undirected() -> None:
    np.testing.assert_allclose(dense(nx.path_graph(4).to_directed()), dense(nx.path_graph(4)))


def test_other_nodes_are_numbered_in_the_order_of_the_graph() -> None:
    named = nx.Graph([("b", "a"), ("a", "c")])
    np.testing.assert_allclose(dense(named), dense(nx.Graph([(0, 1), (1, 2)])))
    reordered = nx.Graph()
    reordered.add_nodes_from([2, 1, 0])
    reordered.add_edges_from([(0, 1), (1, 2)])
    np.testing.assert_allclose(dense(reordered), dense(nx.path_graph(3)))


def test_rules_ignore_loops_and_parallel_edges() -> None:
    multigraph = nx.MultiGraph([(0, 1), (0, 1), (1, 2), (2, 2)])
    np.testing.assert_allclose(dense(multigraph), dense(nx.path_graph(3)))


def test_weights_of_all_edges_are_taken_as_given() -> None:
    graph = nx.DiGraph()
    graph.add_weighted_edges_from([(0, 1, 0.25), (1, 0, 0.25)])
    np.testing.assert_allclose(dense(graph), [[0.75, 0.25], [0.25, 0.75]])
    graph.add_edge(0, 0, weight=0.75)
    graph.add_edge(1, 1, weight=0.75)
    np.testing.assert_allclose(dense(graph), [[0.75, 0.25], [0.25, 0.75]])


def test_a_rule_overrides_the_weights_of_the_edges() -> None:
    graph = nx.Graph()
    graph.add_weighted_edges_from([(0, 1, 17.0), (1, 2, 4.0)])
    np.testing.assert_allclose(dense(graph, weights="metropolis"), dense(nx.path_graph(3)))


def weighted(*edges: tuple[int, int, float]) -> nx.DiGraph:
    graph = nx.DiGraph()
    graph.add_weighted_edges_from(edges)
    return graph


@pytest.mark.parametrize(
    ("graph", "options", "message"),
    [
        (nx.Graph(), {}, "graph 'networkx': got n = 0"),
        (nx.empty_graph(3), {}, "graph 'networkx' is not connected: replicas 0 and 1 never exchange information"),
        (nx.Graph([(0, 1), (2, 3)]), {}, "is not connected: replicas 0 and 2"),
        (weighted((0, 1, -0.1), (1, 0, 0.1)), {}, "edge 0 -> 1 has the weight -0.1, expected a finite number"),
        (weighted((0, 1, float("nan")), (1, 0, 0.1)), {}, "edge 0 -> 1 has the weight nan"),
        (weighted((0, 1, 17), (1, 0, 0.5)), {}, "incoming weights of replica 1 sum to 17, expected at most 1. If they"),
        (
            weighted((0, 1, 0.5), (1, 0, 0.5), (1, 1, 0.2)),
            {},
            "incoming weights of replica 1 sum to 0.7, expected exactly 1",
        ),
        (
            nx.path_graph(3),
            {"weights": "given"},
            "weights='given' requires a weight on every edge, but an edge has no weight",
        ),
        (nx.path_graph(3), {"weights": "metropolys"}, "unknown rule for weights 'metropolys'"),
        (nx.DiGraph([(0, 1), (1, 2), (2, 0)]), {"weights": "metropolis"}, "is directed: replica 0 receives from 2"),
        (weighted((0, 1, float("inf")), (1, 0, 0.1)), {}, "edge 0 -> 1 has the weight inf"),
        (weighted((0, 1, 1.001), (1, 0, 0.5)), {}, "incoming weights of replica 1 sum to 1.001, expected at most 1"),
        (weighted((0, 1, 0.0), (1, 0, 0.0)), {}, "is not connected: replicas 0 and 1"),
        (nx.Graph([(0, 1, {"weight": "much"})]), {}, "graph 'networkx': edge 0 -> 1 has the weight 'much'"),
        ([(0, 1)], {}, "expected a networkx graph"),
    ],
)
def test_invalid_graphs_are_refused(graph: nx.Graph, options: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=re.escape(message)):
        from_networkx(graph, **options)


def test_parallel_weights_add_up() -> None:
    multigraph = nx.MultiDiGraph()
    multigraph.add_weighted_edges_from([(0, 1, 0.25), (0, 1, 0.25), (1, 0, 0.5)])
    np.testing.assert_allclose(dense(multigraph), [[0.5, 0.5], [0.5, 0.5]])


@pytest.mark.parametrize("weights", [None, "given", "metropolis", "uniform", "lazy"])
def test_one_node_is_one_replica(weights: str | None) -> None:
    np.testing.assert_array_equal(dense(nx.empty_graph(1), weights=weights), [[1]])
    np.testing.assert_array_equal(dense(nx.Graph([("a", "a", {"weight": 1.0})]), weights=weights), [[1]])


def test_weights_rounded_to_ten_digits_are_accepted() -> None:
    """Their sum of slightly more than 1 must not give a negative self-weight."""
    thirds = nx.complete_graph(4).to_directed()
    nx.set_edge_attributes(thirds, 0.3333333334, "weight")
    W = dense(thirds)
    np.testing.assert_allclose(W, (np.ones((4, 4)) - np.eye(4)) / 3, atol=1e-9)
    np.testing.assert_allclose(W.sum(axis=1), 1, atol=1e-13)


@pytest.mark.parametrize("weights", ["uniform", "metropolis", "max_degree", "1/n", "lazy"])
def test_rules_are_those_of_reweight(weights: str) -> None:
    graph = nx.connected_watts_strogatz_graph(9, 4, 0.5, seed=3)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        expected = reweight(from_networkx(graph), weights).matrix().toarray()
        np.testing.assert_allclose(dense(graph, weights=weights), expected, atol=1e-15)


def test_the_name_of_a_topology() -> None:
    assert from_networkx(nx.path_graph(3)).name == "networkx"
    assert from_networkx(nx.Graph([(0, 1)], name="custom")).name == "custom"
    assert from_networkx(nx.Graph([(0, 1)], name="custom"), name="other").name == "other"


def test_an_unbalanced_directed_graph_gives_a_warning() -> None:
    with pytest.warns(UserWarning, match="W is not doubly stochastic"):
        topology = from_networkx(nx.DiGraph([(0, 1), (1, 2), (2, 0), (0, 2)]))
    assert not topology.doubly_stochastic


@pytest.mark.parametrize("kind", ["edgelist", "graphml", "gml", "adjlist"])
def test_nodes_that_networkx_reads_as_text_keep_their_ranks(tmp_path: Path, kind: str) -> None:
    star = nx.Graph((3, leaf) for leaf in range(12) if leaf != 3)
    getattr(nx, f"write_{kind}")(star, tmp_path / "star")
    np.testing.assert_array_equal(dense(getattr(nx, f"read_{kind}")(tmp_path / "star")), dense(star))


def test_other_numbers_out_of_order_give_a_warning() -> None:
    with pytest.warns(UserWarning, match="not 0 to 2, so ranks are assigned in the graph's node order"):
        np.testing.assert_array_equal(dense(nx.Graph([(3, 1), (3, 2)])), dense(nx.star_graph(2)))
