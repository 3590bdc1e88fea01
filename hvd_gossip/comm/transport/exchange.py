"""Chunks of a vector exchanged with the neighbors of a graph communicator, by neighborhood collectives."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from hvd_gossip.comm.runtime import mpi as MPI, stall
from hvd_gossip.comm.transport.mpi_buffer import mpi_buffer
from hvd_gossip.comm.transport.staging import wait_for_stream
from hvd_gossip.mixing.dtypes import round_to

if TYPE_CHECKING:
    from mpi4py.MPI import Distgraphcomm, Request

__all__ = ["NeighborExchange"]

IN_FLIGHT_BYTES = 2 << 20
"""Bytes on their way to one neighbor at a time."""


class NeighborExchange:
    """Sends a rank's chunks to its out-neighbors and receives those of its in-neighbors, several at a time.

    Memory: 2 MiB, or two chunks, for each in-neighbor, reused from call to call.

    Attributes:
        waited: seconds spent waiting for others so far.
    """

    def __init__(self) -> None:
        self.waited = 0.0
        self._received: dict[tuple[int, torch.device], Tensor] = {}

    def exchange(
        self, graph: Distgraphcomm, degree: int, chunks: Sequence[Tensor], dtype: torch.dtype
    ) -> Iterator[Tensor]:
        """Yield what the in-neighbors hold, chunk by chunk, as [degree, length].

        Own chunks up to the one yielded can be overwritten.

        Args:
            graph: the communicator.
            degree: the number of in-neighbors.
            chunks: what this rank sends; contiguous vectors of any dtype.
            dtype: in which values are sent.
        """
        pending: deque[tuple[Request, Tensor, Tensor]] = deque()
        # Several chunks in flight keep both directions of a link busy while received ones are added.
        window = max(2, IN_FLIGHT_BYTES // max(1, len(chunks[0]) * dtype.itemsize)) if chunks else 2
        for index, chunk in enumerate(chunks):
            sent, received = round_to(chunk, dtype), self._space(index % window, degree, chunk, dtype)
            wait_for_stream(sent)
            size = sent.nbytes
            request = graph.Ineighbor_allgather(
                [mpi_buffer(sent), size, MPI.BYTE], [mpi_buffer(received), size, MPI.BYTE]
            )
            pending.append((request, sent, received))
            if len(pending) == window:
                yield self._finish(*pending.popleft())
        for exchange in pending:
            yield self._finish(*exchange)

    def _finish(self, request: Request, sent: Tensor, received: Tensor) -> Tensor:
        """Return what was received, once it is there; `sent` has to live until then."""
        self.waited += stall.wait(request.Test)
        return received

    def _space(self, place: int, degree: int, chunk: Tensor, dtype: torch.dtype) -> Tensor:
        # Bytes rather than typed memory: one space serves chunks of any dtype.
        needed, key = degree * len(chunk) * dtype.itemsize, (place, chunk.device)
        if key not in self._received or self._received[key].numel() < needed:
            self._received[key] = torch.empty(needed, dtype=torch.uint8, device=chunk.device)
        return self._received[key][:needed].view(dtype).view(degree, len(chunk))
