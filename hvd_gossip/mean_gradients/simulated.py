"""The 4-bit mean of replicas that are the rows of a matrix, with the same bits as on ranks."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from hvd_gossip.compression import four_bits
from hvd_gossip.compression.base import all_finite
from hvd_gossip.compression.four_bits import FIRST_DTYPE
from hvd_gossip.graphs.topologies.cliques import Nodes
from hvd_gossip.mixing.base import Buffers
from hvd_gossip.mixing.dtypes import real_rows
from hvd_gossip.mixing.matrix import ExactMeanMixer
from hvd_gossip.mixing.packed_means import inter_node_share, stages_of_means, sum_in_stages, sum_of_rows

__all__ = ["FourBitMixer"]


class FourBitMixer(ExactMeanMixer):
    """A mixer whose `mix` takes the mean in 4 bits between all replicas. `allreduce_mean` stays exact.

    Args:
        size: the number of replicas.
    """

    def __init__(self, size: int) -> None:
        super().__init__(size)
        self._stages = stages_of_means(size)
        self._sizes: list[Tensor] = []
        self._age = 0
        self._errors: dict[tuple[int, ...], Tensor] = {}
        self._inter_node_share = 1.0

    def place_on(self, nodes: Nodes, begins_in_nodes: bool) -> None:
        """Count the traffic of replicas on these nodes, which may sum within each node first."""
        self._inter_node_share = inter_node_share(self.size, nodes)
        if begins_in_nodes and self.size > 1:
            self._inter_node_share = (len(set(nodes)) - 1) / (self.size - 1)

    def allreduce_mean(self, buffers: Buffers) -> None:
        super().mix(buffers)

    def mix(self, buffers: Buffers) -> None:
        if self.size == 1:
            return
        with self.traffic.timed():
            means = [self._average(index, real_rows(buffer)) for index, buffer in enumerate(buffers)]
            if self._sizes:
                self._age += 1
            elif all(map(all_finite, means)):
                self._sizes = list(map(four_bits.first_sizes, means))

    def _average(self, index: int, rows: Tensor) -> Tensor:
        """Replace the rows by their mean, and return it in whole blocks."""
        length = rows.shape[1]
        padded = F.pad(rows, (0, -length % four_bits.BLOCK))
        if self._sizes:
            mean = self._average_packed(index, padded.float())
        else:
            mean = self._sum_and_count(padded.to(FIRST_DTYPE), first_sum)
        rows.copy_(mean[:length])
        return mean

    def _average_packed(self, index: int, rows: Tensor) -> Tensor:
        sizes = self._sizes[index].to(rows.device)
        self._sizes[index] = sizes
        vectors = []
        for replica, row in enumerate(rows):
            key = (index, replica)
            packed, self._errors[key] = four_bits.pack(row, self._errors_of(key, sizes), sizes)
            vectors.append(packed)

        def add(parts: Tensor, factor: float, depth: int, first: int) -> Tensor:
            key = (index, depth, first)
            total, self._errors[key] = four_bits.add_up(parts, factor, self._errors_of(key, sizes), sizes)
            return total

        return four_bits.unpack(self._sum_and_count(torch.stack(vectors), add), sizes, age=self._age)

    def _sum_and_count(self, rows: Tensor, add: Callable[[Tensor, float, int, int], Tensor]) -> Tensor:
        self.traffic.count_allreduce(rows[0], self.size, inter_node_share=self._inter_node_share)
        return sum_in_stages(rows, self._stages, add)

    def _errors_of(self, key: tuple[int, ...], sizes: Tensor) -> Tensor:
        if key not in self._errors:
            return torch.zeros_like(sizes, dtype=torch.bfloat16)
        return self._errors[key].to(sizes.device)

    def state_dict(self) -> dict[str, Any]:
        """Return the sizes and the errors."""
        return {"sizes": [sizes.clone() for sizes in self._sizes], "age": self._age, "errors": dict(self._errors)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue with a state of the same model and as many replicas; an empty one starts anew."""
        self._sizes = [sizes.clone() for sizes in state.get("sizes", ())]
        self._age = state.get("age", 0)
        self._errors = dict(state.get("errors", {}))


def first_sum(parts: Tensor, factor: float, *_: int) -> Tensor:
    return sum_of_rows(parts, factor).to(FIRST_DTYPE)
