"""The mean or sum of tensors over all ranks, of which each rank gets some rows."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.comm.collectives import exchanges
from hvd_gossip.comm.collectives.coordinator import Handle
from hvd_gossip.comm.collectives.operation import Plan
from hvd_gossip.comm.collectives.process_set import ProcessSet, global_process_set
from hvd_gossip.torch.collective_ops.allgather import grouped_allgather
from hvd_gossip.torch.collective_ops.reduce_op import Average, ReduceOp, Sum, parse_reduction, reduction
from hvd_gossip.torch.collective_ops.submission import (
    check_list,
    check_rows,
    describe,
    of_one,
    plan_each,
    run,
    start,
    with_compression,
)
from hvd_gossip.torch.compression import Compression

__all__ = ["grouped_reducescatter", "grouped_reducescatter_async", "reducescatter", "reducescatter_async"]

KIND, GROUPED = "reducescatter", "grouped_reducescatter"


def _plan(kind: str, tensors: Sequence[Tensor], options: tuple) -> Plan:
    """Return how tensors are reduced and scattered, once the arguments are right; arguments as for allreduce."""
    for tensor in check_list(tensors):
        check_rows(tensor)
    reduction(options[0])
    chosen = parse_reduction(*options)
    text = f"{kind} ({chosen}) of {', '.join(map(describe, tensors))}"
    return plan_each(text, tensors, partial(exchanges.reducescatter, reduction=chosen))


class _Reducescatter(torch.autograd.Function):
    """Each rank's gradients go to the rows that it has got."""

    @staticmethod
    def forward(
        ctx: Any, process_set: ProcessSet, kind: str, name: str | None, options: tuple, *tensors: Tensor
    ) -> Any:
        ctx.options, ctx.process_set = options, process_set
        return run(process_set, kind, name, lambda: _plan(kind, tensors, options))

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple:
        op, _, prescale_factor, postscale_factor = ctx.options
        scale = prescale_factor * postscale_factor * ((ctx.process_set.size() or 1) if op is Sum else 1)
        return (None, None, None, None, *grouped_allgather([g * scale for g in gradients], process_set=ctx.process_set))


def reducescatter(
    tensor: Tensor,
    name: str | None = None,
    compression: Any = Compression.none,
    op: ReduceOp = Average,
    process_set: ProcessSet = global_process_set,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> Tensor:
    """Average or sum a tensor over all ranks, and return this rank's share of the rows. The input is not modified.

    If the rows cannot be divided evenly, the first ranks get one extra row each.

    Args:
        tensor: A tensor with at least one dimension, and with the same shape and dtype on every rank. The operation is
            differentiable.
        name: The name of the operation, identical on all ranks. Unnamed operations are matched by call order.
        compression: The precision to which the values are rounded first, as in `allreduce`.
        op: `Average` or `Sum`.
        process_set: The ranks that take part.
        prescale_factor: A factor applied before the reduction.
        postscale_factor: A factor applied to the result.

    Raises:
        ValueError: On every rank, if `op` is not supported, the dtypes or shapes differ between ranks, or a rank has
            called `join`.

    Example:
        >>> import hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> hvd.reducescatter(torch.arange(hvd.size())).tolist() == [hvd.rank()]
        True
    """
    options = (op, None, prescale_factor, postscale_factor)
    return with_compression(compression, [tensor], _Reducescatter.apply, process_set, KIND, name, options)[0]


def reducescatter_async(
    tensor: Tensor,
    name: str | None = None,
    op: ReduceOp = Average,
    process_set: ProcessSet = global_process_set,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> Handle:
    """Start `reducescatter` in the background, and return a handle for `poll` and `synchronize`."""
    options = (op, None, prescale_factor, postscale_factor)
    return start(process_set, KIND, name, lambda: of_one(_plan(KIND, [tensor], options)))


def grouped_reducescatter(
    tensors: Sequence[Tensor],
    name: str | None = None,
    compression: Any = Compression.none,
    op: ReduceOp = Average,
    process_set: ProcessSet = global_process_set,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> list[Tensor]:
    """Apply `reducescatter` to each tensor of a list in a single operation.

    Args:
        tensors: Tensors whose shapes and dtypes match on all ranks. The operation is differentiable.
        name: A name for the whole group.
        compression: The precision to which the values are rounded first, as in `allreduce`.
        op: `Average` or `Sum`.
        process_set: The ranks that take part.
        prescale_factor: A factor applied before the reduction.
        postscale_factor: A factor applied to the results.

    Raises:
        ValueError: In the same cases as `reducescatter`.

    Example:
        >>> import hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> [len(t) for t in hvd.grouped_reducescatter([torch.ones(hvd.size()), torch.ones(2 * hvd.size(), 3)])]
        [1, 2]
    """
    options = (op, None, prescale_factor, postscale_factor)
    return with_compression(compression, tensors, _Reducescatter.apply, process_set, GROUPED, name, options)


def grouped_reducescatter_async(
    tensors: Sequence[Tensor],
    name: str | None = None,
    op: ReduceOp = Average,
    process_set: ProcessSet = global_process_set,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> Handle:
    """Start `grouped_reducescatter` in the background, and return a handle for `poll` and `synchronize`."""
    options = (op, None, prescale_factor, postscale_factor)
    return start(process_set, GROUPED, name, lambda: _plan(GROUPED, tensors, options))
