"""The mean of packed squares over all replicas: the order of its sums, which ranks and the simulator share.

Up to 32 replicas form a group, in which each member sums one slice. With more replicas, the owners of the same slice in
different groups form the groups of the next stage. So a rank has at most 31 peers in each of about log32(n) stages.
"""

from __future__ import annotations

import math
from itertools import pairwise

import torch
from torch import Tensor

from hvd_gossip.mixing.kernels.packed_squares import packed_sum
from hvd_gossip.mixing.traffic import Traffic

__all__ = ["PackedSquares", "count_square_mean", "mean_of_packed_rows", "stage_groups"]

MAX_GROUP = 32


class PackedSquares(list[Tensor]):
    """Buffers that hold packed squares. `allreduce_mean` of a mixer returns their mean in the same format."""


def stage_groups(count: int) -> list[range]:
    """Return the groups of a stage, whose sizes differ by at most 1.

    Example:
        >>> stage_groups(4), stage_groups(33)
        ([range(0, 4)], [range(0, 16), range(16, 33)])
    """
    groups = math.ceil(count / MAX_GROUP)
    return [range(begin, end) for begin, end in pairwise(count * index // groups for index in range(groups + 1))]


def mean_of_packed_rows(rows: Tensor) -> None:
    """Replace the packed squares of all replicas, `[n, bytes]`, by their mean."""
    sums = rows
    # Dividing in the first stage keeps the sums from overflowing.
    weight = 1 / len(rows)
    while len(sums) > 1:
        sums = torch.stack([packed_sum(sums[group.start : group.stop], weight) for group in stage_groups(len(sums))])
        weight = 1.0
    rows.copy_(sums.expand_as(rows))


def count_square_mean(traffic: Traffic, nbytes: int, size: int) -> None:
    """Add what a replica sends for such a mean, which is as much as a ring allreduce of the packed bytes."""
    traffic.bytes += 2 * (size - 1) * nbytes // size
    while size > 1:
        groups = stage_groups(size)
        traffic.messages += 2 * (len(groups[0]) - 1)
        size = len(groups)
