"""Sums around a ring of ranks, for TCP, where those of MPI take twice the time that the link needs.

Each rank sends `2 (n - 1)/n` of the vector to the next one, in the chunks of any exchange with neighbors. Unlike in
`group_average`, a rank has one source and one destination, and partial sums travel from member to member.

Source: Patarasuk and Yuan, Bandwidth optimal all-reduce algorithms for clusters of workstations (2009),
doi:10.1016/j.jpdc.2008.09.002.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from hvd_gossip.comm.transport.chunks import Edges
from hvd_gossip.comm.transport.mpi_backend import MpiBackend

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

__all__ = ["Ring"]


class Ring:
    """The two halves of an allreduce.

    Args:
        comm: the ranks.
        members: at least two of them, this one included, in the order of the ring.
        chunk_bytes: at most so many bytes travel in one message.
        latency: that of the world.
    """

    def __init__(self, comm: Intracomm, members: Sequence[int], chunk_bytes: int, latency: float = 0.0) -> None:
        self._size, self._place, self._chunk_bytes = len(members), members.index(comm.Get_rank()), chunk_bytes
        self._comm, self._members = comm, members
        self._edges = self._shifted(1)
        self._backend = MpiBackend(chunk_bytes, latency)

    def _shifted(self, places: int) -> Edges:
        source, destination = (self._members[(self._place + shift) % self._size] for shift in (-places, places))
        return Edges(self._comm, [source], [destination])

    def slices(self, values: Tensor) -> Tensor:
        """Return a view of a real vector as [members, chunks, length], without the few values that are left over."""
        count = self._count(len(values), values.dtype)
        length = len(values) // (self._size * count)
        return values[: self._size * count * length].view(self._size, count, length)

    def padded(self, values: Tensor, dtype: torch.dtype) -> Tensor:
        """Return a copy of a real vector in the shape of `slices`, filled up with zeros."""
        count = self._count(len(values), dtype)
        slices = torch.empty(self._size, count, -(-len(values) // (self._size * count)), dtype=dtype, device="cpu")
        slices.view(-1)[: len(values)], slices.view(-1)[len(values) :] = values, 0
        return slices

    def _count(self, length: int, dtype: torch.dtype) -> int:
        """Return the number of chunks in each slice."""
        return -(-length // (self._size * max(1, self._chunk_bytes // dtype.itemsize)))

    def reduce_scatter(self, slices: Tensor) -> Tensor:
        """Make this rank's slice the sum of those of all members, and return it as a vector."""
        self._pass_on(slices, self._place - 1, Tensor.add_)
        return slices[self._place].view(-1)

    def mean_of_16_bits(self, values: Tensor) -> Tensor:
        """Return the mean of vectors of 16-bit floats, which travel as they are.

        Around the ring each member would round a partial sum. So slices go straight to their owners, in as many bytes.
        """
        slices = self.padded(values, values.dtype)
        total = slices[self._place].float()
        for shift in range(1, self._size):
            sent = list(slices[(self._place + shift) % self._size])
            arrivals = self._backend.stream(self._shifted(shift), sent, values.dtype)
            for (received,), chunk in zip(arrivals, total, strict=True):
                chunk.add_(received)
        slices[self._place] = total.div_(self._size)
        self.allgather(slices)
        return slices.view(-1)[: len(values)]

    def allgather(self, slices: Tensor) -> None:
        """Make the slices of the other members what their owners have."""
        self._pass_on(slices, self._place, Tensor.copy_)

    def _pass_on(self, slices: Tensor, first: int, take: Callable[[Tensor, Tensor], Tensor]) -> None:
        """Send one slice, and then each chunk as soon as it has taken what has arrived."""
        count = slices.shape[1]
        chunks = [chunk for step in range(self._size) for chunk in slices[(first - step) % self._size]]
        arrivals = self._backend.stream(self._edges, chunks[:-count], slices.dtype, ahead=count)
        for (received,), chunk in zip(arrivals, chunks[count:], strict=True):
            take(chunk, received)
