"""The rows of a tensor from all ranks, of which each may have another number."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
from torch import Tensor

from hvd_gossip.comm.runtime import mpi as MPI
from hvd_gossip.comm.transport.broadcast import broadcast_bytes
from hvd_gossip.comm.transport.mpi_buffer import fits_one_call, mpi_buffer, spans

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

__all__ = ["allgather"]


def allgather(comm: Intracomm, tensor: Tensor) -> Tensor:
    """Return the rows of all ranks, one after the other.

    Args:
        comm: the ranks.
        tensor: contiguous, in main memory, with rows of the same dtype and shape on every rank.
    """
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
