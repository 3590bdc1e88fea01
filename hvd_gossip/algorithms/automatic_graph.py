"""What `graph="auto"` means for an algorithm on some nodes."""

from __future__ import annotations

from collections.abc import Sequence

from hvd_gossip.algorithms.base import Algorithm, is_built_in
from hvd_gossip.graphs import schedule
from hvd_gossip.graphs.families.node_peers import spec_of_nodes
from hvd_gossip.graphs.registry import DENSE
from hvd_gossip.graphs.topologies.derived import GroupMeans

__all__ = ["automatic_graph"]

ONE_PEER = "base_k:k=1"


def automatic_graph(algorithm: Algorithm, nodes: Sequence[int], has_groups: bool = False) -> str:
    """Return the spec string of the graph that sends least between nodes, of those that an algorithm allows.

    Args:
        algorithm: what is run; of a user's own nobody knows whether its graph may change.
        nodes: the node of each rank.
        has_groups: whether the graph connects groups of ranks that the user has named.

    Example:
        >>> from hvd_gossip.algorithms import algorithm
        >>> [automatic_graph(algorithm("dpsgd"), nodes) for nodes in ([0, 0, 0], [0, 1, 2], [0, 0, 2, 2])]
        ['exponential', 'base_k:k=1', 'node_peers:ranks_per_node=2']
    """
    if algorithm.streams:
        return ONE_PEER
    # Asynchronous methods have one partner at a time on any graph.
    has_choice = not (algorithm.centralized or algorithm.asynchronous or algorithm.requirements.static)
    if len(set(nodes)) == 1 or not has_choice or not is_built_in(algorithm):
        return DENSE
    if has_groups or len(set(nodes)) == len(nodes):
        return ONE_PEER
    spec = spec_of_nodes(nodes)
    # With weights of its own, a method would send along every edge between two nodes.
    return spec if isinstance(algorithm.prepare(schedule(spec, len(nodes)))(0), GroupMeans) else ONE_PEER
