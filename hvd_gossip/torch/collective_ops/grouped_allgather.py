"""The rows of several tensors from all ranks at once."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.comm.collectives.allgather import allgather as transport
from hvd_gossip.comm.collectives.operation import Plan
from hvd_gossip.comm.collectives.process_set import ProcessSet, global_process_set
from hvd_gossip.torch.collective_ops.grouped_allreduce import grouped_allreduce
from hvd_gossip.torch.collective_ops.submission import capture, check_list, deliver_all, run, start
from hvd_gossip.torch.neighbor_ops.context import Handle
from hvd_gossip.torch.neighbor_ops.operands import check_dense, describe_rows

__all__ = ["grouped_allgather", "grouped_allgather_async", "own_rows", "plan_allgather"]

KIND = "grouped_allgather"


class _GroupedAllgather(torch.autograd.Function):
    """The gradient is the mean over ranks of the gradients with respect to this rank's rows, as in Horovod."""

    @staticmethod
    def forward(ctx: Any, name: str | None, process_set: ProcessSet, *tensors: Tensor) -> Any:
        ctx.process_set = process_set
        results = run(process_set, KIND, name, lambda: plan_allgather(KIND, tensors))
        ctx.shapes = [tensor.shape for tensor in tensors]
        return results

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple:
        means = grouped_allreduce(gradients, process_set=ctx.process_set)
        return (None, None, *own_rows(means, ctx.shapes, ctx.process_set))


def grouped_allgather(
    tensors: Sequence[Tensor], name: str | None = None, process_set: ProcessSet = global_process_set
) -> tuple[Tensor, ...]:
    """Return for each tensor the rows of all ranks, as `allgather` does.

    Args:
        tensors: any dtypes; their number, dtypes and the shapes of rows are the same on every rank.
        name: of the whole group.
        process_set: the ranks.

    Raises:
        ValueError: as for `allgather`.

    Example:
        >>> import hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> [len(t) // hvd.size() for t in hvd.grouped_allgather([torch.ones(2), torch.ones(3, 4)])]
        [2, 3]
    """
    return _GroupedAllgather.apply(name, process_set, *check_list(tensors))


def grouped_allgather_async(
    tensors: Sequence[Tensor], name: str | None = None, process_set: ProcessSet = global_process_set
) -> Handle:
    """Start `grouped_allgather` in the background, and return a handle for `poll` and `synchronize`."""
    return start(process_set, KIND, name, lambda: plan_allgather(KIND, check_list(tensors)))


def plan_allgather(kind: str, tensors: Sequence[Tensor]) -> Plan:
    """Return how rows are gathered, once the arguments are right."""
    for tensor in tensors:
        check_dense(tensor)
    values = [capture(torch.atleast_1d(tensor)) for tensor in tensors]

    text = f"{kind} of {', '.join(map(describe_rows, tensors))}"
    return Plan(text, lambda comm: [transport(comm, value()) for value in values], deliver_all(tensors))


def own_rows(gathered: Sequence[Tensor], shapes: Sequence[torch.Size], process_set: ProcessSet) -> list[Tensor]:
    """Return this rank's rows of what has been gathered, in the shapes that it has sent."""
    lengths = [shape[0] if shape else 1 for shape in shapes]
    all_lengths = run(process_set, KIND, None, lambda: plan_allgather(KIND, [torch.tensor([lengths])]))[0]
    starts = all_lengths[: process_set.rank()].sum(0).tolist()
    parts = zip(gathered, starts, lengths, shapes, strict=True)
    return [rows.narrow(0, start, length).reshape(shape) for rows, start, length, shape in parts]
