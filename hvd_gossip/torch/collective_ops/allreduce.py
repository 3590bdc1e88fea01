"""The mean or another reduction of a tensor over all ranks."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from hvd_gossip.comm.collectives.operation import Plan
from hvd_gossip.comm.collectives.process_set import ProcessSet, global_process_set
from hvd_gossip.torch.collective_ops.grouped_allreduce import plan_allreduce
from hvd_gossip.torch.collective_ops.reduce_op import ReduceOp
from hvd_gossip.torch.collective_ops.submission import of_one, run, start
from hvd_gossip.torch.compression import Compression, compress
from hvd_gossip.torch.neighbor_ops.context import Handle
from hvd_gossip.torch.replacements import refuses_keywords

__all__ = ["allreduce", "allreduce_", "allreduce_async", "allreduce_async_"]

KIND = "allreduce"


class _Allreduce(torch.autograd.Function):
    """The gradient of a sum over ranks is the sum of the gradients over ranks, and so for the mean."""

    @staticmethod
    def forward(ctx: Any, tensor: Tensor, options: tuple, name: str | None, process_set: ProcessSet) -> Tensor:
        ctx.options, ctx.process_set = options, process_set
        return run(process_set, KIND, name, lambda: _plan(tensor, options))

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None, None, None]:
        return _Allreduce.apply(gradients[0], ctx.options, None, ctx.process_set), None, None, None


@refuses_keywords
def allreduce(
    tensor: Tensor,
    average: bool | None = None,
    name: str | None = None,
    compression: Any = Compression.none,
    op: ReduceOp | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> Tensor:
    """Return the mean of a tensor over all ranks, or another reduction; the tensor itself stays as it is.

    `postscale · (1/n) sum_i prescale · x_i`, without 1/n for `op=Sum`

    Args:
        tensor: any shape and dtype, the same on every rank; gradients flow through.
        average: Horovod's older way to say `op`.
        name: the same on all ranks; operations without a name are matched by their order.
        compression: `Compression.fp16` rounds to half precision first; sums are in float32 all the same.
        op: `Average` (default), `Sum`, `Min`, `Max` or `Product`.
        prescale_factor: multiplies the tensor before; integers by way of float64, half precision by way of float32.
        postscale_factor: multiplies the result, likewise.
        process_set: the ranks.

    Raises:
        ValueError: not initialized; on every rank, another operation, or dtypes or shapes that differ between ranks.

    Example:
        >>> import hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> hvd.allreduce(torch.tensor(3.0), op=hvd.Sum).item() / hvd.size()
        3.0
    """
    sent, restore = compress(compression, tensor)
    return restore(_Allreduce.apply(sent, (op, average, prescale_factor, postscale_factor), name, process_set))


@refuses_keywords
def allreduce_(
    tensor: Tensor,
    average: bool | None = None,
    name: str | None = None,
    op: ReduceOp | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> Tensor:
    """Replace a tensor by `allreduce` of it, and return it."""
    options = (op, average, prescale_factor, postscale_factor)
    return run(process_set, KIND, name, lambda: _plan(tensor, options, in_place=True))


@refuses_keywords
def allreduce_async(
    tensor: Tensor,
    average: bool | None = None,
    name: str | None = None,
    op: ReduceOp | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> Handle:
    """Start `allreduce` in the background, and return a handle for `poll` and `synchronize`."""
    options = (op, average, prescale_factor, postscale_factor)
    return start(process_set, KIND, name, lambda: _plan(tensor, options))


@refuses_keywords
def allreduce_async_(
    tensor: Tensor,
    average: bool | None = None,
    name: str | None = None,
    op: ReduceOp | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> Handle:
    """Start `allreduce_` in the background, and return a handle for `poll` and `synchronize`."""
    options = (op, average, prescale_factor, postscale_factor)
    return start(process_set, KIND, name, lambda: _plan(tensor, options, in_place=True))


def _plan(tensor: Tensor, options: tuple, in_place: bool = False) -> Plan:
    """Return `plan_allreduce` of one tensor."""
    return of_one(plan_allreduce(KIND, [tensor], options, in_place))
