"""Rows of a tensor from each rank to each other one."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import zip_longest
from typing import TYPE_CHECKING

import numpy as np
from torch import Tensor

from hvd_gossip.comm.runtime import mpi as MPI
from hvd_gossip.comm.transport.mpi_buffer import fits_one_call, pieces, row_bytes, spans

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

__all__ = ["alltoall"]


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
