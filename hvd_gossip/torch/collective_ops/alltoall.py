"""Rows of a tensor from each rank to each other one."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from hvd_gossip.comm.collectives import exchanges
from hvd_gossip.comm.collectives.coordinator import Handle
from hvd_gossip.comm.collectives.operation import Plan
from hvd_gossip.comm.collectives.process_set import ProcessSet, global_process_set
from hvd_gossip.torch.collective_ops.submission import capture, check_rows, deliver, describe_rows, run, start
from hvd_gossip.utils.accelerator import handed_over

__all__ = ["alltoall", "alltoall_async"]

KIND = "alltoall"


class _Alltoall(torch.autograd.Function):
    """Gradients go back to the ranks that the rows come from."""

    @staticmethod
    def forward(ctx: Any, tensor: Tensor, splits: Any, name: str | None, process_set: ProcessSet) -> Any:
        received, received_splits = run(process_set, KIND, name, lambda: _plan(tensor, splits, process_set))
        ctx.received_splits, ctx.process_set = received_splits.tolist(), process_set
        if splits is None:
            return received
        ctx.mark_non_differentiable(received_splits)
        return received, received_splits

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None, None, None]:
        return _Alltoall.apply(gradients[0], ctx.received_splits, None, ctx.process_set)[0], None, None, None


def alltoall(
    tensor: Tensor,
    splits: Any = None,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Any:
    """Scatter the rows of a tensor to all ranks, and concatenate the rows received from them in rank order.

    Args:
        tensor: A tensor of any dtype. Only its first dimension may differ between ranks. The operation is
            differentiable.
        splits: The number of rows to send to each rank, in rank order, as a list or an int32 tensor. By default the
            rows are divided evenly.
        name: The name of the operation, identical on all ranks. Unnamed operations are matched by call order.
        process_set: The ranks that take part.

    Returns:
        The received rows. If `splits` is given, also the number of rows received from each rank.

    Raises:
        ValueError: On every rank, if a tensor has no first dimension, `splits` does not fit the rows and ranks, the
            dtypes or row shapes differ between ranks, or a rank has called `join`.

    Example:
        >>> import hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> hvd.alltoall(torch.arange(hvd.size())).tolist() == [hvd.rank()] * hvd.size()
        True
    """
    return _Alltoall.apply(tensor, splits, name, process_set)


def alltoall_async(
    tensor: Tensor,
    splits: Any = None,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Handle:
    """Start `alltoall` in the background, and return a handle for which `synchronize` returns the rows and splits."""
    return start(process_set, KIND, name, lambda: _plan(tensor, splits, process_set))


def _plan(tensor: Tensor, splits: Any, process_set: ProcessSet) -> Plan:
    """Return how rows are exchanged, once the arguments are right."""
    check_rows(tensor)
    rows = parse_splits(splits, len(tensor), process_set.size() or 1)
    values = capture(tensor)

    def finish(result: tuple[Tensor, list[int]]) -> tuple[Tensor, Tensor]:
        device = splits.device if isinstance(splits, Tensor) else "cpu"
        dtype = torch.int32 if max(result[1]) < 2**31 else torch.int64
        return deliver(result[0], tensor, False), torch.tensor(result[1], dtype=dtype, device=device)

    text = f"{KIND} of {describe_rows(tensor)}"
    tensors = [tensor, splits] if isinstance(splits, Tensor) else [tensor]
    return Plan(text, lambda comm: exchanges.alltoall(comm, values()[: sum(rows)], rows), handed_over(finish, tensors))


def parse_splits(splits: Any, length: int, size: int) -> list[int]:
    """Return how many of a tensor's rows go to each of the ranks.

    Raises:
        ValueError: the numbers do not fit.

    Example:
        >>> parse_splits(None, 6, 3)
        [2, 2, 2]
    """
    if splits is None or (isinstance(splits, Tensor) and splits.numel() == 0):
        if length % size:
            raise ValueError(f"Cannot divide {length} rows evenly among {size} ranks. Pass splits.")
        return [length // size] * size
    if isinstance(splits, Tensor) and splits.dtype != torch.int32:
        raise ValueError(f"splits must contain 32-bit integers (torch.int32), but got {splits.dtype}.")
    rows = splits.tolist() if isinstance(splits, Tensor) else list(splits)
    if len(rows) != size or not all(isinstance(count, int) and count >= 0 for count in rows):
        raise ValueError(
            f"splits must contain a non-negative number of rows for each of the {size} ranks, but got {rows}."
        )
    if sum(rows) > length:
        raise ValueError(f"splits={rows} adds up to {sum(rows)} rows, but the tensor has only {length}.")
    return rows
