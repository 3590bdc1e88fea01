"""Vectors that travel compressed: a rank sends the bytes of C(x) and averages the decoded bytes of its neighbors."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import torch
from torch import Tensor

from hvd_gossip.comm.transport.chunks import CHUNK_BYTES
from hvd_gossip.comm.transport.exchange import NeighborExchange
from hvd_gossip.graphs import Row
from hvd_gossip.mixing.base import Compressor
from hvd_gossip.mixing.dtypes import accumulation_dtype

if TYPE_CHECKING:
    from mpi4py.MPI import Distgraphcomm

__all__ = ["CompressedAverage", "CompressedResult"]


class CompressedResult(NamedTuple):
    """The result of a compressed average.

    Attributes:
        payload: the bytes of C(x).
        own: C(x).
        average: `sum_j W[i, j] C(x_j)` in float32 or better.
    """

    payload: Tensor
    own: Tensor
    average: Tensor


class CompressedAverage:
    """`W C(x)` for this rank's row, where the bytes of C(x) travel.

    Args:
        chunk_bytes: at most so many bytes go to one neighbor in one call.

    Memory: the bytes of each in-neighbor, and two vectors.
    """

    def __init__(self, chunk_bytes: int = CHUNK_BYTES) -> None:
        self.chunk_bytes, self._exchange = chunk_bytes, NeighborExchange()

    @property
    def waited(self) -> float:
        """Seconds spent waiting for messages so far."""
        return self._exchange.waited

    def average(self, graph: Distgraphcomm, row: Row, x: Tensor, compressor: Compressor, seed: int) -> CompressedResult:
        """Return the average of the compressed vectors of this rank and its in-neighbors.

        Args:
            graph: the communicator whose neighbors are those of `row`.
            row: weights of this rank.
            x: contiguous vector in main memory; stays as it is.
            compressor: C.
            seed: the same on all ranks for this round and vector.
        """
        payload = compressor.encode(x, seed)
        own = compressor.decode(payload, torch.empty_like(x), seed)
        # A rank averages its own vector as the neighbors decode it: what is left out is left out everywhere.
        average = own.to(accumulation_dtype(x.dtype)) * row.self_weight
        decoded = torch.empty_like(x)
        payloads = self._receive(graph, row, payload)
        for weight, received in zip(row.source_weights.tolist(), payloads, strict=True):
            average.add_(compressor.decode(received, decoded, seed).to(average.dtype), alpha=weight)
        return CompressedResult(payload, own, average)

    def _receive(self, graph: Distgraphcomm, row: Row, payload: Tensor) -> list[Tensor]:
        """Return the payload of every in-neighbor."""
        degree, chunks = len(row.sources), payload.split(self.chunk_bytes) if len(payload) else ()
        payloads = torch.empty(degree, len(payload), dtype=torch.uint8)
        start = 0
        for received in self._exchange.exchange(graph, degree, chunks, torch.uint8):
            payloads[:, start : start + received.shape[1]] = received
            start += received.shape[1]
        return list(payloads)
