"""The mean or another reduction over all ranks of several tensors at once."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.comm.collectives.allreduce import allreduce as transport, allreduce_zeros
from hvd_gossip.comm.collectives.operation import Plan
from hvd_gossip.comm.collectives.process_set import ProcessSet, global_process_set
from hvd_gossip.torch.collective_ops.reduce_op import ReduceOp, parse_reduction
from hvd_gossip.torch.collective_ops.submission import capture, check_list, deliver_all, run, start
from hvd_gossip.torch.compression import Compression, compress
from hvd_gossip.torch.neighbor_ops.context import Handle
from hvd_gossip.torch.neighbor_ops.operands import check_dense, check_writable, describe

__all__ = [
    "grouped_allreduce",
    "grouped_allreduce_",
    "grouped_allreduce_async",
    "grouped_allreduce_async_",
    "plan_allreduce",
]

KIND = "grouped_allreduce"


class _GroupedAllreduce(torch.autograd.Function):
    """The gradients are reduced as the tensors are."""

    @staticmethod
    def forward(ctx: Any, options: tuple, name: str | None, process_set: ProcessSet, *tensors: Tensor) -> Any:
        ctx.options, ctx.process_set = options, process_set
        return run(process_set, KIND, name, lambda: plan_allreduce(KIND, tensors, options))

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple:
        return (None, None, None, *_GroupedAllreduce.apply(ctx.options, None, ctx.process_set, *gradients))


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
    """Return each tensor reduced over all ranks, as `allreduce` does; the tensors themselves stay as they are.

    Args:
        tensors: any shapes and dtypes, the same on every rank; gradients flow through.
        average: as for `allreduce`, like all other arguments.
        name: of the whole group.
        compression: what values are rounded to first.
        op: `Average` (default), `Sum`, `Min`, `Max` or `Product`.
        prescale_factor: multiplies the tensors before.
        postscale_factor: multiplies the results.
        process_set: the ranks.

    Raises:
        ValueError: as for `allreduce`.

    Example:
        >>> import hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> [t.item() for t in hvd.grouped_allreduce([torch.tensor(1.0), torch.tensor(2)])]
        [1.0, 2]
    """
    sent, restores = zip(*(compress(compression, tensor) for tensor in check_list(tensors)), strict=True)
    options = (op, average, prescale_factor, postscale_factor)
    results = _GroupedAllreduce.apply(options, name, process_set, *sent)
    return [restore(result) for restore, result in zip(restores, results, strict=True)]


def grouped_allreduce_(
    tensors: Sequence[Tensor],
    average: bool | None = None,
    name: str | None = None,
    op: ReduceOp | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> tuple[Tensor, ...]:
    """Replace each tensor by `grouped_allreduce` of it, and return them."""
    options = (op, average, prescale_factor, postscale_factor)
    return run(process_set, KIND, name, lambda: plan_allreduce(KIND, check_list(tensors), options, in_place=True))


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
    return start(process_set, KIND, name, lambda: plan_allreduce(KIND, check_list(tensors), options))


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
    return start(process_set, KIND, name, lambda: plan_allreduce(KIND, check_list(tensors), options, in_place=True))


def plan_allreduce(kind: str, tensors: Sequence[Tensor], options: tuple, in_place: bool = False) -> Plan:
    """Return how tensors are reduced, once the arguments are right.

    Args:
        kind: the operation in one word.
        tensors: what is reduced.
        options: the arguments of `parse_reduction`.
        in_place: whether the tensors are replaced.
    """
    for tensor in tensors:
        check_dense(tensor)
        if in_place:
            check_writable(tensor)
    reduction = parse_reduction(*options)
    if reduction.op in ("Min", "Max") and any(tensor.is_complex() for tensor in tensors):
        raise ValueError(f"got complex numbers and op = {reduction.op}: expected Average or Sum, or Product")
    values = [capture(tensor) for tensor in tensors]

    return Plan(
        f"{kind} ({reduction}) of {', '.join(map(describe, tensors))}",
        lambda comm: transport(comm, (value() for value in values), reduction),
        deliver_all(tensors, in_place),
        partial(allreduce_zeros, [(tensor.shape, tensor.dtype) for tensor in tensors], reduction),
    )
