"""The rows of a tensor from all ranks."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from hvd_gossip.comm.collectives.operation import Plan
from hvd_gossip.comm.collectives.process_set import ProcessSet, global_process_set
from hvd_gossip.torch.collective_ops.allreduce import allreduce
from hvd_gossip.torch.collective_ops.grouped_allgather import own_rows, plan_allgather
from hvd_gossip.torch.collective_ops.submission import of_one, run, start
from hvd_gossip.torch.neighbor_ops.context import Handle

__all__ = ["allgather", "allgather_async"]

KIND = "allgather"


class _Allgather(torch.autograd.Function):
    """The gradient is the mean over ranks of the gradients with respect to this rank's rows, as in Horovod."""

    @staticmethod
    def forward(ctx: Any, tensor: Tensor, name: str | None, process_set: ProcessSet) -> Tensor:
        ctx.process_set = process_set
        result = run(process_set, KIND, name, lambda: _plan(tensor))
        ctx.shape = tensor.shape
        return result

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None, None]:
        mean = allreduce(gradients[0], process_set=ctx.process_set)
        return own_rows([mean], [ctx.shape], ctx.process_set)[0], None, None


def allgather(tensor: Tensor, name: str | None = None, process_set: ProcessSet = global_process_set) -> Tensor:
    """Return the tensors of all ranks, in the order of the ranks, joined along the first dimension.

    Args:
        tensor: any dtype; other dimensions than the first are the same on every rank. A scalar is one row.
            Gradients flow through.
        name: the same on all ranks; operations without a name are matched by their order.
        process_set: the ranks.

    Raises:
        ValueError: on every rank, when one has no dense tensor, or another dtype or shape of rows than
            the others, or has joined.

    Example:
        >>> import hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> hvd.allgather(torch.ones(2, 3)).shape[0] == 2 * hvd.size()
        True
    """
    return _Allgather.apply(tensor, name, process_set)


def allgather_async(tensor: Tensor, name: str | None = None, process_set: ProcessSet = global_process_set) -> Handle:
    """Start `allgather` in the background, and return a handle for `poll` and `synchronize`."""
    return start(process_set, KIND, name, lambda: _plan(tensor))


def _plan(tensor: Tensor) -> Plan:
    """Return `plan_allgather` of one tensor."""
    return of_one(plan_allgather(KIND, [tensor]))
