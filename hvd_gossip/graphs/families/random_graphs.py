"""Static random graphs: random regular graphs, small worlds, and the graph of Erdős, Rényi and Gilbert.

They are functions of their seed alone, and equal on every rank without communication. W is row-stochastic. The
weights are the Metropolis weights, so that W is symmetric and doubly stochastic.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable

import numpy as np

from hvd_gossip.graphs import stationary
from hvd_gossip.graphs.registry import register
from hvd_gossip.graphs.seeds import generator, hash64
from hvd_gossip.graphs.topologies.base import Topology, check_replicas
from hvd_gossip.graphs.topologies.matrix import EdgeList, MetropolisTopology
from hvd_gossip.utils.option_checks import check_integer, check_number
from hvd_gossip.utils.spec_string import label

__all__ = ["erdos_renyi", "random_regular", "watts_strogatz"]

MAX_CHECKED_REPLICAS = 20_000
"""Larger graphs are not checked for connectivity, which would take each rank too long."""
MAX_ATTEMPTS = 100
"""The number of graphs that are drawn until one is connected."""
MAX_REDRAWS = 200
"""After so many draws of the ends that do not fit, all of them are drawn again."""
MAX_CHECKED_HASHED_REPLICAS = 4_096
"""As `MAX_CHECKED_REPLICAS`, for graphs whose matrix needs a hash of every pair."""
PAIRS_PER_WEIGHT = 25
"""Hashing so many pairs takes as long as building one weight of W."""
MAX_BLOCK_PAIRS = 1 << 22
"""The number of pairs that are hashed at once when the whole matrix is built."""


@register
def random_regular(n: int, d: int, seed: int = 0) -> Topology:
    r"""Return a random regular graph: every replica has d neighbors, without self-loops or parallel edges.

    `W[i, j] = 1/(d + 1)` on edges. For d >= 3 the graph is an expander with high probability, with a spectral gap of
    about `1 - (2 sqrt(d - 1) + 1)/(d + 1)`.

    Args:
        n: the number of replicas.
        d: the degree, less than n; n d must be even.
        seed: the seed of the graph.

    Raises:
        ValueError: n d is odd, d is not less than n, or no connected graph of this degree exists.

    Example:
        >>> len(random_regular(10, 3, seed=1).row(4).sources)
        3

    Source: Steger and Wormald, Generating Random Regular Graphs Quickly (1999), doi:10.1017/S0963548399003867; networkx
    `random_regular_graph`.
    """
    name = label("random_regular", d=d, seed=seed)
    n, d = check_replicas(name, n), check_integer("d", d, graph=name)
    if d >= n or n * d % 2:
        raise ValueError(
            f"graph {name!r}: d must be less than n and n * d must be even, but got d = {d} for {n} replicas."
        )
    if d == 1 and n > 2:
        raise ValueError(f"graph {name!r}: d must be at least 2 for {n} replicas, or the graph is not connected.")
    return _first_connected(name, seed, lambda random: EdgeList(name, n, *_regular_edges(n, d, random).T))


def _regular_edges(n: int, d: int, random: np.random.RandomState) -> np.ndarray:
    """Draw the edges of a random regular graph by pairing the ends of edges at random.

    Pairs that are loops or double edges are dissolved and paired again, together with as many valid edges.
    """
    if d == 2:
        # A 2-regular graph is a set of rings, and random pairing hardly ever gives a single, connected one.
        order = random.permutation(n)
        return np.sort(np.stack([order, np.roll(order, 1)], axis=1), axis=1)
    if 2 * d > n:
        return _complement(n, _regular_edges(n, n - 1 - d, random))
    edges, ends = np.empty(0, dtype=np.int64), np.repeat(np.arange(n), d)
    while len(ends):
        random.shuffle(ends)
        edges, refused = _add_edges(n, edges, ends[::2], ends[1::2])
        ends = np.concatenate([ends[::2][refused], ends[1::2][refused]])
        dissolved = np.unique(random.randint(0, max(1, len(edges)), size=min(len(edges), len(ends) // 2)))
        ends = np.concatenate([ends, edges[dissolved] // n, edges[dissolved] % n])
        edges = np.delete(edges, dissolved)
    return np.stack([edges // n, edges % n], axis=1)


def _complement(n: int, edges: np.ndarray) -> np.ndarray:
    """Return the pairs of replicas that are not connected by these edges."""
    is_absent = np.triu(np.ones((n, n), dtype=bool), k=1)
    is_absent[edges[:, 0], edges[:, 1]] = False
    return np.argwhere(is_absent)


def _add_edges(n: int, edges: np.ndarray, heads: np.ndarray, tails: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Add new edges to a graph, except loops and those that occur twice.

    Args:
        n: the number of replicas.
        edges: the edges of the graph as ascending numbers `smaller end * n + larger end`, int64 of shape [m].
        heads: one end of each new edge, int64 of shape [k].
        tails: the other end of each new edge, int64 of shape [k].

    Returns:
        All edges as ascending numbers, and a bool array of shape [k] that marks the new edges that were refused.
    """
    new = np.minimum(heads, tails) * n + np.maximum(heads, tails)
    ordered = np.sort(new)
    refused = (heads == tails) | np.isin(new, ordered[1:][ordered[1:] == ordered[:-1]])
    if len(edges):
        refused |= np.append(edges, -1)[np.searchsorted(edges, new)] == new
    return np.sort(np.concatenate([edges, new[~refused]])), refused


@register
def watts_strogatz(n: int, k: int, p: float = 0.1, seed: int = 0) -> Topology:
    r"""Return a small-world graph: a ring lattice whose edges are each rewired at random with probability p.

    `W[i, j] = 1/(1 + max(d_i, d_j))` on edges. The number of edges is n k/2 for every p.

    Args:
        n: the number of replicas.
        k: the number of neighbors before rewiring, counting both sides. Must be even and less than n.
        p: the probability that an edge is rewired, in [0, 1].
        seed: the seed of the graph.

    Raises:
        ValueError: k is odd or not less than n, p is not in [0, 1], or no connected graph was found.

    Example:
        >>> int(watts_strogatz(12, k=4, p=0.2, seed=1).degrees()[0].sum())
        48

    Source: Watts and Strogatz, Collective dynamics of 'small-world' networks (1998), doi:10.1038/30918; networkx
    `watts_strogatz_graph`.
    """
    name = label("watts_strogatz", k=k, p=p, seed=seed)
    n, k = check_replicas(name, n), check_integer("k", k, 2, graph=name)
    if k % 2 or k >= n:
        raise ValueError(f"graph {name!r}: k must be an even number less than n, but got k = {k} for {n} replicas.")
    p = check_number("p", p, lambda p: 0 <= p <= 1, "a probability from 0 to 1", graph=name)
    return _first_connected(name, seed, lambda random: EdgeList(name, n, *_rewired_edges(n, k, p, random).T))


def _rewired_edges(n: int, k: int, p: float, random: np.random.RandomState) -> np.ndarray:
    """Draw the edges of a small world; a new end is drawn again if it gives a loop or a double edge."""
    starts = np.repeat(np.arange(n), k // 2)
    ends = (starts + np.tile(np.arange(1, k // 2 + 1), n)) % n
    is_rewired = (random.random_sample(len(starts)) < p) & (k < n - 1)
    fixed, _ = _add_edges(n, np.empty(0, dtype=np.int64), starts[~is_rewired], ends[~is_rewired])
    while True:
        edges, remaining = fixed, starts[is_rewired]
        for _ in range(MAX_REDRAWS):
            new_ends = random.randint(0, n, size=len(remaining), dtype=np.int64)
            edges, refused = _add_edges(n, edges, remaining, new_ends)
            remaining = remaining[refused]
            if not len(remaining):
                return np.stack([edges // n, edges % n], axis=1)


class ErdosRenyi(MetropolisTopology):
    r"""A graph in which each pair of replicas is connected with probability p: `W[i, j] = 1/(1 + max(d_i, d_j))`.

    A hash decides for each pair. A row takes O(n d) work, and the matrix O(n^2).

    Args:
        name: the spec string of the graph.
        n: the number of replicas.
        p: the probability of an edge.
        key: a 64-bit integer that selects one of the random graphs.
    """

    def __init__(self, name: str, n: int, p: float, key: int) -> None:
        super().__init__(name, n)
        self._p, self._key = p, key

    def _connected(self, ranks: np.ndarray | int, others: np.ndarray) -> np.ndarray:
        """Return whether each pair is connected, a bool array of the shape that both arguments broadcast to."""
        pair = (np.minimum(ranks, others) * self.n + np.maximum(ranks, others)).astype(np.uint64)
        threshold = min(int(self._p * 2**64), 2**64 - 1)
        return (hash64(pair ^ np.uint64(self._key)) <= np.uint64(threshold)) & (ranks != others)

    def _sources(self, rank: int) -> np.ndarray:
        return np.flatnonzero(self._connected(rank, np.arange(self.n)))

    @property
    def edge_key(self) -> Hashable:
        return ("erdos_renyi", self.n, self._p, self._key)

    def max_nnz(self) -> int:
        # The bound limits the work too, and every pair has to be hashed even if few of them are connected.
        return int(max(self._p * self.n**2, self.n**2 / PAIRS_PER_WEIGHT)) + self.n

    def _edges(self) -> tuple[np.ndarray, np.ndarray]:
        ranks = np.arange(self.n)
        edges = []
        for block in np.array_split(ranks, -(-(self.n**2) // MAX_BLOCK_PAIRS)):
            rows, columns = np.nonzero(self._connected(block[:, None], ranks) & (block[:, None] < ranks))
            edges.append(np.stack([rows + block[0], columns]))
        heads, tails = np.concatenate(edges, axis=1)
        return heads, tails


@register
def erdos_renyi(n: int, p: float | None = None, seed: int = 0) -> Topology:
    r"""Return a random graph in which each pair of replicas is connected with probability p.

    `W[i, j] = 1/(1 + max(d_i, d_j))` on edges. For up to 4,096 replicas, graphs are sampled until one is connected. For
    more replicas, the first sample is used.

    Args:
        n: the number of replicas.
        p: the probability of an edge, in (0, 1] (default: 2 ln(n)/n, twice the threshold of connectivity).
        seed: the seed of the graph.

    Raises:
        ValueError: p is not in (0, 1], or is so small that no connected graph was found.

    Example:
        >>> erdos_renyi(10, p=0.5, seed=3).symmetric
        True

    Source: Gilbert, Random Graphs (1959), doi:10.1214/aoms/1177706098; networkx `erdos_renyi_graph`.
    """
    name = label("erdos_renyi", p=p, seed=seed)
    n = check_replicas(name, n)
    if p is None:
        p = min(1.0, 2 * math.log(n) / n) if n > 1 else 1.0
    p = check_number("p", p, lambda p: 0 < p <= 1, "a probability above 0 and at most 1", graph=name)

    def draw(random: np.random.RandomState) -> Topology:
        low, high = random.randint(0, 2**32, size=2, dtype=np.uint64).tolist()
        return ErdosRenyi(name, n, p, high << 32 | low)

    return _first_connected(name, seed, draw, "Use a larger p.", MAX_CHECKED_HASHED_REPLICAS)


def _first_connected(
    name: str,
    seed: int,
    draw: Callable[[np.random.RandomState], Topology],
    advice: str = "Use a graph with more edges.",
    max_checked: int = MAX_CHECKED_REPLICAS,
) -> Topology:
    """Return the first connected graph of a seed, or the very first if it has more than `max_checked` replicas.

    Raises:
        ValueError: none of the first hundred is connected.
    """
    for attempt in range(MAX_ATTEMPTS):
        graph = draw(generator(name.partition(":")[0], seed, attempt))
        if graph.n > max_checked or len(stationary.closed_classes(graph)) == 1:
            return graph
    raise ValueError(f"graph {name!r}: none of {MAX_ATTEMPTS} random graphs is connected. {advice}")
