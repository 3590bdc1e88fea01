"""The schedule of `group_size`: the ranks of a group hold their mean, and groups gossip with groups.

Source: Zhang et al., Improving Efficiency in Large-Scale Decentralized Distributed Training (2020), arXiv:2002.01119
(super-learners).
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache

import numpy as np

from hvd_gossip.graphs.schedules import Schedule
from hvd_gossip.graphs.topologies.derived import GroupMeans

__all__ = ["GroupedSchedule"]


class GroupedSchedule:
    """`x_i <- sum_b V[a, b](t) mean_b` for a rank i of group a, where mean_b is the mean of group b.

    Args:
        between: V, a schedule of as many replicas as there are groups.
        sizes: the number of ranks of each group; ranks of a group follow each other.

    Example:
        >>> from hvd_gossip.graphs import schedule
        >>> GroupedSchedule(schedule("complete", 2), [2, 1])(0).row(0).source_weights.tolist()
        [0.25, 0.5]
    """

    def __init__(self, between: Schedule, sizes: Sequence[int]) -> None:
        self.name = between.name
        self.n = sum(sizes)
        self.period = between.period
        self._between = between
        groups = np.repeat(np.arange(len(sizes)), sizes)
        self._of_ranks = lru_cache(maxsize=32)(lambda topology: GroupMeans(topology.name, topology, groups))

    def __call__(self, round: int, epoch: int = 0) -> GroupMeans:
        return self._of_ranks(self._between(round, epoch))
