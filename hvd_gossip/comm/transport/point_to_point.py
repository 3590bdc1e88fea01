"""A weighted average over edges that belong to one call: a message for each, no graph communicator.

`x_i <- w_i x_i + sum_j r_ij (s_ji x_j)`, r weights of the receiver, s of the sender.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

import numpy as np
from torch import Tensor

from hvd_gossip.comm.runtime import stall
from hvd_gossip.comm.transport.chunks import Edges
from hvd_gossip.comm.transport.messages import NeighborAverage
from hvd_gossip.graphs import Row

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

__all__ = ["PointToPointAverage"]

TAGS = 1 << 15
"""Every MPI has so many tags."""


class PointToPointAverage:
    """Averages vectors over edges that differ from call to call.

    Args:
        comm: the ranks; a duplicate of its own, for all its tags are used.
        chunk_bytes: at most so many bytes go to one rank in one message.
    """

    def __init__(self, comm: Intracomm, chunk_bytes: int) -> None:
        self._comm = comm
        self._average = NeighborAverage(chunk_bytes)
        self._calls = 0

    def average(
        self, row: Row, buffer: Tensor, scales: Mapping[int, float] | None = None, tag: int | None = None
    ) -> None:
        """Replace a vector by its average.

        Args:
            row: in-neighbors with their weights, and out-neighbors.
            buffer: one-dimensional, contiguous, any floating or complex dtype.
            scales: by what the values that a destination receives are multiplied (default: 1).
            tag: tells this call from others between the same ranks (default: calls are counted, by every rank alike).
        """
        self._calls += 1
        tag = self._calls % TAGS if tag is None else tag
        edges = Edges(self._comm, row.sources.tolist(), row.destinations.tolist(), tag)
        if scales is not None:
            # The receiver multiplies, so that values are rounded once.
            sent = np.array([[scales[rank]] for rank in edges.destinations], np.float64)
            received = np.empty((len(edges.sources), 1))
            stall.wait(edges.start(list(sent), list(received)))
            row = row._replace(source_weights=row.source_weights * received[:, 0])
        self._average.average(edges, row, buffer)
