"""Static graphs in which the neighborhoods of ranks differ: star, binary tree, expander.

W is row-stochastic. W is symmetric, hence doubly stochastic.
"""

from __future__ import annotations

from math import isqrt

import numpy as np

from hvd_gossip.graphs.registry import register
from hvd_gossip.graphs.topologies.base import Topology, check_replicas
from hvd_gossip.graphs.topologies.matrix import EdgeList, LocalTopology, metropolis_weights

__all__ = ["binary_tree", "margulis", "star"]


@register
def star(n: int) -> Topology:
    r"""Return the star, in which every other replica is connected only to replica 0.

    `W[0, j] = W[j, 0] = 1/n`, `W[0, 0] = 1/n` and `W[j, j] = 1 - 1/n`, the Metropolis weights. The spectral gap is
    `1/n` for n >= 3.

    Args:
        n: the number of replicas, at least 1.

    Raises:
        ValueError: n is not an integer of at least 1.

    Example:
        >>> star(4).row(2).sources.tolist()
        [0]

    Source: Ying et al., Exponential Graph is Provably Efficient for Decentralized Deep Training (2021),
    arXiv:2110.13363 (as a graph for comparison).
    """
    leaves = np.arange(1, check_replicas("star", n))
    return EdgeList("star", n, np.zeros_like(leaves), leaves)


@register
def binary_tree(n: int) -> Topology:
    r"""Return the complete binary tree: replica i is connected to (i - 1)/2, its parent, and to 2i + 1 and 2i + 2.

    `W[i, j] = 1/(1 + max(degree_i, degree_j))` on edges, the Metropolis weights.

    Args:
        n: the number of replicas, at least 1.

    Raises:
        ValueError: n is not an integer of at least 1.

    Example:
        >>> binary_tree(6).row(1).sources.tolist()
        [0, 3, 4]

    Source: Vogels et al., RelaySum for Decentralized Deep Learning on Heterogeneous Data (2021), arXiv:2110.04175
    (trees as graphs for training).
    """
    n = check_replicas("binary_tree", n)

    def degree(ranks: np.ndarray) -> np.ndarray:
        return (ranks > 0).astype(int) + (2 * ranks + 1 < n) + (2 * ranks + 2 < n)

    def neighbors(ranks: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        sources = np.stack([(ranks - 1) // 2, 2 * ranks + 1, 2 * ranks + 2], axis=1)
        exists = (sources >= 0) & (sources < n)
        sources = np.where(exists, sources, ranks[:, None])
        weights = metropolis_weights(degree(sources), degree(ranks)[:, None])
        return sources, np.where(exists, weights, 0.0)

    return LocalTopology("binary_tree", n, "binary_tree", neighbors)


@register
def margulis(n: int) -> Topology:
    r"""Return the expander of Margulis, Gabber and Galil on an m x m torus, n = m^2.

    Replica (x, y) is connected to (x ± 2y, y), (x ± (2y + 1), y), (x, y ± 2x) and (x, y ± (2x + 1)) modulo m. Each of
    the eight edges has weight 1/9, and the weights of coinciding edges are added. The spectral gap has a lower bound
    that is independent of n.

    Args:
        n: the number of replicas, a square.

    Raises:
        ValueError: n is not a square.

    Example:
        >>> margulis(9).row(0).sources.tolist()
        [1, 2, 3, 6]

    Source: Gabber and Galil, Explicit constructions of linear-sized superconcentrators (1981),
    doi:10.1016/0022-0000(81)90040-4; networkx `margulis_gabber_galil_graph`.
    """
    n = check_replicas("margulis", n)
    m = isqrt(n)
    if m * m != n:
        raise ValueError(f"graph 'margulis': n must be a square, such as {m * m} or {(m + 1) ** 2}, but got {n}.")

    def neighbors(ranks: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        x, y = ranks // m, ranks % m
        along_x = [(x + sign * (2 * y + odd)) % m * m + y for sign in (-1, 1) for odd in (0, 1)]
        along_y = [x * m + (y + sign * (2 * x + odd)) % m for sign in (-1, 1) for odd in (0, 1)]
        sources = np.stack(along_x + along_y, axis=1)
        return sources, np.full(sources.shape, 1 / 9)

    return LocalTopology("margulis", n, "margulis", neighbors)
