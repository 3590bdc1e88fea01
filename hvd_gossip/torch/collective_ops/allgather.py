"""The rows of tensors from all ranks, and the sum of sparse tensors, whose entries are gathered as rows."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.comm.collectives import exchanges
from hvd_gossip.comm.collectives.coordinator import Handle
from hvd_gossip.comm.collectives.operation import Plan
from hvd_gossip.comm.collectives.process_set import ProcessSet, global_process_set
from hvd_gossip.torch.collective_ops.allreduce import grouped_allreduce
from hvd_gossip.torch.collective_ops.reduce_op import Average, ReduceOp, reduction
from hvd_gossip.torch.collective_ops.submission import (
    check_dense,
    check_list,
    describe_rows,
    of_one,
    plan_each,
    run,
    start,
    synchronize,
)
from hvd_gossip.utils.torch_internals import sparse_entries

__all__ = [
    "allgather",
    "allgather_async",
    "grouped_allgather",
    "grouped_allgather_async",
    "plan_allgather",
    "sparse_allreduce_async",
]

KIND, GROUPED = "allgather", "grouped_allgather"


def plan_allgather(kind: str, tensors: Sequence[Tensor]) -> Plan:
    """Return how rows are gathered, once the arguments are right."""
    for tensor in check_list(tensors):
        check_dense(tensor)
    text = f"{kind} of {', '.join(map(describe_rows, tensors))}"
    return plan_each(text, [torch.atleast_1d(tensor) for tensor in tensors], exchanges.allgather)


class _Allgather(torch.autograd.Function):
    """The gradient is the mean over ranks of the gradients with respect to this rank's rows, as in Horovod."""

    @staticmethod
    def forward(ctx: Any, process_set: ProcessSet, kind: str, name: str | None, *tensors: Tensor) -> Any:
        ctx.process_set = process_set
        results = run(process_set, kind, name, lambda: plan_allgather(kind, tensors))
        ctx.shapes = [tensor.shape for tensor in tensors]
        return results

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple:
        means = grouped_allreduce(gradients, process_set=ctx.process_set)
        return (None, None, None, *own_rows(means, ctx.shapes, ctx.process_set))


def own_rows(gathered: Sequence[Tensor], shapes: Sequence[torch.Size], process_set: ProcessSet) -> list[Tensor]:
    """Return this rank's rows of what has been gathered, in the shapes that it has sent."""
    lengths = [shape[0] if shape else 1 for shape in shapes]
    own_lengths = torch.tensor([lengths], device="cpu")
    all_lengths = run(process_set, GROUPED, None, lambda: plan_allgather(GROUPED, [own_lengths]))[0]
    starts = all_lengths[: process_set.rank()].sum(0).tolist()
    parts = zip(gathered, starts, lengths, shapes, strict=True)
    return [rows.narrow(0, start, length).reshape(shape) for rows, start, length, shape in parts]


def allgather(tensor: Tensor, name: str | None = None, process_set: ProcessSet = global_process_set) -> Tensor:
    """Gather a tensor from all ranks and concatenate the results along the first dimension, in rank order.

    Args:
        tensor: A tensor of any dtype. Only its first dimension may differ between ranks. A scalar counts as one row.
            The operation is differentiable.
        name: The name of the operation, identical on all ranks. Unnamed operations are matched by call order.
        process_set: The ranks that take part.

    Raises:
        ValueError: On every rank, if a tensor is not dense, the dtypes or row shapes differ between ranks, or a rank
            has called `join`.

    Example:
        >>> import hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> hvd.allgather(torch.ones(2, 3)).shape[0] == 2 * hvd.size()
        True
    """
    return _Allgather.apply(process_set, KIND, name, tensor)[0]


def allgather_async(tensor: Tensor, name: str | None = None, process_set: ProcessSet = global_process_set) -> Handle:
    """Start `allgather` in the background, and return a handle for `poll` and `synchronize`."""
    return start(process_set, KIND, name, lambda: of_one(plan_allgather(KIND, [tensor])))


def grouped_allgather(
    tensors: Sequence[Tensor], name: str | None = None, process_set: ProcessSet = global_process_set
) -> tuple[Tensor, ...]:
    """Apply `allgather` to each tensor of a list in a single operation.

    Args:
        tensors: Tensors of any dtypes. Their number, dtypes and row shapes must match on all ranks.
        name: A name for the whole group.
        process_set: The ranks that take part.

    Raises:
        ValueError: In the same cases as `allgather`.

    Example:
        >>> import hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> [len(t) // hvd.size() for t in hvd.grouped_allgather([torch.ones(2), torch.ones(3, 4)])]
        [2, 3]
    """
    return _Allgather.apply(process_set, GROUPED, name, *check_list(tensors))


def grouped_allgather_async(
    tensors: Sequence[Tensor], name: str | None = None, process_set: ProcessSet = global_process_set
) -> Handle:
    """Start `grouped_allgather` in the background, and return a handle for `poll` and `synchronize`."""
    return start(process_set, GROUPED, name, lambda: plan_allgather(GROUPED, tensors))


def sparse_allreduce_async(
    tensor: Tensor, name: str | None, op: ReduceOp, process_set: ProcessSet = global_process_set
) -> Callable[[], Tensor]:
    """Start reducing a sparse tensor in the background by gathering its entries from all ranks.

    Args:
        tensor: A sparse COO tensor. Its dtype, shape and number of sparse dimensions must match on all ranks.
        name: The name of the operation, identical on all ranks.
        op: `Average` or `Sum`.
        process_set: The ranks that take part.

    Returns:
        A function that waits for the result and returns it as an uncoalesced sparse tensor (see `coalesce`).

    Raises:
        ValueError: If `tensor` or `op` is not supported. The other ranks get the error when they wait.

    Example:
        >>> import hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> wait = hvd.sparse_allreduce_async(torch.eye(2).to_sparse(), "embedding", hvd.Average)
        >>> wait().to_dense().tolist()
        [[1.0, 0.0], [0.0, 1.0]]
    """
    if not isinstance(tensor, Tensor) or tensor.layout != torch.sparse_coo:
        raise ValueError(f"Expected a sparse tensor (COO), but got {getattr(tensor, 'layout', type(tensor).__name__)}.")
    divisor = (process_set.size() or 1) if reduction(op) is Average else 1
    # Rows are joined along the first dimension, which is the second one of the indices.
    indices, values = sparse_entries(tensor)
    entries = [indices.t().contiguous(), values]
    handle = grouped_allgather_async(entries, name and f"{name}.entries", process_set)

    def wait() -> Tensor:
        indices, values = synchronize(handle)
        values = values if divisor == 1 else values / divisor
        return torch.sparse_coo_tensor(indices.t(), values, tensor.shape, check_invariants=False, device=values.device)

    return wait
