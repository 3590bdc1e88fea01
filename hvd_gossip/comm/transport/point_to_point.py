"""A weighted average over edges that belong to one call: a message for each, no graph communicator.

`x_i <- w_i x_i + sum_j r_ij (s_ji x_j)`, r weights of the receiver, s of the sender.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.comm.runtime import stall
from hvd_gossip.comm.transport.backend import check_buffer
from hvd_gossip.comm.transport.base import CHUNK_BYTES, split
from hvd_gossip.comm.transport.chunks import Edges
from hvd_gossip.comm.transport.staging import Staging, mpi_buffer
from hvd_gossip.graphs import Row
from hvd_gossip.mixing.kernels.weighted_average import WeightedAverage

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

    def __init__(self, comm: Intracomm, chunk_bytes: int = CHUNK_BYTES) -> None:
        self._comm, self._chunk_bytes, self._calls = comm, chunk_bytes, 0
        self._staging = Staging()

    def average(
        self,
        row: Row,
        buffer: Tensor,
        scales: Mapping[int, float] | None = None,
        tag: int | None = None,
    ) -> None:
        """Replace a vector by its average.

        Args:
            row: in-neighbors with their weights, and out-neighbors.
            buffer: one-dimensional, contiguous, any floating or complex dtype.
            scales: by what the values that a destination receives are multiplied (default: 1).
            tag: tells this call from others between the same ranks (default: calls are counted, by every rank alike).
        """
        check_buffer(buffer)
        self._calls += 1
        tag = self._calls % TAGS if tag is None else tag
        if scales is not None:
            row = row._replace(source_weights=row.source_weights * self._exchange_scales(row, scales, tag))
        with self._staging.staged(buffer) as values:
            self._average(row, values, tag)

    def _exchange_scales(self, row: Row, scales: Mapping[int, float], tag: int) -> np.ndarray:
        """Return the scales of the sources: the receiver multiplies, so that values are rounded once."""
        sent = [np.array([scales[rank]]) for rank in row.destinations.tolist()]
        received = [np.empty(1) for _ in row.sources]
        self._exchange(row, sent, received, tag)
        return np.concatenate([np.empty(0), *received])

    def _average(self, row: Row, values: Tensor, tag: int) -> None:
        width = torch.view_as_real(values).element_size() if values.is_complex() else values.element_size()
        weighted = WeightedAverage(row)
        for chunk in split(values, max(1, self._chunk_bytes // width)):
            received = [torch.empty_like(chunk) for _ in row.sources]
            sent = [mpi_buffer(chunk)] * len(row.destinations)
            self._exchange(row, sent, [mpi_buffer(part) for part in received], tag)
            weighted.compute(chunk, chunk, received)

    def _exchange(self, row: Row, sent: Sequence[Any], received: Sequence[Any], tag: int) -> None:
        """Exchange one message for each edge."""
        stall.wait(Edges(self._comm, row.sources.tolist(), row.destinations.tolist(), tag).start(sent, received))
