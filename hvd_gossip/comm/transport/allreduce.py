"""Sum or mean of a tensor over all ranks by MPI's own allreduce, in chunks whose counts never overflow."""

from __future__ import annotations

from collections.abc import Callable
from weakref import WeakKeyDictionary

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.comm.runtime import mpi as MPI, stall
from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.mixing.base import Buffers
from hvd_gossip.mixing.dtypes import accumulation_dtype, as_real
from hvd_gossip.mixing.traffic import Traffic

__all__ = ["mean_", "mean_buffers", "sum_"]

CHUNK_BYTES = 64 << 20
"""Bytes reduced in one call."""
MAX_NONBLOCKING_BYTES = 64 << 10
"""Bytes up to which a nonblocking allreduce takes no longer than a blocking one."""

_summing_ranks: WeakKeyDictionary[World, CollectiveChecks] = WeakKeyDictionary()


def sum_(world: World, tensor: Tensor, chunk_bytes: int = CHUNK_BYTES) -> Tensor:
    """Replace a tensor by its sum over ranks, `x <- sum_i x_i`; 16-bit floats are summed in float32 and rounded once.

    Args:
        world: the ranks.
        tensor: any shape, any dtype; the same on every rank.
        chunk_bytes: at most so many bytes are reduced in one call.

    Returns:
        The tensor given.
    """
    return tensor.copy_(world.attempt(lambda: reduced(world, tensor, 1, chunk_bytes, "a sum")))


def mean_(world: World, tensor: Tensor, chunk_bytes: int = CHUNK_BYTES, operation: str = "an average") -> Tensor:
    """Replace a tensor by its mean over ranks, `x <- sum_i x_i / n`; 16-bit floats are summed and divided in float32.

    Integers are divided with rounding towards minus infinity.

    Args:
        world: the n ranks.
        tensor: any shape, any dtype but bool; the same on every rank.
        chunk_bytes: at most so many bytes are reduced in one call.
        operation: what the user has called, for messages.

    Returns:
        The tensor given.
    """
    return tensor.copy_(world.attempt(lambda: reduced(world, tensor, world.size, chunk_bytes, operation)))


def reduced(world: World, tensor: Tensor, divisor: int, chunk_bytes: int, operation: str) -> Tensor:
    """Return `sum_i x_i / divisor`; x stays as it is, for the ranks begin again if one of them dies."""
    if world.size == 1:
        return tensor
    # MPI has no 16-bit floats everywhere, and would round them in every step of the reduction.
    dtype = torch.int64 if tensor.dtype == torch.bool else accumulation_dtype(tensor.dtype)
    work = torch.empty_like(tensor, dtype=dtype, device="cpu", memory_format=torch.contiguous_format).copy_(tensor)
    values = as_real(work.view(-1))
    # The shape is the same everywhere, so a tensor without elements is skipped by all ranks alike.
    for chunk in values.split(max(1, chunk_bytes // values.element_size())) if values.numel() else ():
        sum_values(world, chunk.numpy(), operation)
    if divisor != 1:
        work = work.div_(divisor) if work.dtype.is_floating_point or work.is_complex() else work // divisor
    return work


def sum_values(world: World, values: np.ndarray, operation: str) -> None:
    """Replace values by their sums over ranks; a rank that waits for long says so, which it cannot inside MPI."""
    purpose = f"begin {operation} of {values.size} numbers over all ranks"
    if world.may_lose_ranks:
        # Nothing may be left behind that writes to these values later.
        with stall.limited():
            world.comm.Allreduce(MPI.IN_PLACE, values, op=MPI.SUM)
        return
    ranks = summing_ranks(world, purpose)
    if values.nbytes <= MAX_NONBLOCKING_BYTES:
        ranks.wait(ranks.comm.Iallreduce(MPI.IN_PLACE, values, op=MPI.SUM).Test, purpose)
    else:
        ranks.wait(ranks.comm.Ibarrier().Test, purpose)
        ranks.comm.Allreduce(MPI.IN_PLACE, values, op=MPI.SUM)


def summing_ranks(world: World, purpose: str) -> CollectiveChecks:
    """Return the ranks on a communicator for sums that begin without a check, and so must meet no other operation."""
    if world not in _summing_ranks:
        world.barrier(purpose)
        _summing_ranks[world] = CollectiveChecks(world.duplicate(), world.name and f"{world.name} sums")
    return _summing_ranks[world]


def mean_buffers(
    world: World, buffers: Buffers, traffic: Traffic, reduce: Callable[[Tensor, int], None] | None = None
) -> None:
    """Replace buffers by their means over all ranks, and count the traffic of a ring allreduce.

    Args:
        world: the ranks.
        buffers: `[d]` each.
        traffic: what is counted.
        reduce: averages a buffer, given its index too (default: MPI's own allreduce).
    """
    if world.size == 1:
        return
    with traffic.timed():
        for index, buffer in enumerate(buffers):
            if reduce is None:
                mean_(world, buffer, operation="optimizer.step, an average")
            else:
                reduce(buffer, index)
            traffic.count_allreduce(buffer, world.size)
