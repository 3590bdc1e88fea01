"""The sum, mean, minimum, maximum or product of a tensor over all ranks."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, NamedTuple

import torch
from torch import Tensor

from hvd_gossip.comm.runtime import mpi as MPI
from hvd_gossip.mixing.dtypes import accumulation_dtype, as_real, is_inexact

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

__all__ = ["Reduction", "allreduce", "allreduce_zeros", "prepare_values", "reduced_dtype", "restore"]

CHUNK_BYTES = 64 << 20
"""Bytes reduced in one call."""
WIDENED_INTEGERS = (torch.bool, torch.uint8, torch.int8, torch.int16, torch.uint16, torch.uint32)


class Reduction(NamedTuple):
    """How the values of all ranks become one.

    Attributes:
        op: "Average", "Sum", "Min", "Max" or "Product".
        prescale_factor: multiplies the values of each rank before.
        postscale_factor: multiplies the result.
    """

    op: str = "Average"
    prescale_factor: float = 1.0
    postscale_factor: float = 1.0

    def __str__(self) -> str:
        factors = f", prescale_factor {self.prescale_factor}, postscale_factor {self.postscale_factor}"
        return self.op + (factors if self[1:] != (1.0, 1.0) else "")


def allreduce(comm: Intracomm, tensors: Iterable[Tensor], reduction: Reduction) -> list[Tensor]:
    """Return tensors reduced over all ranks, in the dtypes of the tensors.

    Args:
        comm: the ranks.
        tensors: contiguous, in main memory; number, shapes and dtypes are the same on every rank.
        reduction: what is done.
    """
    return [reduce_tensor(comm, tensor, reduction) for tensor in tensors]


def reduce_tensor(comm: Intracomm, tensor: Tensor, reduction: Reduction) -> Tensor:
    """Return one tensor reduced, in chunks: counts never overflow, and only a chunk is held in a wider dtype."""
    length = CHUNK_BYTES // reduced_dtype(tensor.dtype).itemsize
    is_widened = reduced_dtype(tensor.dtype) != tensor.dtype
    if not is_widened or tensor.numel() <= length:
        total = reduce_values(comm, prepare_values(tensor, reduction), reduction.op)
        return restore(total, tensor, reduction, comm.Get_size())
    result = torch.empty_like(tensor)
    for chunk, out in zip(tensor.view(-1).split(length), result.view(-1).split(length), strict=True):
        out.copy_(reduce_tensor(comm, chunk, reduction))
    return result


def allreduce_zeros(kinds: Sequence[tuple[torch.Size, torch.dtype]], reduction: Reduction, comm: Intracomm) -> None:
    """Take part in `allreduce` with zeros, for a rank that has no tensors of these shapes and dtypes."""
    for shape, dtype in kinds:
        allreduce(comm, [torch.zeros(shape, dtype=dtype)], reduction)


def prepare_values(tensor: Tensor, reduction: Reduction) -> Tensor:
    """Return the values that are reduced: scaled and rounded, in a dtype in which their sum is exact enough.

    Sums of 16-bit floats are taken in float32; MPI has no such types everywhere, and would round in every step.
    """
    return scale(tensor, reduction.prescale_factor).to(reduced_dtype(tensor.dtype))


def reduced_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype in which MPI reduces values."""
    return torch.int64 if dtype in WIDENED_INTEGERS else accumulation_dtype(dtype)


def scale(tensor: Tensor, factor: float) -> Tensor:
    """Return a tensor times a factor, rounded once: integers by way of float64, 16-bit floats by way of float32."""
    if factor == 1.0:
        return tensor
    wide = accumulation_dtype(tensor.dtype) if is_inexact(tensor) else torch.float64
    return (tensor.to(wide) * factor).to(tensor.dtype)


def reduce_values(comm: Intracomm, values: Tensor, op: str) -> Tensor:
    """Return the values reduced over all ranks by MPI, in chunks whose counts never overflow."""
    result = torch.empty_like(values)
    mpi_op = {"Min": MPI.MIN, "Max": MPI.MAX, "Product": MPI.PROD}.get(op, MPI.SUM)
    sent, received = values.view(-1), result.view(-1)
    if op != "Product":
        sent, received = as_real(sent), as_real(received)
    length = CHUNK_BYTES // sent.element_size()
    for start in range(0, sent.numel(), length):
        part = slice(start, start + length)
        comm.Allreduce(sent[part].numpy(), received[part].numpy(), op=mpi_op)
    return result


def restore(total: Tensor, tensor: Tensor, reduction: Reduction, size: int) -> Tensor:
    """Return a reduced tensor as the mean, if that is asked for, scaled, and in the dtype of another tensor.

    Args:
        total: what `reduce_values` has returned, or a part of it.
        tensor: one of those that are reduced.
        reduction: what is done.
        size: the number of ranks.
    """
    divisor = size if reduction.op == "Average" else 1
    if reduction.postscale_factor != 1.0:
        total = scale(total, reduction.postscale_factor / divisor)
    elif total.dtype == torch.uint64:
        # PyTorch does not divide these.
        total.view(-1).numpy()[:] //= divisor
    elif divisor != 1:
        total = total.div_(divisor) if is_inexact(total) else total.div_(divisor, rounding_mode="trunc")
    return total.to(tensor.dtype)
