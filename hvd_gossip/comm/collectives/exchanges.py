"""What MPI does for each operation, once the ranks agree on it.

Tensors are contiguous and in main memory, and stay as they are. Their dtypes are the same on every rank, and so are
their shapes, but for the number of rows where rows are gathered or dealt out. They may be longer than MPI can count.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import zip_longest
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.comm.runtime import mpi as MPI, stall
from hvd_gossip.comm.transport.allreduce import CHUNK_BYTES
from hvd_gossip.comm.transport.broadcast import broadcast_bytes
from hvd_gossip.comm.transport.staging import fits_one_call, mpi_buffer, pieces, row_bytes, spans
from hvd_gossip.mixing.dtypes import accumulation_dtype, as_real, is_inexact
from hvd_gossip.utils.tensors import as_array

if TYPE_CHECKING:
    from mpi4py.MPI import Distgraphcomm, Intracomm

__all__ = [
    "Reduction",
    "allgather",
    "allreduce",
    "allreduce_zeros",
    "alltoall",
    "broadcast",
    "neighbor_allgather",
    "reducescatter",
]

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


def allreduce(comm: Intracomm, tensor: Tensor, reduction: Reduction) -> Tensor:
    """Return a tensor reduced over all ranks."""
    op = {"Min": MPI.MIN, "Max": MPI.MAX, "Product": MPI.PROD}.get(reduction.op, MPI.SUM)

    def reduce(chunks: list[Tensor], total: Tensor) -> None:
        comm.Allreduce(as_array(chunks[0]), as_array(total), op=op)

    return reduce_in_chunks([tensor], torch.empty_like(tensor), reduction, comm.Get_size(), reduce)


def allreduce_zeros(kinds: Sequence[tuple[torch.Size, torch.dtype]], reduction: Reduction, comm: Intracomm) -> None:
    """Take part in `allreduce` with zeros, for a rank that has no tensors of these shapes and dtypes."""
    for shape, dtype in kinds:
        allreduce(comm, torch.zeros(shape, dtype=dtype, device="cpu"), reduction)


def reducescatter(comm: Intracomm, tensor: Tensor, reduction: Reduction) -> Tensor:
    """Return this rank's rows of the sum or mean of a tensor over all ranks.

    Each rank gets as many rows; where that does not work out, the first ranks get one more.
    """
    blocks = tensor.tensor_split(comm.Get_size())

    def reduce(chunks: list[Tensor], total: Tensor) -> None:
        comm.Reduce_scatter(torch.cat(chunks).numpy(), as_array(total), list(map(len, chunks)), op=MPI.SUM)

    return reduce_in_chunks(blocks, tensor.new_empty(blocks[comm.Get_rank()].shape), reduction, len(blocks), reduce)


def reduce_in_chunks(
    blocks: Sequence[Tensor],
    result: Tensor,
    reduction: Reduction,
    size: int,
    reduce: Callable[[list[Tensor], Tensor], None],
) -> Tensor:
    """Fill a result chunk by chunk, and return it: counts never overflow, and only a chunk is held in a wider dtype.

    Sums of 16-bit floats are taken in float32; MPI has no such types everywhere, and would round in every step.

    Args:
        blocks: what this rank contributes; none is longer than the first.
        result: of their dtype.
        reduction: what is done.
        size: the number of ranks.
        reduce: calls MPI, given a chunk of each block and the place for this rank's total.
    """
    wide = torch.int64 if result.dtype in WIDENED_INTEGERS else accumulation_dtype(result.dtype)
    length = max(1, CHUNK_BYTES // len(blocks) // wide.itemsize)
    for start in range(0, blocks[0].numel(), length):
        out, *chunks = [chunk_of(tensor, start, length) for tensor in (result, *blocks)]
        chunks = [scale(chunk, reduction.prescale_factor).to(wide) for chunk in chunks]
        total = out if out.dtype == wide else torch.empty_like(out, dtype=wide)
        if wide.is_complex and reduction.op != "Product":
            reduce([as_real(chunk) for chunk in chunks], as_real(total))
        else:
            reduce(chunks, total)
        postscale_(total, reduction.postscale_factor, size if reduction.op == "Average" else 1)
        if total is not out:
            out.copy_(total)
    return result


def chunk_of(tensor: Tensor, start: int, length: int) -> Tensor:
    """Return a flat view of at most so many elements of a tensor."""
    vector = tensor.view(-1)
    return vector[start : start + length] if start or vector.numel() > length else vector


def scale(tensor: Tensor, factor: float) -> Tensor:
    """Return a tensor times a factor, rounded once: integers by way of float64, 16-bit floats by way of float32."""
    if factor == 1.0:
        return tensor
    wide = accumulation_dtype(tensor.dtype) if is_inexact(tensor) else torch.float64
    return (tensor.to(wide) * factor).to(tensor.dtype)


def postscale_(total: Tensor, factor: float, divisor: int) -> None:
    """Replace a vector by `total · factor / divisor`; integers are rounded towards zero."""
    if factor == divisor:
        return
    if is_inexact(total):
        if factor == 1.0:
            total.div_(divisor)
        else:
            total.mul_(factor / divisor)
    elif factor != 1.0:
        total.copy_(total.double().mul_(factor / divisor))
    elif total.dtype == torch.uint64:
        # PyTorch does not divide these.
        as_array(total)[:] //= divisor
    else:
        total.div_(divisor, rounding_mode="trunc")


def allgather(comm: Intracomm, tensor: Tensor) -> Tensor:
    """Return the rows of all ranks, one after the other."""
    lengths = np.empty(comm.Get_size(), np.int64)
    comm.Allgather(np.array([len(tensor)], np.int64), lengths)
    received = tensor.new_empty((int(lengths.sum()), *tensor.shape[1:]))
    if fits_one_call(received.nbytes):
        comm.Allgatherv([mpi_buffer(tensor), MPI.BYTE], spans(received, lengths))
        return received
    parts = [mpi_buffer(part) for part in received.split(lengths.tolist())]
    parts[comm.Get_rank()][:] = mpi_buffer(tensor)
    for root, part in enumerate(parts):
        broadcast_bytes(comm, part, root)
    return received


def neighbor_allgather(graph: Distgraphcomm, tensor: Tensor, order: Sequence[int]) -> Tensor:
    """Return the rows of all in-neighbors, whose ranks `order` lists, one after the other."""
    sources, destinations = graph.inoutedges
    own, lengths = np.array([len(tensor)], np.int64), np.zeros(len(sources), np.int64)
    stall.wait(graph.Ineighbor_allgather(own, [lengths, 1, MPI.INT64_T]).Test)
    received = tensor.new_empty((int(lengths.sum()), *tensor.shape[1:]))
    # No rank knows whether a collective could count the bytes of all others, but both ends of an edge know its own.
    rows = dict(zip(sources, lengths.tolist(), strict=True))
    parts = zip(order, received.split([rows[source] for source in order]), strict=True)
    requests = [graph.Irecv(space, source) for source, part in parts for space in pieces(part)]
    requests += [graph.Isend(piece, destination) for piece in pieces(tensor) for destination in destinations]
    stall.wait(lambda: MPI.Request.Testall(requests))
    return received


def alltoall(comm: Intracomm, tensor: Tensor, splits: Sequence[int]) -> tuple[Tensor, list[int]]:
    """Return the rows that this rank gets, by the rank that they come from, and how many come from each.

    Args:
        comm: the ranks.
        tensor: contiguous, in main memory, with rows of the same dtype and shape on every rank.
        splits: how many rows go to each rank; the first rows go to rank 0.
    """
    # With the totals of all ranks, each one chooses the same way.
    sent, told = np.array([(rows, len(tensor)) for rows in splits], np.int64), np.empty((len(splits), 2), np.int64)
    comm.Alltoall(sent, told)
    lengths, totals = told.T
    received = tensor.new_empty((int(lengths.sum()), *tensor.shape[1:]))
    if fits_one_call(int(totals.sum()) * row_bytes(tensor)):
        comm.Alltoallv(spans(tensor, sent[:, 0]), spans(received, lengths))
    else:
        exchange_in_pieces(comm, tensor.split(list(splits)), received.split(lengths.tolist()))
    return received, lengths.tolist()


def exchange_in_pieces(comm: Intracomm, sent: Sequence[Tensor], received: Sequence[Tensor]) -> None:
    """Send a tensor of any size to each rank, and receive one from each."""
    rank, size = comm.Get_rank(), comm.Get_size()
    for shift in range(size):
        destination, source = (rank + shift) % size, (rank - shift) % size
        for piece, space in zip_longest(pieces(sent[destination]), pieces(received[source])):
            comm.Sendrecv(
                [piece, MPI.BYTE],
                MPI.PROC_NULL if piece is None else destination,
                recvbuf=[space, MPI.BYTE],
                source=MPI.PROC_NULL if space is None else source,
                recvtag=0,
            )


def broadcast(comm: Intracomm, tensor: Tensor, root: int) -> Tensor:
    """Return the tensor of rank `root`, bit for bit."""
    values = tensor if comm.Get_rank() == root else torch.empty_like(tensor)
    broadcast_bytes(comm, mpi_buffer(values), root)
    return values
