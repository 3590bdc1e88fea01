"""The limit of repeated mixing: whether the replicas reach consensus, and on which weighted mean.

W is the transition matrix of a Markov chain. Its stationary distribution pi tells how much each replica counts in the
mean that all of them converge to.
"""

from __future__ import annotations

import warnings

import numpy as np
import scipy

from hvd_gossip.graphs.schedules import Schedule, sample_rounds
from hvd_gossip.graphs.topologies.base import Topology, check_topology, matrix_product
from hvd_gossip.graphs.topologies.matrix import MatrixTopology

__all__ = ["check_consensus", "closed_classes", "drift_message", "limit_weights", "validate_schedule"]

MAX_ITERATIONS = 5_000
"""After so many iterations the stationary distribution is computed by a direct solver instead."""
MAX_REPLICAS = 20_000
"""Schedules of more replicas are not validated, and warnings give no limit weights for them."""
MAX_PRODUCT_REPLICAS = 1_000
"""For more replicas the mean of the matrices of a period stands for their product, which would be dense."""


def limit_weights(topology: Topology) -> np.ndarray:
    r"""Return the weight of each replica in the mean that all replicas converge to: `pi W = pi`, `sum_j pi_j = 1`.

    Since `W^t -> 1 pi`, all values converge to `sum_j pi_j x_j(0)`. W is doubly stochastic if and only if all of these
    weights are 1/n.

    Args:
        topology: the graph, used in every round.

    Returns:
        pi, a float64 array of shape [n].

    Raises:
        ValueError: the replicas do not reach consensus.

    Example:
        >>> from hvd_gossip.graphs import MatrixTopology
        >>> limit_weights(MatrixTopology("uneven", [[0.5, 0.5], [0.25, 0.75]])).round(3).tolist()
        [0.333, 0.667]

    Source: Levin and Peres, Markov Chains and Mixing Times (2017), section 1.5.
    """
    check_topology(topology)
    check_consensus(topology)
    matrix = topology.full_matrix()
    weights = np.full(topology.n, 1 / topology.n)
    for _ in range(MAX_ITERATIONS):
        # (I + W)/2 has the same limit as W, but no eigenvalue near -1 that would slow the iteration down.
        following = (weights + matrix.T @ weights) / 2
        if np.abs(following - weights).max() <= 1e-16:
            return following / following.sum()
        weights = following
    # One of the n equations pi (W - I) = 0 follows from the others; the last one is replaced by sum pi = 1.
    equations = (matrix.T - scipy.sparse.eye_array(topology.n)).tolil()
    equations[topology.n - 1, :] = 1.0
    right_side = np.zeros(topology.n)
    right_side[-1] = 1.0
    return np.maximum(np.atleast_1d(scipy.sparse.linalg.spsolve(equations.tocsc(), right_side)), 0.0)


def limit_weights_or_none(topology: Topology) -> np.ndarray | None:
    """Return the limit weights, or None if the graph is not connected or has more than 20,000 replicas."""
    if topology.n > MAX_REPLICAS or len(closed_classes(topology)) > 1:
        return None
    return limit_weights(topology)


def closed_classes(topology: Topology) -> list[int]:
    """Return one replica of each closed class, a group of connected replicas that receives nothing from outside.

    The replicas can reach consensus only if there is a single closed class.
    """
    matrix = topology.full_matrix()
    count, component = scipy.sparse.csgraph.connected_components(matrix, directed=True, connection="strong")
    edges = matrix.tocoo()
    is_open = np.zeros(count, dtype=bool)
    is_open[component[edges.row[component[edges.row] != component[edges.col]]]] = True
    return [int(first) for first in np.unique(component, return_index=True)[1][~is_open]]


def check_consensus(topology: Topology) -> None:
    """Check that the replicas reach consensus if they mix by this graph in every round.

    Raises:
        ValueError: the graph is not connected, or W is periodic.
    """
    roots = closed_classes(topology)
    if len(roots) > 1:
        raise ValueError(
            f"graph {topology.name!r} is not connected: replicas {roots[0]} and {roots[1]} never exchange "
            f"information, not even indirectly ({len(roots)} separate groups). Add edges that connect all replicas."
        )
    if topology.n > 1 and (period := periodicity(topology, roots[0])) != 1:
        raise ValueError(
            f"graph {topology.name!r}: the replicas never reach consensus, because W is periodic and their values "
            f"repeat after {period} rounds. Use weights=lazy, so that each replica keeps part of its own value."
        )


def periodicity(topology: Topology, root: int) -> int:
    """Return the period of W as a Markov chain; it is 1 if the replicas reach consensus.

    Args:
        topology: a graph with a single closed class.
        root: a replica of this class.
    """
    matrix = topology.full_matrix()
    if (matrix.diagonal() > 0).any():
        return 1
    level = scipy.sparse.csgraph.shortest_path(matrix, unweighted=True, indices=root)
    edges = matrix.tocoo()
    reachable = np.isfinite(level[edges.row]) & np.isfinite(level[edges.col])
    # The period divides the length of every cycle, and an edge that skips levels closes a cycle of this length.
    cycle_lengths = (level[edges.row] + 1 - level[edges.col])[reachable]
    return int(np.gcd.reduce(cycle_lengths.astype(np.int64)))


def validate_schedule(schedule: Schedule) -> None:
    """Check that the replicas reach consensus under a schedule with a period, and warn if their mean changes.

    Raises:
        ValueError: the graphs of a period do not connect all replicas, or the product of their matrices is periodic.

    Warns:
        UserWarning: W is not doubly stochastic in some round; the message tells what the replicas converge to.
    """
    if schedule.n > MAX_REPLICAS:
        return
    rounds = sample_rounds(schedule)
    product = None if schedule.period is None else period_product(schedule, rounds)
    if product is not None:
        check_consensus(product)
    drifting = next((topology for topology in rounds if not topology.doubly_stochastic), None)
    if drifting is not None:
        where = "" if schedule.period == 1 else f" in {drifting.name!r}"
        warnings.warn(drift_message(product or drifting, schedule.name, where), stacklevel=3)


def period_product(schedule: Schedule, rounds: list[Topology]) -> Topology:
    """Return `W(T-1) … W(1) W(0)` over a period T as one graph.

    For more than 1,000 replicas it is the mean of the matrices, which connects all replicas if the product does.
    """
    if len(rounds) == 1:
        return rounds[0]
    matrices = {id(topology): topology.full_matrix() for topology in rounds}
    if schedule.n > MAX_PRODUCT_REPLICAS:
        total = sum(matrices.values(), scipy.sparse.csr_array((schedule.n, schedule.n)))
        return MatrixTopology(schedule.name, total / len(matrices))
    product = matrix_product([matrices[id(topology)] for topology in rounds])
    return MatrixTopology(schedule.name, product / product.sum(axis=1, keepdims=True))


def warn_if_drifting(topology: Topology) -> Topology:
    """Return the topology, after a warning if its W is not doubly stochastic.

    Warns:
        UserWarning: tells what the replicas converge to.
    """
    if not topology.doubly_stochastic:
        warnings.warn(drift_message(topology, topology.name), stacklevel=3)
    return topology


def drift_message(topology: Topology, name: str, where: str = "") -> str:
    """Return the warning that the replicas do not converge to their mean.

    Args:
        topology: a graph whose W is not doubly stochastic.
        name: the name of the graph or schedule in the message.
        where: " in 'NAME'", the round of a schedule that causes it.
    """
    start = f"graph {name!r}: W is not doubly stochastic{where}, so the replicas do not converge to their mean"
    advice = "To preserve the mean, use weights=metropolis on an undirected graph."
    weights = limit_weights_or_none(topology)
    if weights is None:
        return f"{start}. {advice}"
    largest, smallest = int(np.argmax(weights)), int(np.argmin(weights))
    return (
        f"{start} but to a weighted mean, in which replica {largest} has weight {weights[largest]:.3g} and replica "
        f"{smallest} has {weights[smallest]:.3g} (equal weights: {1 / topology.n:.3g}). {advice}"
    )
