"""The graphs of `adaptive_groups`: for each group size, a short cycle of partitions of the nodes."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import lru_cache

import numpy as np

from hvd_gossip.graphs.families.node_peers import numbered
from hvd_gossip.graphs.seeds import generator
from hvd_gossip.graphs.topologies.base import Topology
from hvd_gossip.graphs.topologies.cliques import Cliques
from hvd_gossip.graphs.topologies.derived import GroupMeans, Partition

__all__ = ["ALL_RANKS", "WITHIN_NODES", "GroupCycle"]

MAX_GROUP_NODES = 32
"""A larger group would send over 97 % of the bytes of an allreduce, so the next level has all nodes."""
CYCLE_LENGTHS = (8, 6, 4, 3, 3)
"""Partitions of each level. Large groups mix in fewer rounds, and each partition costs a communicator."""
WITHIN_NODES, ALL_RANKS = -1, -2
"""Levels for few-bit averages: each node is a group, or all ranks are. The members of a group get identical results."""
CANDIDATES = 16
"""Random orders of the nodes, of which a round takes the one that repeats the fewest pairs."""


class IdenticalMeans(Partition):
    """A partition in which even pairs average as a clique. Otherwise, each member rounds the mean in its own way."""

    def _find_cliques(self) -> Cliques:
        return Cliques(self.groups)


class GroupCycle:
    """The partitions of the ranks into groups, by round and by the level of the group size.

    Level 0 has pairs of nodes, each further level has groups that are twice as large, and the last level has a single
    group. The ranks of a node are always in the same group. If there is only one node, each rank counts as a node.

    Args:
        nodes: the node of each rank.

    Attributes:
        sizes: the number of ranks in the largest group of each level, if all nodes have the mean number of ranks.
        nodes: the node of each rank, or nothing if each rank counts as a node.

    Example:
        >>> cycle = GroupCycle([0] * 6)
        >>> cycle.sizes, [cycle.partition(0, level).row(0).sources.tolist() for level in range(3)]
        ([2, 3, 6], [[1], [1, 2], [1, 2, 3, 4, 5]])
    """

    name = "adaptive groups"
    period = None
    validated = True

    def __init__(self, nodes: Sequence[int]) -> None:
        self.n = len(nodes)
        self._nodes = numbered(nodes) if len(set(nodes)) > 1 else np.arange(self.n)
        self._masses = np.bincount(self._nodes)
        count = len(self._masses)
        limits = [2**level for level in range(1, MAX_GROUP_NODES.bit_length())]
        self._group_counts = sorted({1, *(math.ceil(count / limit) for limit in limits)}, reverse=True)
        self.sizes = [round(math.ceil(count / groups) * self.n / count) for groups in self._group_counts]
        self.nodes: tuple[int, ...] = tuple(self._nodes.tolist()) if count < self.n else ()
        self._graphs: dict[tuple[int, int], Topology] = {}

    def __call__(self, round: int, epoch: int = 0) -> Topology:
        """Act as a plain schedule that has one level in each epoch, so that any level can be checked or modelled."""
        return self.partition(round, level=epoch)

    def partition(self, round: int, level: int) -> Topology:
        """Return the partition of a round at a level; levels beyond the last one mean the last one."""
        level = min(level, len(self.sizes) - 1)
        index = round % CYCLE_LENGTHS[level] if level >= 0 and self._group_counts[level] > 1 else 0
        if (index, level) not in self._graphs:
            self._graphs[index, level] = self._build(index, level)
        return self._graphs[index, level]

    def _build(self, index: int, level: int) -> Topology:
        if level == WITHIN_NODES:
            return IdenticalMeans("nodes", self._nodes)
        if level == ALL_RANKS:
            between: Partition = IdenticalMeans("all ranks", np.zeros_like(self._masses), self._masses)
        else:
            # Drawing the orders is slow, and jobs in which all ranks average never need them.
            count = len(self._masses)
            order = draw_orders(count)[index] if index else np.arange(count)
            groups = numbered(cut(order, self._group_counts[level]).tolist())
            between = Partition(f"groups of {self.sizes[level]} round {index}", groups, self._masses)
        return between if between.n == self.n else GroupMeans(between.name, between, self._nodes)


def cut(order: np.ndarray, count: int) -> np.ndarray:
    """Return the group of each node, after cutting an order of the nodes into `count` runs of almost equal length."""
    groups = np.empty(len(order), np.int64)
    groups[order] = np.arange(len(order)) * count // len(order)
    return groups


@lru_cache(maxsize=64)
def draw_orders(count: int) -> Sequence[np.ndarray]:
    """Return an order of the nodes for each round of the longest cycle.

    All levels cut the same orders, so that a node meets few different peers in the whole run.
    """
    random = generator("adaptive groups", seed=0)
    orders = [np.arange(count)]
    while len(orders) < CYCLE_LENGTHS[0]:
        candidates = [random.permutation(count) for _ in range(CANDIDATES)]
        orders.append(min(candidates, key=lambda order: repetitions(order, orders)))
    return orders


def repetitions(order: np.ndarray, earlier: Sequence[np.ndarray]) -> float:
    """Return how many nodes an order would group again, in groups of any size; recent rounds count more."""
    total = 0.0
    for level in range(len(CYCLE_LENGTHS)):
        count = math.ceil(len(order) / 2 ** (level + 1))
        groups = cut(order, count)
        for age, other in enumerate(reversed(earlier), start=1):
            _, shared = np.unique(groups * count + cut(other, count), return_counts=True)
            # A node that stays alone twice counts too.
            total += float(np.square(shared).sum()) / age / 2**level
    return total
