"""Static graphs against networkx, their symmetries, and their invalid options."""

from __future__ import annotations

import re
from itertools import pairwise
from typing import Any

import networkx as nx
import numpy as np
import pytest
from graph_specs import STATIC, cases
from hypothesis import assume, given, settings, strategies as st
from scipy.sparse import csgraph

from hvd_gossip import graphs
from hvd_gossip.graphs import GRAPHS, Cayley, Topology, from_networkx


def dense(topology: Topology) -> np.ndarray:
    return topology.matrix().toarray()


def edges(topology: Topology) -> set[frozenset[int]]:
    """Undirected edges."""
    return {frozenset(edge) for edge in topology.to_networkx().edges}


def edges_of_networkx(graph: nx.Graph) -> set[frozenset[int]]:
    """Undirected edges without loops of a networkx graph, nodes numbered in sorted order."""
    number = {node: rank for rank, node in enumerate(sorted(graph.nodes))}
    return {frozenset((number[a], number[b])) for a, b in graph.edges() if a != b}


@settings(deadline=None)
@given(cases(STATIC))
def test_all_graphs_are_connected(case: tuple[str, int]) -> None:
    matrix = graphs.schedule(*case)(0).matrix()
    assert csgraph.connected_components(matrix, directed=True, connection="strong")[0] == 1


@pytest.mark.parametrize("n", [3, 4, 7, 12, 25])
def test_networkx_generates_the_same_edges(n: int) -> None:
    assert edges(graphs.ring(n)) == edges_of_networkx(nx.cycle_graph(n))
    assert edges(graphs.star(n)) == edges_of_networkx(nx.star_graph(n - 1))
    assert edges(graphs.complete(n)) == edges_of_networkx(nx.complete_graph(n))
    for k in range(2, n, 2):
        assert edges(graphs.ring_lattice(n, k)) == edges_of_networkx(nx.watts_strogatz_graph(n, k, 0))
    powers = [3**t for t in range(n) if 2 * 3**t <= n]
    assert edges(graphs.symmetric_exponential(n, base=3)) == edges_of_networkx(nx.circulant_graph(n, powers))


@pytest.mark.parametrize("shape", [(3, 4), (2, 4), (3, 3, 5), (2, 2, 2), (1, 6)])
def test_the_torus_is_the_periodic_grid_with_the_last_coordinate_running_fastest(shape: tuple[int, ...]) -> None:
    n = int(np.prod(shape))
    grid = nx.grid_graph(dim=shape[::-1], periodic=[length > 2 for length in shape[::-1]])
    topology = graphs.torus(n, shape=shape)
    assert edges(topology) == edges_of_networkx(grid)
    assert edges(graphs.torus(n, shape="x".join(map(str, shape)))) == edges(topology)


@pytest.mark.parametrize(("n", "dimensions", "shape"), [(12, 2, "3x4"), (96, 2, "8x12"), (36, 3, "3x3x4"), (7, 1, "7")])
def test_the_default_torus_is_balanced(n: int, dimensions: int, shape: str) -> None:
    assert np.array_equal(dense(graphs.torus(n, dimensions=dimensions)), dense(graphs.torus(n, shape=shape)))


@pytest.mark.parametrize("dimension", range(1, 6))
def test_the_hypercube_of_networkx(dimension: int) -> None:
    assert edges(graphs.hypercube(2**dimension)) == edges_of_networkx(nx.hypercube_graph(dimension))


@pytest.mark.parametrize("n", [3, 7, 15, 31])
def test_the_binary_tree_of_networkx(n: int) -> None:
    assert edges(graphs.binary_tree(n)) == edges_of_networkx(nx.balanced_tree(2, (n + 1).bit_length() - 2))


@pytest.mark.parametrize("m", [2, 3, 4, 7])
def test_the_expander_has_the_edge_counts_of_the_multigraph_of_networkx(m: int) -> None:
    counts = nx.to_numpy_array(nx.margulis_gabber_galil_graph(m), nodelist=[(x, y) for x in range(m) for y in range(m)])
    W = dense(graphs.margulis(m * m))
    off = ~np.eye(m * m, dtype=bool)
    np.testing.assert_allclose(W[off], counts[off] / 9, atol=1e-15)


def test_the_gap_of_the_expander_is_bounded() -> None:
    """The second eigenvalue of the 8-regular multigraph is at most 5 sqrt(2) (Gabber and Galil)."""
    for m in (5, 10, 20, 30):
        second = np.sort(np.abs(np.linalg.eigvalsh(dense(graphs.margulis(m * m)))))[-2]
        assert second <= (5 * np.sqrt(2) + 1) / 9 + 1e-12


@pytest.mark.parametrize("outer", ["ring", "complete", "star"])
def test_hierarchical_is_the_cartesian_product_with_a_complete_graph(outer: str) -> None:
    product = nx.cartesian_product(nx.Graph(GRAPHS[outer](4).to_networkx()), nx.complete_graph(3))
    assert edges(graphs.hierarchical(12, groups=4, outer=outer)) == edges_of_networkx(product)


@pytest.mark.parametrize("base", [2, 3, 5])
@pytest.mark.parametrize("n", [2, 8, 9, 10, 27, 125, 126])
def test_the_degree_of_exponential_graphs_is_the_logarithm_rounded_up(n: int, base: int) -> None:
    degree = next(d for d in range(20) if base**d >= n)
    assert len(graphs.exponential(n, base).row(0).sources) == degree


@settings(deadline=None)
@given(cases({spec: fits for spec, fits in STATIC.items() if spec.split(":")[0] not in ("hierarchical",)}), st.data())
def test_cayley_graphs_are_the_same_from_every_rank(case: tuple[str, int], data: st.DataObject) -> None:
    topology = graphs.schedule(*case)(0)
    assume(isinstance(topology, Cayley))
    W, n = dense(topology), topology.n
    step = data.draw(st.tuples(*(st.integers(0, length - 1) for length in topology.shape)))
    coordinates = np.stack(np.unravel_index(np.arange(n), topology.shape), axis=1)
    shifted = np.ravel_multi_index(tuple(((coordinates + step) % topology.shape).T), topology.shape)
    np.testing.assert_array_equal(W[np.ix_(shifted, shifted)], W)
    powers = [np.trace(np.linalg.matrix_power(W, power)) for power in range(1, 6)]
    spectrum = topology.eigenvalues().ravel()
    np.testing.assert_allclose([(spectrum**power).sum() for power in range(1, 6)], powers, atol=1e-10)


@settings(deadline=None)
@given(cases(STATIC, max_n=24))
def test_conversion_to_networkx_and_back(case: tuple[str, int]) -> None:
    topology = graphs.schedule(*case)(0)
    assume(topology.n > 1)
    back = from_networkx(topology.to_networkx())
    np.testing.assert_allclose(dense(back), dense(topology), atol=1e-12)


def test_edge_keys_differ_where_edges_do() -> None:
    topologies = [graphs.schedule(spec, 16)(0) for spec, fits in STATIC.items() if fits(16)]
    for a, b in pairwise(sorted(topologies, key=lambda topology: topology.name)):
        if a.edge_key == b.edge_key:
            assert edges(a) == edges(b)
    assert graphs.ring(16).edge_key == graphs.ring_lattice(16, 2).edge_key
    assert graphs.ring(16).edge_key != graphs.ring(16, directed=True).edge_key


@pytest.mark.parametrize(
    ("spec", "n", "message"),
    [
        ("ring_lattice:k=3", 8, "k counts the neighbors on both sides and must be even, but got 3. Use 2 or 4"),
        ("ring_lattice:k=8", 8, "k must be less than n, but got k = 8 for 8 replicas. Use 'complete'"),
        ("ring_lattice:k=0", 8, "got k = 0, expected an integer of at least 2"),
        ("ring_lattice:k=2.5", 8, "got k = 2.5, expected an integer of at least 2"),
        ("ring_lattice", 8, "graph 'ring_lattice' needs the option k: give ring_lattice:k=…"),
        (
            "torus",
            7,
            "7 replicas cannot form a torus with 2 dimensions longer than 1. Use 6 or 8 replicas, set shape=1x7",
        ),
        ("torus", 2, "Use 4 replicas"),
        ("torus:dimensions=3", 1_234_567_891, "cannot form a torus with 3 dimensions"),
        ("torus:shape=3x5", 12, "shape 3x5 has 15 replicas, but there are 12"),
        ("torus:shape=3by4", 12, "got shape = '3by4', expected lengths of at least 1, for example 4x6"),
        ("hypercube", 6, "n must be a power of two, such as 4 or 8, but got 6"),
        ("margulis", 10, "n must be a square, such as 9 or 16, but got 10"),
        ("exponential:base=1", 8, "got base = 1, expected an integer of at least 2"),
        ("random_regular:d=8", 8, "d must be less than n and n * d must be even, but got d = 8 for 8 replicas"),
        ("random_regular:d=3", 7, "d must be less than n and n * d must be even, but got d = 3 for 7 replicas"),
        ("random_regular:d=1", 6, "d must be at least 2 for 6 replicas, or the graph is not connected"),
        ("erdos_renyi:p=0", 8, "got p = 0, expected a probability above 0 and at most 1"),
        ("erdos_renyi:p=1.5", 8, "got p = 1.5, expected a probability above 0 and at most 1"),
        ("erdos_renyi:p=0.0001", 8, "none of 100 random graphs is connected. Use a larger p"),
        ("erdos_renyi:seed=-1", 8, "got seed = -1, expected an integer of at least 0"),
        ("watts_strogatz:k=3", 8, "k must be an even number less than n, but got k = 3 for 8 replicas"),
        ("watts_strogatz:k=4,p=2", 8, "got p = 2, expected a probability from 0 to 1"),
        ("d_equistatic:m=8", 8, "m must be at most 7 for 8 replicas, but got 8"),
        ("u_equistatic:m=5", 8, "m must be at most 4 for 8 replicas, but got 5"),
        (
            "hierarchical:groups=5",
            12,
            "12 replicas cannot be split into 5 equal groups. Set groups to one of 1, 2, 3, 4, 6, 12",
        ),
        ("hierarchical:groups=4,outer=rign", 12, "did you mean 'ring'?"),
        ("hierarchical:groups=4,outer=random_ring", 12, "changes from round to round"),
    ],
)
def test_invalid_options_are_refused(spec: str, n: Any, message: str) -> None:
    with pytest.raises(ValueError, match=re.escape(message)):
        graphs.schedule(spec, n)
