"""Sum or mean of a tensor over all ranks by MPI, in chunks whose counts never overflow; over TCP around a ring."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from operator import attrgetter

import torch
from torch import Tensor

from hvd_gossip.comm.runtime import mpi as MPI, stall
from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks
from hvd_gossip.comm.runtime.communicators import start_allreduce, start_barrier
from hvd_gossip.comm.runtime.interrupts import DeferredInterrupt
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport import base
from hvd_gossip.comm.transport.ring import Ring
from hvd_gossip.mixing.base import Buffers
from hvd_gossip.mixing.dtypes import accumulation_dtype, as_real
from hvd_gossip.mixing.traffic import Traffic, ring_share
from hvd_gossip.utils.autocast import without_autocast
from hvd_gossip.utils.profiling import profiled
from hvd_gossip.utils.tensors import as_array, buckets_of

__all__ = ["Sums", "mean_", "mean_buffers", "means_", "sum_"]

CHUNK_BYTES = 64 << 20
"""Bytes reduced in one call."""
LINK_BUCKET_LENGTH = 16 << 20
NODE_BUCKET_LENGTH = 1 << 20
"""Values that are averaged together. Between nodes, they have to fill a link. On one node, they stay in the cache."""
MAX_NONBLOCKING_BYTES = 64 << 10
"""Bytes up to which a nonblocking allreduce takes no longer than a blocking one."""
MIN_SLICE_BYTES = 16 << 10
"""Bytes for each rank from which the time of sending counts more than the 2 (n - 1) latencies of a ring."""
MAX_DIRECT_RANKS = 64
"""Ranks up to which each may connect to all others, so that 16-bit floats travel as they are."""
STEP = "optimizer.step, an average"

_sums: weakref.WeakKeyDictionary[World, dict[bool, Sums]] = weakref.WeakKeyDictionary()


def sum_(world: World, tensor: Tensor) -> Tensor:
    """Replace a tensor by its sum over ranks, `x <- sum_i x_i`, and return it.

    It may have any shape and dtype, which are the same on all ranks. 16-bit floats are summed in float32.
    """
    return tensor.copy_(world.attempt(lambda: reduced(world, tensor, 1, "a sum")))


def mean_(world: World, tensor: Tensor, operation: str = "an average") -> Tensor:
    """Replace a tensor by its mean over ranks, `x <- sum_i x_i / n`, and return it. Integers are rounded down.

    Args:
        world: the n ranks.
        tensor: as for `sum_`, but not of bool.
        operation: what the user has called, for messages.
    """
    return tensor.copy_(world.attempt(lambda: reduced(world, tensor, world.size, operation)))


@without_autocast()
def means_(world: World, tensors: Sequence[Tensor]) -> None:
    """Do `mean_` for floating-point tensors, many at once, because each sum makes all ranks wait for each other."""
    length = LINK_BUCKET_LENGTH if world.latency else NODE_BUCKET_LENGTH
    for bucket in buckets_of(tensors, attrgetter("dtype"), length):
        if len(bucket) == 1:
            mean_(world, bucket[0])
            continue
        joined = torch.cat([tensor.flatten().to(bucket[0].device) for tensor in bucket])
        means = mean_(world, joined).split([tensor.numel() for tensor in bucket])
        torch._foreach_copy_(bucket, list(map(Tensor.view_as, means, bucket)))


def reduced(world: World, tensor: Tensor, divisor: int, operation: str, sums: Sums | None = None) -> Tensor:
    """Return `sum_i x_i / divisor`; perhaps in place, but not where the ranks begin again if one of them dies."""
    if world.size == 1:
        return tensor
    may_be_narrow = divisor == world.size <= MAX_DIRECT_RANKS and world.latency and not world.may_lose_ranks
    if may_be_narrow and tensor.dtype in (torch.bfloat16, torch.float16) and tensor.nbytes > MAX_NONBLOCKING_BYTES:
        purpose = f"begin {operation} of {tensor.numel()} numbers over all ranks"
        if (mean := (sums or sums_of(world, operation, purpose)).mean_of_16_bits(tensor, purpose)) is not None:
            return mean
    # MPI has no 16-bit floats everywhere, and would round them in every step of the reduction.
    dtype = torch.int64 if tensor.dtype == torch.bool else accumulation_dtype(tensor.dtype)
    is_plain = tensor.is_cpu and tensor.is_floating_point() and tensor.is_contiguous() and not tensor.is_neg()
    if is_plain and dtype == tensor.dtype and not (world.may_lose_ranks or tensor.requires_grad):
        work = tensor
    else:
        work = torch.empty_like(tensor, dtype=dtype, device="cpu", memory_format=torch.contiguous_format).copy_(tensor)
    values = as_real(work.view(-1))
    # The shape is the same everywhere, so a tensor without elements is skipped by all ranks alike.
    for chunk in values.split(max(1, CHUNK_BYTES // values.element_size())) if values.numel() else ():
        # In place, an interrupt must never leave a sum where the caller expects a mean.
        sum_values(world, chunk, operation, sums, divisor if work is tensor else 1)
    if divisor != 1 and work is not tensor:
        work = work.div_(divisor) if work.dtype.is_floating_point or work.is_complex() else work // divisor
    return work


def sum_values(world: World, values: Tensor, operation: str, sums: Sums | None, divisor: int) -> None:
    """Replace values by `sum_i x_i / divisor`, by the world's own `Sums` unless others are given."""
    purpose = f"begin {operation} of {values.numel()} numbers over all ranks"
    if world.may_lose_ranks and sums is None:
        if operation == STEP and world.recovery:
            # A rank that has joined learns of a step from ranks that wait for it, which a blocking call cannot tell it.
            world.wait(start_barrier(world.comm).Test, purpose)
        # Nothing may be left behind that writes to these values later.
        with stall.limited():
            world.comm.Allreduce(MPI.IN_PLACE, as_array(values), op=MPI.SUM)
        divide(values, divisor)
        return
    (sums or sums_of(world, operation, purpose)).add_up(values, purpose, divisor)


def divide(values: Tensor, divisor: int) -> None:
    """Divide values in place; integers are only ever divided by 1."""
    if divisor != 1:
        values.div_(divisor)


def sums_of(world: World, operation: str, purpose: str) -> Sums:
    """Return the world's own `Sums`, which all ranks create when they first need them.

    Steps have their own: a script that was interrupted in one may go on to save the mean of its models.
    """
    known = _sums.setdefault(world, {})
    is_step = operation == STEP
    if is_step not in known:
        world.barrier(purpose)
        known[is_step] = Sums(world, "sums of steps" if is_step else "sums")
    return known[is_step]


class Sums:
    """The ranks on a communicator for sums that begin without a check, and so must meet no other operation.

    Args:
        world: the ranks, which create this together.
        name: the same on all of them, and of no other sums.
        has_context: whether callers say what they wait for, by a `StallContext` of their own.
    """

    def __init__(self, world: World, name: str, has_context: bool = False) -> None:
        self._has_context = has_context
        self._world = weakref.proxy(world)
        self._ranks = CollectiveChecks(world.duplicate(), world.name and f"{world.name} {name}")
        self._ranks.needs_all = world.needs_all
        size = base.chunk_bytes(world) if world.latency else base.CHUNK_BYTES
        is_tcp = size <= base.EAGER_BYTES
        self._ring = Ring(self._ranks.comm, range(world.size), size, world.latency) if is_tcp else None

    def _wait(self, done: Callable[[], bool], purpose: str) -> None:
        if self._has_context:
            stall.wait(done)
        else:
            self._ranks.wait(done, purpose)

    def mean_(self, buffer: Tensor) -> None:
        """Replace a buffer of a step by its mean, bit for bit as the function `mean_` does."""
        buffer.copy_(reduced(self._world, buffer, self._ranks.size, STEP, self))

    def mean_of_16_bits(self, tensor: Tensor, purpose: str) -> Tensor | None:
        """Return the mean over ranks in half the bytes of a sum in float32; None where the network is no TCP."""
        if self._ring is None:
            return None
        self._wait(start_barrier(self._ranks.comm).Test, purpose)
        return self._ring.mean_of_16_bits(tensor.detach().flatten()).view(tensor.shape)

    def add_up(self, values: Tensor, purpose: str, divisor: int = 1) -> None:
        """Replace values by `sum_i x_i / divisor`; Ctrl-C leaves them as they were, or with the whole result.

        A rank that waits for long says so, and reacts to Ctrl-C. It can do neither inside a blocking call of MPI, so it
        enters one only when all ranks have promised to. It never does if ranks may die, since a recovery does not
        revoke this communicator.
        """
        ranks = self._ranks
        if values.nbytes <= MAX_NONBLOCKING_BYTES or self._world.may_lose_ranks:
            self._add_up_few(values, purpose, divisor)
            return
        self._wait(start_barrier(ranks.comm).Test, purpose)
        with DeferredInterrupt() as interrupt:
            # A rank that was interrupted in the first barrier still counts as having entered it.
            request = start_barrier(ranks.comm)
            self._wait(lambda: request.Test() or interrupt.raise_if_overdue(), purpose)
            if self._ring and values.is_floating_point() and values.nbytes >= ranks.size * MIN_SLICE_BYTES:
                slices = self._ring.slices(values)
                if len(rest := values[slices.numel() :]):
                    self._add_up_few(rest, purpose, 1)
                self._ring.reduce_scatter(slices)
                self._ring.allgather(slices)
            else:
                ranks.comm.Allreduce(MPI.IN_PLACE, as_array(values), op=MPI.SUM)
            divide(values, divisor)

    def _add_up_few(self, values: Tensor, purpose: str, divisor: int) -> None:
        total = values.clone()
        self._wait(start_allreduce(self._ranks.comm, total.numpy(), MPI.SUM).Test, purpose)
        divide(total, divisor)
        values.copy_(total)


@profiled("exchange")
def mean_buffers(
    world: World,
    buffers: Buffers,
    traffic: Traffic,
    reduce: Callable[[Tensor, int], None] | None = None,
    compression: torch.dtype | None = None,
) -> None:
    """Replace buffers by their means over all ranks, and count the traffic of a ring allreduce.

    Args:
        world: the ranks.
        buffers: `[d]` each.
        traffic: what is counted.
        reduce: averages a buffer, given its index too (default: `mean_`).
        compression: the dtype in which `reduce` sends the values, if that is not their own.
    """
    if world.size == 1:
        return
    with traffic.timed():
        for index, buffer in enumerate(buffers):
            if reduce is None:
                mean_(world, buffer, operation=STEP)
            else:
                reduce(buffer, index)
            traffic.count_allreduce(as_real(buffer), world.size, compression, ring_share(world.node_of))
