"""Placement of the replicas of a graph on nodes, so that little of their traffic leaves a node.

The traffic of a pair of replicas is the number of messages between them in the rounds of the schedule. Blocks of the
graph are tried first, which are exact for rings, tori, hypercubes, exponential graphs and graphs of groups whose
dimensions the nodes divide. Pairs of replicas are then exchanged as long as this helps.

Source: Kernighan and Lin, An Efficient Heuristic Procedure for Partitioning Graphs (1970),
doi:10.1002/j.1538-7305.1970.tb01770.x (exchanges).
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Sequence

import numpy as np
import scipy

from hvd_gossip.graphs.schedules import Schedule, as_schedule, distinct_topologies
from hvd_gossip.graphs.topologies.base import Topology, edges_of
from hvd_gossip.graphs.topologies.cayley import Cayley

__all__ = ["count_crossings", "place"]

MAX_EXCHANGED_REPLICAS = 512
"""Larger graphs stay as the best blocks are; an exchange looks at all pairs of replicas."""


def place(graph: Topology | Schedule, nodes: Sequence[int] | np.ndarray) -> np.ndarray:
    """Return the rank at which each replica of a graph runs best.

    Args:
        graph: a graph, or a schedule. Nothing is gained for one that draws its graphs at random.
        nodes: the node of each rank, any integers, shape [n].

    Returns:
        The rank of each replica, an int64 array of shape [n]; replica 0 stays at rank 0. It is `0, 1, 2, …` unless
        another order sends fewer messages between nodes. A dense lattice has consecutive replicas on each node.

    Example:
        >>> from hvd_gossip.graphs import ring
        >>> place(ring(4), nodes=[0, 1, 0, 1]).tolist()  # ranks were dealt to two nodes in turn
        [0, 2, 1, 3]
    """
    schedule = as_schedule(graph)
    nodes = np.unique(nodes, return_inverse=True)[1]
    if getattr(schedule, "random", False) or len(set(nodes)) in (1, len(nodes)):
        return np.arange(schedule.n)
    topologies = distinct_topologies(schedule)
    first = topologies[0][0]
    # Its blocks need that order. A complete graph has no preference, but it may thin out, as Ada's does.
    if first.lattice and (first.degree < first.n - 1 or schedule.period is None):
        firsts = np.unique(nodes, return_index=True)[1]
        return np.argsort(firsts[nodes], kind="stable")
    traffic = _traffic(topologies)
    shapes = {topology.shape for topology, _ in topologies if isinstance(topology, Cayley)} | {(schedule.n,)}
    candidates = [nodes, *(block for shape in sorted(shapes) for block in _blocks(shape, nodes))]
    best = min(candidates, key=lambda placed: _cut(traffic, placed))
    if schedule.n <= MAX_EXCHANGED_REPLICAS:
        best = _exchange(traffic, best)
    if _cut(traffic, best) == _cut(traffic, nodes):
        return np.arange(schedule.n)
    ranks = np.empty(schedule.n, np.int64)
    ranks[np.argsort(best, kind="stable")] = np.argsort(nodes, kind="stable")
    return ranks


def count_crossings(graph: Topology | Schedule, nodes: Sequence[int] | np.ndarray) -> float:
    """Return the messages between nodes in an average round, where replica i runs on `nodes[i]`.

    Example:
        >>> from hvd_gossip.graphs import ring
        >>> count_crossings(ring(4), [0, 1, 0, 1]), count_crossings(ring(4), [0, 0, 1, 1])
        (8.0, 4.0)
    """
    topologies = distinct_topologies(as_schedule(graph))
    return _cut(_traffic(topologies), np.asarray(nodes)) / sum(count for _, count in topologies)


def _traffic(topologies: list[tuple[Topology, int]]) -> scipy.sparse.csr_array:
    """Return the messages between each two replicas, in both directions together."""
    n = topologies[0][0].n
    total = scipy.sparse.csr_array((n, n))
    for topology, count in topologies:
        rows, columns = edges_of(topology.full_matrix())
        total = total + scipy.sparse.csr_array((np.full(len(rows), float(count)), (rows, columns)), shape=(n, n))
    return (total + total.T).tocsr()


def _cut(traffic: scipy.sparse.csr_array, placed: np.ndarray) -> float:
    """Return the messages between nodes, where replica i runs on node `placed[i]`."""
    pairs = traffic.tocoo()
    return float(pairs.data[placed[pairs.row] != placed[pairs.col]].sum()) / 2


def _blocks(shape: tuple[int, ...], nodes: np.ndarray) -> Iterator[np.ndarray]:
    """Yield placements in which a node holds a block of a grid: neighbors, or replicas at equal distances.

    Replicas at equal distances are the subgroups of the grid; they suit exponential graphs.
    """
    order = np.argsort(nodes, kind="stable")
    yield nodes[order]
    sizes = np.bincount(nodes)
    if len(set(sizes)) > 1:
        return
    grid = np.stack(np.unravel_index(np.arange(len(nodes)), shape))
    for lengths in itertools.product(*(_divisors(length) for length in shape)):
        if math.prod(lengths) != sizes[0]:
            continue
        numbers = [length // block for length, block in zip(shape, lengths, strict=True)]
        for is_strided in itertools.product((False, True), repeat=len(shape)):
            parts = [
                x % number if strided else x // block
                for x, number, block, strided in zip(grid, numbers, lengths, is_strided, strict=True)
            ]
            yield np.ravel_multi_index(parts, numbers)


def _divisors(number: int) -> list[int]:
    return [divisor for divisor in range(1, number + 1) if number % divisor == 0]


def _exchange(traffic: scipy.sparse.csr_array, placed: np.ndarray) -> np.ndarray:
    """Exchange the pair of replicas that saves most messages between nodes, until none saves any."""
    placed, dense = placed.copy(), traffic.toarray()
    members = np.eye(placed.max() + 1)[placed]
    for _ in range(len(placed)):
        to_node = dense @ members
        own = to_node[np.arange(len(placed)), placed]
        # What replica i saves by moving to the node of replica j.
        gain = to_node[:, placed] - own[:, None]
        saved = gain + gain.T - 2 * dense
        # Replica 0 stays where rank 0 is, whose node may be larger than others.
        saved[0] = saved[:, 0] = 0
        saved[placed[:, None] == placed] = 0
        first, second = np.unravel_index(np.argmax(saved), saved.shape)
        if saved[first, second] <= 0:
            break
        placed[[first, second]], members[[first, second]] = placed[[second, first]], members[[second, first]]
    return placed
