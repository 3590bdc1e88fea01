"""The mean or another reduction of tensors over all ranks."""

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
from hvd_gossip.torch.collective_ops.reduce_op import ReduceOp, parse_reduction
from hvd_gossip.torch.collective_ops.submission import (
    check_dense,
    check_list,
    describe,
    of_one,
    plan_each,
    run,
    start,
    with_compression,
)
from hvd_gossip.torch.compression import Compression
from hvd_gossip.torch.replacements import refuses_keywords

__all__ = [
    "allreduce",
    "allreduce_",
    "allreduce_async",
    "allreduce_async_",
    "grouped_allreduce",
    "grouped_allreduce_",
    "grouped_allreduce_async",
    "grouped_allreduce_async_",
]

KIND, GROUPED = "allreduce", "grouped_allreduce"


def _plan(kind: str, tensors: Sequence[Tensor], options: tuple, in_place: bool = False) -> Plan:
    """Return how tensors are reduced, once the arguments are right.

    Args:
        kind: the operation in one word.
        tensors: what is reduced.
        options: the arguments of `parse_reduction`.
        in_place: whether the tensors are replaced.
    """
    for tensor in check_list(tensors):
        check_dense(tensor, in_place)
    reduction = parse_reduction(*options)
    if reduction.op in ("Min", "Max") and any(tensor.is_complex() for tensor in tensors):
        raise ValueError(f"op={reduction.op} does not support complex numbers. Use Average, Sum or Product.")
    text = f"{kind} ({reduction}) of {', '.join(map(describe, tensors))}"
    plan = plan_each(text, tensors, partial(exchanges.allreduce, reduction=reduction), in_place)
    kinds = [(tensor.shape, tensor.dtype) for tensor in tensors]
    return plan._replace(substitute=partial(exchanges.allreduce_zeros, kinds, reduction))


class _Allreduce(torch.autograd.Function):
    """The gradient of a sum over ranks is the sum of the gradients over ranks, and so for the mean."""

    @staticmethod
    def forward(
        ctx: Any, process_set: ProcessSet, kind: str, name: str | None, options: tuple, *tensors: Tensor
    ) -> Any:
        ctx.arguments = process_set, kind, None, options
        return run(process_set, kind, name, lambda: _plan(kind, tensors, options))

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple:
        return (None, None, None, None, *_Allreduce.apply(*ctx.arguments, *gradients))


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
    """Average a tensor over all ranks, or apply another reduction. The input is not modified.

    The result is `postscale · (1/n) sum_i prescale · x_i`, without the factor 1/n for `op=Sum`.

    Args:
        tensor: A tensor with the same shape and dtype on every rank. The operation is differentiable.
        average: Horovod's older alternative to `op`.
        name: The name of the operation, identical on all ranks. Unnamed operations are matched by call order.
        compression: `Compression.fp16` rounds the values to half precision first. Sums are still computed in float32.
        op: `Average` (default), `Sum`, `Min`, `Max` or `Product`.
        prescale_factor: A factor applied before the reduction. Integers are scaled in float64, and half-precision
            values in float32.
        postscale_factor: A factor applied to the result in the same way.
        process_set: The ranks that take part.

    Raises:
        ValueError: If `init` has not been called. Also on every rank, if the operations, dtypes or shapes differ
            between ranks.

    Example:
        >>> import hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> hvd.allreduce(torch.tensor(3.0), op=hvd.Sum).item() / hvd.size()
        3.0
    """
    options = (op, average, prescale_factor, postscale_factor)
    return with_compression(compression, [tensor], _Allreduce.apply, process_set, KIND, name, options)[0]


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
    """Apply `allreduce` in place and return the tensor."""
    options = (op, average, prescale_factor, postscale_factor)
    return run(process_set, KIND, name, lambda: _plan(KIND, [tensor], options, in_place=True))[0]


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
    return start(process_set, KIND, name, lambda: of_one(_plan(KIND, [tensor], options)))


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
    return start(process_set, KIND, name, lambda: of_one(_plan(KIND, [tensor], options, in_place=True)))


def grouped_allreduce(
    tensors: Sequence[Tensor],
    average: bool | None = None,
    name: str | None = None,
    compression: Any = Compression.none,
    op: ReduceOp | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> list[Tensor]:
    """Apply `allreduce` to each tensor of a list in a single operation. The inputs are not modified.

    Args:
        tensors: Tensors whose shapes and dtypes match on all ranks. The operation is differentiable.
        average: Horovod's older alternative to `op`.
        name: A name for the whole group.
        compression: The precision to which the values are rounded first, as in `allreduce`.
        op: `Average` (default), `Sum`, `Min`, `Max` or `Product`.
        prescale_factor: A factor applied before the reduction.
        postscale_factor: A factor applied to the results.
        process_set: The ranks that take part.

    Raises:
        ValueError: In the same cases as `allreduce`.

    Example:
        >>> import hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> [t.item() for t in hvd.grouped_allreduce([torch.tensor(1.0), torch.tensor(2)])]
        [1.0, 2]
    """
    options = (op, average, prescale_factor, postscale_factor)
    return with_compression(compression, tensors, _Allreduce.apply, process_set, GROUPED, name, options)


def grouped_allreduce_(
    tensors: Sequence[Tensor],
    average: bool | None = None,
    name: str | None = None,
    op: ReduceOp | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> tuple[Tensor, ...]:
    """Apply `grouped_allreduce` in place and return the tensors."""
    options = (op, average, prescale_factor, postscale_factor)
    return run(process_set, GROUPED, name, lambda: _plan(GROUPED, tensors, options, in_place=True))


def grouped_allreduce_async(
    tensors: Sequence[Tensor],
    average: bool | None = None,
    name: str | None = None,
    op: ReduceOp | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> Handle:
    """Start `grouped_allreduce` in the background, and return a handle for `poll` and `synchronize`."""
    options = (op, average, prescale_factor, postscale_factor)
    return start(process_set, GROUPED, name, lambda: _plan(GROUPED, tensors, options))


def grouped_allreduce_async_(
    tensors: Sequence[Tensor],
    average: bool | None = None,
    name: str | None = None,
    op: ReduceOp | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> Handle:
    """Start `grouped_allreduce_` in the background, and return a handle for `poll` and `synchronize`."""
    options = (op, average, prescale_factor, postscale_factor)
    return start(process_set, GROUPED, name, lambda: _plan(GROUPED, tensors, options, in_place=True))
