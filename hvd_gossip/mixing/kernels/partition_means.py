"""The means of all groups of a `Partition` in one process, at a cost that does not grow with the size of a group."""

from __future__ import annotations

from functools import lru_cache
from itertools import pairwise

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.graphs.topologies.cliques import Cliques
from hvd_gossip.graphs.topologies.derived import Partition
from hvd_gossip.mixing.dtypes import accumulation_dtype, round_to, sent_dtype
from hvd_gossip.mixing.kernels import compiled_mean
from hvd_gossip.mixing.kernels.compiled_mean import CompiledMeans
from hvd_gossip.mixing.kernels.updates import lerp, subtract

__all__ = ["PartitionMeans", "partition_means"]


@lru_cache(maxsize=32)
def partition_means(partition: Partition) -> PartitionMeans:
    """Return the means of a partition, prepared once."""
    return PartitionMeans(partition)


class PartitionMeans:
    """A running mean of each group, over its members in the order of their ranks, as the owner of a slice takes it.

    Args:
        partition: W.
    """

    def __init__(self, partition: Partition) -> None:
        cliques = Cliques(partition.groups)
        weights = partition.weights[cliques.order]
        partial_sums = np.concatenate([np.cumsum(weights[begin:end]) for begin, end in pairwise(cliques.starts)])
        fractions = weights / partial_sums
        self._compiled = CompiledMeans(fractions, cliques.starts, cliques.order)
        self._labels = torch.from_numpy(cliques.labels)
        # One row for each place; a group that lacks the place repeats its first member, without weight.
        members = np.tile(cliques.order[cliques.starts[:-1]], (cliques.largest, 1))
        members[cliques.places, cliques.labels] = np.arange(partition.n)
        table = np.zeros(members.shape)
        table[cliques.places[cliques.order], cliques.labels[cliques.order]] = fractions
        self._members = torch.from_numpy(members)
        self._fractions = torch.from_numpy(table)

    def mix(self, x: Tensor, compression: torch.dtype | None) -> None:
        """Replace real values `[n, columns]` by `W x`, or with a compression Q by `x + Q(W Q(x) - Q(x))`."""
        sent = sent_dtype(x.dtype, compression)
        if sent == x.dtype:
            x.copy_(self._means(x))
            return
        rounded = round_to(x, sent).to(x.dtype)
        x.add_(round_to(subtract(self._means(rounded), rounded), sent))

    def _means(self, x: Tensor) -> Tensor:
        """Return the mean of its group for each replica."""
        if compiled_mean.can_average(x) and x.stride(1) == 1:
            means = x.new_empty(self._members.shape[1], x.shape[1])
            self._compiled.compute_rows(means, x)
        else:
            dtype = accumulation_dtype(x.dtype)
            members = self._members.to(x.device)
            fractions = self._fractions.to(x.device, dtype)
            means = x[members[0]].to(dtype)
            for place in range(1, len(members)):
                lerp(means, x[members[place]].to(dtype), fractions[place, :, None], out=means)
        return means.index_select(0, self._labels.to(x.device))
