"""The graph of a job that goes on with fewer replicas."""

from __future__ import annotations

import copy
import itertools
import warnings
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import cast

from hvd_gossip.graphs.adaptive import AdaptiveSchedule, needs_feedback
from hvd_gossip.graphs.edges import from_networkx
from hvd_gossip.graphs.families.ada import AdaFeedback
from hvd_gossip.graphs.families.node_peers import spec_of_nodes
from hvd_gossip.graphs.registry import schedule
from hvd_gossip.graphs.schedules import FunctionSchedule, Schedule
from hvd_gossip.graphs.topologies.base import Topology
from hvd_gossip.graphs.topologies.derived import GroupMeans
from hvd_gossip.graphs.weights import lazy_schedule

__all__ = ["remaining_groups", "resized"]

NEAREST = {"hypercube": "hyper_hypercube", "torus": "ring_lattice:k=4"}
"""Graphs of any size in place of those that need a certain one."""
OTHERWISE = ("exponential", "ring")
"""What replaces a schedule that was made for one number of replicas; some algorithms need a symmetric graph."""


def resized(
    graph: Schedule, survivors: Sequence[int], check: Callable[[Schedule], object] = lambda _: None
) -> Schedule:
    """Return the graph of the replicas that are left: by the same spec string, or else the nearest that fits.

    A graph of your own, or from a file, loses the dead replicas with their edges. If it falls apart, an edge connects
    each part to the next one.

    Args:
        graph: that of all replicas.
        survivors: the replicas that are left, in ascending order.
        check: raise ValueError for a graph that the algorithm cannot use.

    Warns:
        UserWarning: the graph does not exist for so many replicas; says which one is used.

    Example:
        >>> resized(schedule("exponential", 4), [0, 1, 3]).n
        3
    """
    n = len(survivors)
    if isinstance(graph, AdaFeedback):
        # A schedule that is built anew would miss the decisions, both the earlier ones and those to come.
        return graph.resized(n)
    if needs_feedback(graph):
        return following(graph, n)
    for candidate, is_lazy in ((c, is_lazy) for c in candidates(graph, survivors) for is_lazy in (False, True)):
        try:
            result = schedule(candidate, n)
            result = lazy_schedule(result) if is_lazy else result
            check(result)
        except ValueError:
            continue
        if is_lazy:
            warnings.warn(
                f"the algorithm requires different weights for {n} replicas. Using {result.name!r} instead.",
                stacklevel=2,
            )
        elif candidate != graph.name and not isinstance(result(0), GroupMeans):
            warnings.warn(
                f"graph {graph.name!r} does not exist for {n} replicas. Using {result.name!r} instead.", stacklevel=2
            )
        return result
    raise ValueError(f"no graph exists for {n} replicas")


def following(graph: AdaptiveSchedule, n: int) -> Schedule:
    """Return an adaptive schedule for n replicas, which takes over the decisions of the one that gets measurements."""
    smaller = cast("AdaptiveSchedule", schedule(graph.name, n))

    def graph_of(round: int, epoch: int) -> Topology:
        smaller.load_state_dict(copy.deepcopy(graph.state_dict()))
        return smaller(round, epoch)

    return FunctionSchedule(graph.name, n, graph_of)


def remaining_groups(survivors: Sequence[int], group_size: int) -> dict[int, int]:
    """Return the groups that have replicas left, with the number of them.

    Args:
        survivors: the replicas that are left, in ascending order.
        group_size: the number of replicas that each group had; they follow each other.

    Example:
        >>> remaining_groups([0, 1, 3, 6, 7], 2)
        {0: 2, 1: 1, 3: 2}
    """
    return dict(Counter(replica // group_size for replica in survivors))


def candidates(graph: Schedule, survivors: Sequence[int]) -> Iterator[str | Topology]:
    """Yield graphs that may take the place of another one, the best first."""
    name = graph.name.partition(":")[0]
    if isinstance(first := graph(0), GroupMeans):
        yield spec_of_nodes(first.groups[list(survivors)].tolist())
    yield from (graph.name, name)
    if name in NEAREST:
        yield NEAREST[name]
    elif graph.period == 1 and len(survivors) > 1:
        yield remaining_graph(graph(0), survivors)
    yield from OTHERWISE


def remaining_graph(topology: Topology, survivors: Sequence[int]) -> Topology:
    """Return what is left of a graph, connected, with the weights of Metropolis and Hastings."""
    import networkx as nx

    edges = topology.to_networkx().to_undirected().subgraph(survivors)
    rest = nx.Graph(nx.relabel_nodes(edges, {replica: number for number, replica in enumerate(survivors)}))
    parts = [min(part) for part in nx.connected_components(rest)]
    rest.add_edges_from(itertools.pairwise(parts))
    return from_networkx(rest, weights="metropolis", name=f"what is left of {topology.name}")
