"""The random graph of Erdős, Rényi and Gilbert, in which a hash decides for each pair whether it is connected.

W is row-stochastic. The weights are the Metropolis weights, so that W is symmetric and doubly stochastic.
"""

from __future__ import annotations

import math
from collections.abc import Hashable

import numpy as np

from hvd_gossip.graphs import stationary
from hvd_gossip.graphs.option_checks import check_number, check_replicas
from hvd_gossip.graphs.registry import register
from hvd_gossip.graphs.seeds import generator, hash64
from hvd_gossip.graphs.topologies.base import Topology
from hvd_gossip.graphs.topologies.matrix import MetropolisTopology
from hvd_gossip.utils.spec_string import label

__all__ = ["erdos_renyi"]

MAX_CHECKED_REPLICAS = 4_096
"""Larger graphs are not checked for connectivity, which would take each rank too long."""
MAX_ATTEMPTS = 100
"""The number of graphs that are drawn until one is connected."""
PAIRS_PER_WEIGHT = 25
"""Hashing so many pairs takes as long as building one weight of W."""
MAX_BLOCK_PAIRS = 1 << 22
"""The number of pairs that are hashed at once when the whole matrix is built."""


class ErdosRenyi(MetropolisTopology):
    r"""A graph in which each pair of replicas is connected with probability p: `W[i, j] = 1/(1 + max(d_i, d_j))`.

    A row takes O(n d) work, and the matrix O(n^2).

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

    `W[i, j] = 1/(1 + max(d_i, d_j))` on edges. Up to 4,096 replicas, graphs are drawn until one is connected; for more
    replicas the first one is taken.

    Args:
        n: the number of replicas.
        p: the probability of an edge, in (0, 1] (default: 2 ln(n)/n, twice the threshold of connectivity).
        seed: the seed of the graph.

    Raises:
        ValueError: p is not in (0, 1], or so small that no connected graph was found.

    Example:
        >>> erdos_renyi(10, p=0.5, seed=3).symmetric
        True

    Source: Gilbert, Random Graphs (1959), doi:10.1214/aoms/1177706098; networkx `erdos_renyi_graph`.
    """
    name = label("erdos_renyi", p=p, seed=seed)
    n = check_replicas(name, n)
    if p is None:
        p = min(1.0, 2 * math.log(n) / n) if n > 1 else 1.0
    p = check_number(name, "p", p, lambda p: 0 < p <= 1, "a probability above 0, at most 1")

    def draw(attempt: int) -> Topology:
        low, high = generator("erdos_renyi", seed, attempt).randint(0, 2**32, size=2, dtype=np.uint64).tolist()
        return ErdosRenyi(name, n, p, high << 32 | low)

    topology = stationary.first_connected(draw, MAX_ATTEMPTS, MAX_CHECKED_REPLICAS)
    if topology is None:
        raise ValueError(f"graph {name!r}: none of {MAX_ATTEMPTS} random graphs is connected: give a larger p")
    return topology
