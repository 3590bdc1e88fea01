"""The key of an edge set: communicators are cached by it, so equal keys must mean equal edges on every rank."""

from __future__ import annotations

import warnings
from collections.abc import Hashable, Iterator

import numpy as np
import pytest
from graph_specs import GRAPH_SPECS, RANDOM, STATIC

from hvd_gossip import graphs
from hvd_gossip.graphs import EdgeList, MatrixTopology, Topology, reweight

pytestmark = pytest.mark.slow

SEEDED_SPECS = ("random_regular:d=3", "watts_strogatz:k=2,p=0.5", "d_equistatic:m=2", "u_equistatic:m=2")
SIZES = (2, 6, 8, 9)


def edge_set(topology: Topology) -> frozenset[tuple[int, int]]:
    return frozenset(topology.to_networkx().edges)


def topologies(n: int) -> Iterator[Topology]:
    """The graphs of every spec string that fits n, with several seeds and rounds."""
    for spec, fits in GRAPH_SPECS.items():
        seeds = range(8) if spec in RANDOM or spec.startswith(("random", "erdos", "watts", "d_", "u_")) else (0,)
        for seed in seeds if fits(n) else ():
            schedule = graphs.schedule(spec, n, seed)
            yield from (schedule(t, t) for t in (range(6) if schedule.period != 1 else (0,)))


@pytest.mark.sampled(4)
@pytest.mark.parametrize("n", SIZES)
def test_equal_keys_mean_equal_edges_among_all_graphs_seeds_and_rounds(n: int) -> None:
    edges_by_key: dict[Hashable, frozenset[tuple[int, int]]] = {}
    for topology in topologies(n):
        assert edges_by_key.setdefault(topology.edge_key, edge_set(topology)) == edge_set(topology), topology


def test_keys_of_different_numbers_of_replicas_differ() -> None:
    keys = [{topology.edge_key for topology in topologies(n)} for n in SIZES]
    assert sum(map(len, keys)) == len(set().union(*keys))


def test_the_number_of_replicas_is_part_of_the_key() -> None:
    heads, tails = np.array([0]), np.array([1])
    assert EdgeList("custom", 2, heads, tails).edge_key != EdgeList("custom", 3, heads, tails).edge_key
    assert MatrixTopology("custom", np.eye(2)).edge_key != MatrixTopology("custom", np.eye(3)).edge_key


@pytest.mark.parametrize("spec", SEEDED_SPECS)
def test_seeds_that_draw_the_same_edges_share_a_key(spec: str) -> None:
    keys: dict[frozenset[tuple[int, int]], set[Hashable]] = {}
    for seed in range(150):
        topology = graphs.schedule(spec, 6, seed)(0)
        keys.setdefault(edge_set(topology), set()).add(topology.edge_key)
    assert 1 < len(keys) < 150
    assert all(len(key_set) == 1 for key_set in keys.values())


def test_graphs_that_differ_in_their_weights_alone_share_a_key() -> None:
    different = []
    for spec, fits in STATIC.items():
        n = next(n for n in (6, 9, 8) if fits(n))
        topology = graphs.schedule(spec, n)(0)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            if reweight(topology, "lazy").edge_key != topology.edge_key:
                different.append(spec)
    assert different == []
