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
    r"""Return a schedule that averages within each node and pairs each node with one other node per round.

    `W(t) = B(t) x 11^T/g`, where x is the Kronecker product, g is the number of ranks per node, and B is the base-2
    graph of the nodes. Each rank sends one slice, so a node sends one model per round. With nodes of equal size, one
    period gives the exact average. With unequal nodes, the larger node of a pair moves less, so the replicas preserve
    their mean and converge to it.

    Args:
        n: the number of replicas.
        ranks_per_node: the number of consecutive ranks on each node (default: 1). The last node may have fewer.
        nodes: an alternative to `ranks_per_node` that lists the node of each rank, such as "0+0+1". A list shorter than
            n is repeated.

    Raises:
        ValueError: both options are given, or an option is malformed.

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
