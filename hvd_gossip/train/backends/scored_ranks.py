"""The mean of the scored ranks' models, and their distance from it. The models of the other ranks may not be finite."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from hvd_gossip.comm.runtime.world import World
from hvd_gossip.mixing.dtypes import is_inexact
from hvd_gossip.mixing.kernels.updates import subtract
from hvd_gossip.torch import batch_norm
from hvd_gossip.torch.averaging import averageable, check_averageable
from hvd_gossip.torch.engine.registry import ignoring_writes, parameters_restored
from hvd_gossip.torch.engine.replica_copy import counted_mean

__all__ = ["ScoredRanks"]


class ScoredRanks:
    """Has `hvd.averaged` and `hvd.consensus_distance` for some of the ranks. All ranks call its methods.

    Args:
        ranks: the world, in which no rank may fail.
        unscored: the ranks that are left out.
    """

    def __init__(self, ranks: World, unscored: Collection[int]) -> None:
        self._ranks = ranks
        self._is_scored = ranks.rank not in unscored
        self._count = ranks.size - len(unscored)

    def _mean(self, tensor: Tensor) -> Tensor:
        return counted_mean(self._ranks, tensor, tensor if self._is_scored else None, self._count)

    @contextmanager
    def averaged(self, model: nn.Module, batches: Iterable[Any]) -> Iterator[None]:
        """Let the model be the mean inside, with BatchNorm's statistics of the batches of all ranks."""
        check_averageable(model, "the mean of the scored replicas")
        tensors = averageable(model)
        own = [tensor.clone() for tensor in tensors]
        with ignoring_writes(), parameters_restored():
            try:
                for tensor in tensors:
                    tensor.copy_(self._mean(tensor))
                batch_norm.recalibrate(model, batches)
                yield
            finally:
                for tensor, value in zip(tensors, own, strict=True):
                    tensor.copy_(value)

    @torch.no_grad()
    def consensus_distance(self, model: nn.Module) -> float:
        """Return the root mean square of the scored replicas' distances from their mean."""
        check_averageable(model, "the distance of the scored replicas")
        square = 0.0
        for parameter in filter(is_inexact, model.parameters()):
            value = parameter.to(torch.complex128 if parameter.is_complex() else torch.float64)
            square += float(subtract(value, self._mean(value)).abs().square().sum())
        squares = self._ranks.allgather(square if self._is_scored else 0.0)
        return float((sum(squares) / self._count) ** 0.5)
