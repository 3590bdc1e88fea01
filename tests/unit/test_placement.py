"""Placement of replicas on nodes against a search of all placements."""

from __future__ import annotations

import itertools
from collections.abc import Iterator

import numpy as np
import pytest

from hvd_gossip import graphs
from hvd_gossip.graphs.analysis.placement import count_crossings, place


def partitions(replicas: tuple[int, ...], size: int) -> Iterator[list[tuple[int, ...]]]:
    """Yield all ways to divide replicas among nodes of equal size."""
    if not replicas:
        yield []
        return
    for rest in itertools.combinations(replicas[1:], size - 1):
        node = (replicas[0], *rest)
        others = tuple(replica for replica in replicas if replica not in node)
        yield from ([node, *nodes] for nodes in partitions(others, size))


def fewest_crossings(schedule: graphs.Schedule, size: int) -> float:
    """Return the fewest messages between nodes that any placement has."""
    nodes, counts = np.empty(schedule.n, int), []
    for parts in partitions(tuple(range(schedule.n)), size):
        for number, part in enumerate(parts):
            nodes[list(part)] = number
        counts.append(count_crossings(schedule, nodes))
    return min(counts)


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    "graph",
    ["ring", "torus", "hypercube", "exponential", "one_peer_exponential", "hierarchical", "alternating", "base_k:k=2"],
)
@pytest.mark.parametrize("size", [2, 4])
def test_no_placement_sends_fewer_messages_between_nodes(graph: str, size: int) -> None:
    schedule, nodes = graphs.schedule(graph, 8), np.arange(8) // size
    ranks = place(schedule, nodes)
    assert count_crossings(schedule, nodes[ranks]) == fewest_crossings(schedule, size)


@pytest.mark.parametrize(("shape", "expected"), [("8x8", 4 * 16), ("4x16", 4 * 16)])
def test_nodes_hold_tiles_of_a_torus(shape: str, expected: float) -> None:
    """16 replicas on each of 4 nodes; a tile of 4 x 4 has 16 edges to others, in both directions."""
    schedule, nodes = graphs.schedule(f"torus:shape={shape}", 64), np.arange(64) // 16
    assert count_crossings(schedule, nodes[place(schedule, nodes)]) <= 2 * expected


@pytest.mark.parametrize("graph", ["ring", "torus", "binary_tree", "star", "erdos_renyi", "d_equistatic", "ada"])
@pytest.mark.parametrize("nodes", [[0, 0, 0, 1, 1, 1, 1, 1], [0, 1, 2] * 4, [7] * 6, [3, 1, 2, 0], [0]])
def test_a_placement_is_a_permutation_that_is_never_worse(graph: str, nodes: list[int]) -> None:
    """Nodes of different sizes, ranks that are dealt in turn, a single node, and nodes with one rank each."""
    schedule, layout = graphs.schedule(graph, len(nodes)), np.array(nodes)
    ranks = place(schedule, nodes)
    assert sorted(ranks) == list(range(len(nodes))) and ranks[0] == 0
    assert count_crossings(schedule, layout[ranks]) <= count_crossings(schedule, layout)


def test_random_graphs_stay_as_they_are() -> None:
    assert place(graphs.schedule("random_ring", 8), np.arange(8) % 2).tolist() == list(range(8))
