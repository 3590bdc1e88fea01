"""The mean of a bucket of the hooks, or of several fused buckets, with its scales and residuals."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.compression.base import all_finite
from hvd_gossip.compression.four_bits import BLOCK
from hvd_gossip.mean_gradients.exchange import BucketMean, Network

__all__ = ["Members", "VectorMean", "average_parts", "match_means"]

Members = tuple[int, ...]
"""The parameters of a bucket, numbered in the order in which the hook has first seen them."""


class VectorMean:
    """Takes the mean of some buckets in each step.

    Args:
        network: Carries the gradients.
        lengths: The number of real values in each bucket.
        piece_length: The most values in one exchange.

    Attributes:
        age: The number of means in 4 bits so far, or None until a finite mean has shown the scales.
        is_loaded: Whether its state comes from a checkpoint.
    """

    def __init__(self, network: Network, lengths: Sequence[int], piece_length: int) -> None:
        self.lengths = list(lengths)
        self.age: int | None = None
        self.is_loaded = False
        self._piece_length = piece_length
        # Each bucket begins with a new block, so that fusing changes no value.
        gaps = zip(accumulate(lengths[:-1]), (-length % BLOCK for length in lengths), strict=False)
        self._gaps = {end: gap for end, gap in gaps if gap}
        self.pieces = [BucketMean(network) for _ in range(0, sum(lengths) + sum(self._gaps.values()), piece_length)]

    def run(self, buckets: Sequence[Tensor]) -> None:
        """Replace the buckets by their mean."""
        if len(buckets) == 1:
            self._average(buckets[0])
        else:
            self.run_on_copy(buckets)

    @torch.no_grad()
    def run_on_copy(self, vectors: Sequence[Tensor]) -> None:
        """Do the same for buckets that may each be given as several consecutive vectors."""
        parts = []
        gaps = dict(self._gaps)
        for vector, end in zip(vectors, accumulate(map(Tensor.numel, vectors)), strict=True):
            parts.append(vector)
            if end in gaps:
                parts.append(vector.new_zeros(gaps.pop(end)))
        fused = torch.cat(parts)
        self._average(fused)
        torch._foreach_copy_(parts, fused.split_with_sizes([part.numel() for part in parts]))

    @torch.no_grad()
    def _average(self, vector: Tensor) -> None:
        pieces = vector.split(self._piece_length) if len(self.pieces) > 1 else [vector]
        for mean, values in zip(self.pieces, pieces, strict=False):
            mean.run(values, has_sizes=self.age is not None)
            mean.take(values.detach, self.age or 0)
        if self.age is not None:
            self.age += 1
        elif all(map(all_finite, pieces)):
            self.age = 0


def match_means(
    vectors: Sequence[Tensor], parameters: Sequence[Any], members: Members, means: Mapping[Members, VectorMean]
) -> list[tuple[VectorMean, list[Tensor]]]:
    """Return each mean with its gradients in some buckets, or nothing unless these means cover exactly those buckets.

    A new DistributedDataParallel has other buckets in its first step than those that a loaded state belongs to.
    """
    if len(members) == 1 or sorted(member for key in means for member in key) != sorted(members):
        return []
    lengths = [parameter.numel() * (2 if parameter.is_complex() else 1) for parameter in parameters]
    if sum(lengths) != sum(map(len, vectors)):
        return []
    gradients = {}
    rest, *later = vectors
    for member, length in zip(members, lengths, strict=True):
        while length > len(rest):
            rest = later.pop(0)
        gradients[member] = rest[:length]
        rest = rest[length:]
    parts = [(mean, [gradients[member] for member in key]) for key, mean in sorted(means.items())]
    return parts if all(sum(mean.lengths) == sum(map(len, views)) for mean, views in parts) else []


def average_parts(parts: Sequence[tuple[VectorMean, list[Tensor]]]) -> None:
    """Run the means that `match_means` has returned."""
    for mean, views in parts:
        mean.run_on_copy(views)
