"""Merging all replicas into one model for good: their mean, with BatchNorm's statistics recomputed from data."""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor, nn

from hvd_gossip.comm.runtime import world
from hvd_gossip.comm.transport import allreduce
from hvd_gossip.torch import batch_norm
from hvd_gossip.torch.averaging import check_averageable
from hvd_gossip.torch.runners import declare_replaced

__all__ = ["merge"]


@torch.no_grad()
def merge(model: nn.Module, batches: Iterable[Tensor] | None = None) -> nn.Module:
    """Make every replica the mean of all, and recompute BatchNorm's statistics from the batches of all ranks.

    `x <- (1/n) sum_i x_i` for parameters and floating-point buffers. Then every rank runs its batches through the mean
    with cumulative statistics, and those of all ranks are pooled: `m = sum_i c_i m_i/c`,
    `v = sum_i c_i (v_i + m_i^2)/c - m^2`, with c_i the number of batches of rank i and c the sum of them.

    Every rank has to call it.

    Args:
        model: the same kind of model on every rank.
        batches: inputs of this rank, on the model's device; some ranks may have none. Left out, the statistics are the
            means of the replicas'.

    Returns:
        The model given.

    Raises:
        ValueError: on every rank, for another model than the others', or when no rank has a batch.

    Example:
        >>> import hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> model = nn.BatchNorm1d(1)
        >>> hvd.merge(model, [torch.tensor([[1.0], [3.0]])]).running_mean.tolist()
        [2.0]

    Sources: arXiv:2507.06542 (one merge at the end); Izmailov et al., Averaging Weights Leads to Wider Optima and
    Better Generalization (2018), arXiv:1803.05407 (the statistics).
    """
    ranks = world.current()
    tensors = check_averageable(model, "hvd.merge")
    for tensor in tensors:
        allreduce.mean_(ranks, tensor)
    declare_replaced(tensors)
    batch_norm.recalibrate(model, batches)
    return model
