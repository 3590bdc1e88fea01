"""The effective number of neighbors of a run's replicas, by which the default scales the learning rate of SGD."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache

from hvd_gossip.algorithms.base import Algorithm, uses_graph
from hvd_gossip.algorithms.periodic import PeriodicGlobalAverage
from hvd_gossip.algorithms.solo import Solo
from hvd_gossip.graphs import Schedule, Topology, complete, random_matching
from hvd_gossip.graphs.adaptive import needs_feedback
from hvd_gossip.graphs.analysis.neighbors import effective_neighbors

__all__ = ["count_neighbors"]


def count_neighbors(method: Algorithm, graph: Schedule, n: int) -> Callable[[int, int], float]:
    """Return a function that maps a step and its epoch to the effective number of neighbors of n replicas.

    Args:
        method: The algorithm. Without a graph, its averages count as those of the complete graph.
        graph: The schedule of the replicas, or of equal groups of them.
        n: The number of replicas.
    """
    if isinstance(method, Solo):
        return lambda step, epoch: 1.0
    period = steps_per_round(method)
    if not uses_graph(method):
        everyone = effective_neighbors(complete(n), period=period)
        return lambda step, epoch: everyone
    group_size = n // graph.n
    # An asynchronous replica averages with one partner at a time, however dense its graph is.
    limit = effective_neighbors(random_matching(graph.n)) if method.asynchronous else graph.n

    @lru_cache(maxsize=8)
    def on_topology(topology: Topology) -> float:
        return effective_neighbors(topology, period=period)

    @lru_cache(maxsize=8)
    def in_epoch(epoch: int, decisions: str) -> float:
        return effective_neighbors(graph, epoch, period)

    def on_graph(step: int, epoch: int) -> float:
        if getattr(graph, "is_stepwise", False):
            return on_topology(graph(method.round_of(step), epoch))
        is_stationary = graph.period is not None or getattr(graph, "random", False)
        # The learning rate of an epoch's first step is computed both before and after its graph is chosen.
        decisions = repr(graph.state_dict()) if needs_feedback(graph) else ""
        return in_epoch(0 if is_stationary else epoch, decisions)

    return lambda step, epoch: group_size * min(limit, on_graph(step, epoch))


def steps_per_round(method: Algorithm) -> int:
    """Return the number of steps from one average of an algorithm to the next."""
    base = getattr(method, "base", None)
    inner = 1 if base is None else steps_per_round(base)
    if isinstance(method, PeriodicGlobalAverage) and not isinstance(base, Solo):
        # Its period is that of additional averages.
        return inner
    period = getattr(method, "period", 1)
    return inner * period if isinstance(period, int) else inner
