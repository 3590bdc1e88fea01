"""The mean of all replicas: for a while or for good, as the start of new ones, and how far they are from it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from hvd_gossip.comm.collectives.matching import check_operation
from hvd_gossip.comm.runtime import world
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport import allreduce
from hvd_gossip.mixing.dtypes import is_inexact
from hvd_gossip.torch import batch_norm
from hvd_gossip.torch.collective_ops.submission import describe, unexpanded
from hvd_gossip.torch.runners import cancel_exchanges, declare_replaced, parameters_restored

__all__ = ["averageable", "averaged", "check_averageable", "consensus_distance", "copy_mean", "merge"]


def averageable(model: nn.Module) -> list[Tensor]:
    """Return parameters and floating-point buffers, each once; counters and masks are not averaged."""
    tensors = {id(t): unexpanded(t.detach()) for t in (*model.parameters(), *model.buffers())}
    return [t for t in tensors.values() if is_inexact(t)]


def check_averageable(model: nn.Module, operation: str) -> list[Tensor]:
    """Return what `averageable` returns, once all ranks ask for it with the same kind of model.

    Exchanges in the background end first.

    Args:
        model: of this rank.
        operation: what the user has called, for messages.

    Raises:
        ValueError: on every rank, when one has no model, or another kind than the others.
    """

    def prepare() -> str:
        if not isinstance(model, nn.Module):
            raise ValueError(f"got a model of type {type(model).__name__}: expected a torch.nn.Module")
        tensors = [describe(tensor) for tensor in averageable(model)]
        return f"{operation} of a model with {len(tensors)} tensors: {', '.join(tensors)}"

    check_operation(world.current(), prepare)
    cancel_exchanges()
    return averageable(model)


@contextmanager
def averaged(model: nn.Module, batches: Iterable[Tensor] | None = None) -> Iterator[nn.Module]:
    """Make the model the mean of all replicas inside; afterwards each replica is what it was, bit for bit.

    `x <- (1/n) sum_i x_i` for parameters and floating-point buffers. BatchNorm's running statistics are averaged too,
    or, since the mean of statistics is not the statistics of the mean, taken anew from batches of training data.

    Every rank has to enter. Memory: one copy of the model. What is trained inside is lost.

    Args:
        model: the same kind of model on every rank.
        batches: inputs of this rank, on the model's device, for BatchNorm's statistics; some ranks may have none.

    Raises:
        ValueError: on every rank, for another kind of model than the others', or when no rank has a batch.

    Example:
        >>> import hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> model = nn.BatchNorm1d(2)
        >>> with hvd.averaged(model):
        ...     model.running_var.tolist()
        [1.0, 1.0]

    Sources: Lian et al., Can Decentralized Algorithms Outperform Centralized Algorithms? (2017), arXiv:1705.09056;
    Izmailov et al., Averaging Weights Leads to Wider Optima and Better Generalization (2018), arXiv:1803.05407 (the
    statistics).
    """
    ranks = world.current()
    tensors = check_averageable(model, "hvd.averaged")
    # Recalibration changes the counters too, which have to come back.
    counters = [norm.num_batches_tracked for norm in batch_norm.layers(model) if norm.num_batches_tracked is not None]
    changed = [*tensors, *counters]
    local = [tensor.clone() for tensor in changed]
    with parameters_restored():
        try:
            with torch.no_grad():
                allreduce.means_(ranks, tensors)
            batch_norm.recalibrate(model, batches)
            yield model
        finally:
            with torch.no_grad():
                for tensor, value in zip(changed, local, strict=True):
                    tensor.copy_(value)


@torch.no_grad()
def consensus_distance(model: nn.Module) -> float:
    r"""Return the distance of the replicas from their mean, the same number on every rank.

    `sqrt((1/n) sum_i ||x_i - x_mean||^2)` over all parameters, summed in float64.

    Every rank has to call it. Source: Kong et al., Consensus Control for Decentralized Deep Learning (2021),
    arXiv:2102.04828.

    Example:
        >>> import hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> hvd.consensus_distance(nn.BatchNorm1d(2))
        0.0
    """
    ranks = world.current()
    check_averageable(model, "hvd.consensus_distance")
    square = torch.zeros((), dtype=torch.float64)
    for parameter in model.parameters():
        dtype = torch.complex128 if parameter.is_complex() else torch.float64
        value = parameter.detach().to("cpu", dtype)
        difference = value - allreduce.mean_(ranks, value.clone())
        square += difference.abs().square().sum()
    return float(allreduce.mean_(ranks, square).sqrt())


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
    allreduce.means_(ranks, tensors)
    declare_replaced(tensors)
    batch_norm.recalibrate(model, batches)
    return model


@torch.no_grad()
def copy_mean(world: World, model: nn.Module, count: int) -> None:
    """Make the models of new ranks the mean of those of the others, `x <- (1/count) sum_{i < count} x_i`.

    BatchNorm's statistics are averaged too. Sums are taken in float64.

    Args:
        world: the ranks.
        model: of this rank; it changes on ranks from number `count` on.
        count: the number of ranks whose models are averaged.
    """
    for tensor in check_averageable(model, "the mean replica"):
        dtype = torch.promote_types(tensor.dtype, torch.float64)
        total = allreduce.sum_(world, tensor.to(dtype, copy=True) * (world.rank < count))
        if world.rank >= count:
            tensor.copy_(total / count)
