"""The graph of nodes, and what "auto" means for each algorithm."""

import numpy as np
import pytest
from hypothesis import given, settings, strategies as st

from hvd_gossip.algorithms import Algorithm, algorithm
from hvd_gossip.algorithms.automatic_graph import automatic_graph
from hvd_gossip.algorithms.periodic import PeriodicGossip
from hvd_gossip.graphs import node_peers, schedule
from hvd_gossip.graphs.families.node_peers import numbered, spec_of_nodes
from hvd_gossip.graphs.resized import resized
from hvd_gossip.graphs.topologies.base import matrix_product

LAYOUTS = st.lists(st.integers(0, 6), min_size=1, max_size=14)


@pytest.mark.parametrize("ranks", [1, 2, 3])
@pytest.mark.parametrize("nodes", range(1, 14))
def test_a_period_averages_exactly_on_any_number_of_nodes(nodes, ranks):
    graphs = node_peers(nodes * ranks, ranks)
    product = matrix_product([graphs(round).matrix() for round in range(graphs.period)])
    np.testing.assert_allclose(product, 1 / graphs.n, atol=1e-14)


@given(LAYOUTS)
@settings(max_examples=60, derandomize=True, deadline=None)
def test_on_any_layout_the_mean_is_kept_and_one_model_leaves_a_node(nodes):
    graphs, groups = schedule(spec_of_nodes(nodes), len(nodes)), numbered(nodes)
    rounds = [graphs(round) for round in range(graphs.period)]
    slices = np.bincount(groups).min()
    for graph in rounds:
        assert graph.groups.tolist() == groups.tolist()
        assert graph.symmetric and graph.doubly_stochastic and graph.degree <= graphs.degree
        sent = [len(graph.owners.row(rank).destinations) for rank in range(graph.n)]
        assert np.bincount(groups, sent).max() <= slices
    product = matrix_product([graph.matrix() for graph in rounds])
    np.testing.assert_allclose(np.linalg.matrix_power(product, 200), 1 / len(nodes), atol=1e-9)


def test_two_unequal_nodes_average_exactly():
    np.testing.assert_allclose(node_peers(5, 3)(0).matrix().toarray(), 1 / 5)


@pytest.mark.filterwarnings("error")
def test_survivors_stay_on_their_nodes():
    assert resized(node_peers(6, 2), [1, 2, 3, 5])(0).groups.tolist() == [0, 1, 1, 2]


@pytest.mark.parametrize("options", ["ranks_per_node=0", "ranks_per_node=2,nodes=0+1", "nodes=a", "nodes=0+"])
def test_other_layouts_are_refused(options):
    with pytest.raises(ValueError, match="expected"):
        schedule(f"node_peers:{options}", 4)


class Own(Algorithm):
    capabilities = algorithm("dpsgd").capabilities

    def step(self, x, local, mixer, state):
        return state


@pytest.mark.parametrize(
    ("method", "expected"),
    [
        ("dpsgd", "node_peers:ranks_per_node=2"),
        ("gradient_tracking", "node_peers:ranks_per_node=2"),
        ("periodic_gossip:period=5", "node_peers:ranks_per_node=2"),
        ("push_sum", "base_k:k=1"),
        ("d2", "exponential"),
        ("adpsgd", "exponential"),
        (Own(), "exponential"),
        (PeriodicGossip(2, Own()), "exponential"),
    ],
)
def test_auto_is_what_the_algorithm_allows(method, expected):
    assert automatic_graph(algorithm(method), [0, 0, 2, 2, 4, 4]) == expected
    assert automatic_graph(algorithm(method), [0] * 6) == schedule("auto", 6).name == "exponential"
