"""Rows of a tensor gathered from all in-neighbors of a graph, of which each may send another number."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
from torch import Tensor

from hvd_gossip.comm.runtime import mpi as MPI, stall
from hvd_gossip.comm.transport.mpi_buffer import pieces

if TYPE_CHECKING:
    from mpi4py.MPI import Distgraphcomm

__all__ = ["neighbor_allgather"]


def neighbor_allgather(graph: Distgraphcomm, tensor: Tensor) -> Tensor:
    """Return the rows of all in-neighbors, one after the other.

    Args:
        graph: the communicator.
        tensor: contiguous, in main memory, with rows of the same dtype and shape on every rank.
    """
    sources, destinations = graph.inoutedges
    own, lengths = np.array([len(tensor)], np.int64), np.zeros(len(sources), np.int64)
    stall.wait(graph.Ineighbor_allgather(own, [lengths, 1, MPI.INT64_T]).Test)
    received = tensor.new_empty((int(lengths.sum()), *tensor.shape[1:]))
    # No rank knows whether a collective could count the bytes of all others, but both ends of an edge know its own.
    parts = zip(sources, received.split(lengths.tolist()), strict=True)
    requests = [graph.Irecv(space, source) for source, part in parts for space in pieces(part)]
    requests += [graph.Isend(piece, destination) for piece in pieces(tensor) for destination in destinations]
    stall.wait(lambda: MPI.Request.Testall(requests))
    return received
