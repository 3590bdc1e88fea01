"""The graph for ranks on several nodes: dense where memory is shared, and one peer over the network."""

from __future__ import annotations

import re
from collections.abc import Sequence

import numpy as np

from hvd_gossip.graphs.families.base_k import base_k
from hvd_gossip.graphs.registry import register
from hvd_gossip.graphs.schedules import FunctionSchedule
from hvd_gossip.graphs.topologies.base import Topology, check_replicas, matrix_from_edges
from hvd_gossip.graphs.topologies.derived import GroupMeans
from hvd_gossip.graphs.topologies.matrix import MatrixTopology
from hvd_gossip.utils.option_checks import check_integer
from hvd_gossip.utils.spec_string import label

__all__ = ["node_peers", "spec_of_nodes"]


@register
def node_peers(n: int, ranks_per_node: int | None = None, nodes: str | None = None) -> FunctionSchedule:
    r"""Return the schedule in which the ranks of a node take their mean, and each node averages with one other.

    `W(t) = B(t) x 11^T/g` with the Kronecker product x, g ranks on a node, and the base-2 graph B of the nodes. Ranks
    send a slice each, so that one model leaves a node in a round. A period averages exactly for any number of equal
    nodes. Between unequal nodes the larger one moves less: the mean of all ranks is kept, and is approached.

    Args:
        n: the number of replicas.
        ranks_per_node: so many ranks that follow each other share a node; the last one may have fewer (default: 1).
        nodes: in its place, the node of each rank, as "0+0+1"; a list that is shorter than n is repeated.

    Raises:
        ValueError: both options are given, or one has another form.

    Example:
        >>> [node_peers(8, ranks_per_node=2)(round).row(0).sources.tolist() for round in range(2)]
        [[1, 2, 3], [1, 4, 5]]

    Sources: Takezawa et al. (2023), arXiv:2305.11420 (the base-2 graph); Zhang et al. (2020), arXiv:2002.01119 (nodes
    as learners).
    """
    name = label("node_peers", ranks_per_node=ranks_per_node, nodes=nodes)
    ranks = np.arange(check_replicas(name, n))
    if nodes is None:
        groups = ranks // check_integer("ranks_per_node", 1 if ranks_per_node is None else ranks_per_node, graph=name)
    elif ranks_per_node is None and re.fullmatch(r"\d{1,9}(\+\d{1,9})*", str(nodes)):
        groups = numbered(np.resize(np.array(str(nodes).split("+"), dtype=np.int64), n).tolist())
    else:
        raise ValueError(f"graph {name!r}: expected either ranks_per_node, or the node of each rank as nodes=0+0+1")
    sizes = np.bincount(groups)
    between = base_k(len(sizes), k=1)

    def topology(round: int, epoch: int) -> Topology:
        return GroupMeans(f"{name} round {round}", balanced(between(round), sizes), groups)

    # No node has more than one peer; with the two largest ones as peers, this bound is reached.
    return FunctionSchedule(name, n, topology, period=between.period, degree=int(np.sort(sizes)[-2:].sum()) - 1)


def numbered(nodes: Sequence[int]) -> np.ndarray:
    """Return the node of each rank, numbered from 0 in the order of their first ranks."""
    numbers: dict[int, int] = {}
    return np.array([numbers.setdefault(node, len(numbers)) for node in nodes], dtype=np.int64)


def balanced(pairs: Topology, sizes: np.ndarray) -> Topology:
    """Return pairs of nodes with weights that keep the sum over their ranks; from 1/2, both get the mean of these."""
    if sizes.min() == sizes.max():
        return pairs
    rows, columns, weights = pairs.coordinates()
    rows, columns, weights = (values[rows != columns] for values in (rows, columns, weights))
    own, other = sizes[rows], sizes[columns]
    # The smaller node keeps a little of its own mean, or its ranks would be neighbors without a weight.
    moved = np.minimum(weights * 2 * (own * other) / (own + other), 0.99 * np.minimum(own, other))
    return MatrixTopology(pairs.name, matrix_from_edges(pairs.n, rows, columns, moved / own))


def spec_of_nodes(nodes: Sequence[int]) -> str:
    """Return the shortest spec string of `node_peers` for the node of each rank.

    Example:
        >>> spec_of_nodes([7, 7, 3, 3, 5]), spec_of_nodes([0, 1, 0, 1])
        ('node_peers:ranks_per_node=2', 'node_peers:nodes=0+1')
    """
    groups = numbered(nodes)
    first = int(np.count_nonzero(groups == 0))
    if np.array_equal(groups, np.arange(len(groups)) // first):
        return label("node_peers", ranks_per_node=first)
    # Launchers deal ranks to nodes in turns too, one or several at a time.
    turn = int(np.argmax((groups == 0) & (np.maximum.accumulate(groups) == groups.max())))
    repeats = turn and np.array_equal(np.resize(groups[:turn], len(groups)), groups)
    return label("node_peers", nodes="+".join(map(str, groups[:turn] if repeats else groups)))
