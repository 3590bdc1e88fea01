"""The average with neighbors by messages: neighborhood collectives on a graph communicator, chunk by chunk.

`x_i <- W[i, i] x_i + sum_j W[i, j] x_j`
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

import torch
from torch import Tensor

from hvd_gossip.comm.runtime import mpi as MPI, stall
from hvd_gossip.comm.runtime.progress_thread import BufferProgress
from hvd_gossip.comm.transport.base import CHUNK_BYTES, MIN_CHUNK_BYTES, Transport, split
from hvd_gossip.comm.transport.dist_graph import DistGraphs
from hvd_gossip.comm.transport.shared_memory import Peers, SharedBuffers, fingerprint_of
from hvd_gossip.comm.transport.staging import Staging, is_mpi_accessible, mpi_buffer, wait_for_stream
from hvd_gossip.graphs import Row, Topology
from hvd_gossip.mixing.base import Buffers, Compressor
from hvd_gossip.mixing.dtypes import accumulation_dtype, round_to, sent_dtype
from hvd_gossip.mixing.kernels.weighted_average import WeightedAverage

if TYPE_CHECKING:
    from mpi4py.MPI import Distgraphcomm, Request

__all__ = [
    "CompressedAverage",
    "CompressedResult",
    "MessageTransport",
    "NeighborAverage",
    "NeighborExchange",
    "check_buffer",
]

IN_FLIGHT_BYTES = 2 << 20
"""Bytes on their way to one neighbor at a time."""


class MessageTransport(Transport):
    """Messages on graph communicators for remote neighbors; shared memory, if there is any, for the others.

    Args:
        graphs: communicators with the neighbors that `memory` does not reach.
        average: how vectors are averaged.
        memory: shared by the ranks of this node; without it, any vectors can be averaged.
    """

    has_connections = True

    def __init__(self, graphs: DistGraphs, average: NeighborAverage, memory: SharedBuffers | None = None) -> None:
        self._graphs, self._average, self._memory = graphs, average, memory
        self._published = memory.own.vectors if memory else ()
        self._peers = Peers({}, (), ())
        self._topology: Topology
        self._row: Row

    @property
    def waited(self) -> float:
        return self._average.waited + (self._memory.waited if self._memory else 0.0)

    def prepare(self, topology: Topology, row: Row) -> None:
        self._topology, self._row = topology, row
        if memory := self._memory:
            sides = row.sources.tolist(), row.destinations.tolist()
            self._peers = memory.peers(*([rank for rank in side if rank in memory.segments] for side in sides))

    def connect(self, topology: Topology) -> None:
        self._graphs[topology]

    def publish(self, x: Buffers) -> Buffers:
        if self._memory:
            self._memory.wait()
        return super().publish(x)

    def average(self, x: Buffers, out: Buffers, progress: BufferProgress | None = None) -> int:
        # Building a communicator is collective: it waits until a round that really mixes.
        graph, memory, near = self._graphs[self._topology], self._memory, self._peers
        if memory:
            self.publish(x) if near.destinations and out is x else memory.wait()
            memory.post_and_start(near, fingerprint_of(self._topology))
        chunks = 0
        for index, own in enumerate(x):
            shared = {rank: memory.segments[rank].vectors[index] for rank in near.sources} if memory else {}
            on_progress = partial(progress.report, index) if progress else lambda length: None
            chunks += self._average.average(graph, self._row, own, out[index], shared, on_progress)
            on_progress(own.numel())
        if memory:
            memory.complete()
        return chunks * (len(self._row.destinations) - len(near.destinations))

    def free(self) -> None:
        self._graphs.free()


class NeighborAverage:
    """Averages vectors with those of the neighbors; the next chunk travels while the last one is added.

    Args:
        chunk_bytes: at most so many bytes go to one neighbor in one call.
        compression: the dtype that exchanged values are rounded to, or None.

    Memory: 2 MiB for each neighbor that sends messages, whatever the size of the vector.
    """

    def __init__(self, chunk_bytes: int = CHUNK_BYTES, compression: torch.dtype | None = None) -> None:
        if chunk_bytes < MIN_CHUNK_BYTES:
            raise ValueError(
                f"got chunk_bytes = {chunk_bytes}, expected at least {MIN_CHUNK_BYTES} (one complex number)"
            )
        self.chunk_bytes, self.compression = chunk_bytes, compression
        self._exchange, self._staging = NeighborExchange(), Staging()

    @property
    def waited(self) -> float:
        """Seconds spent waiting for messages so far."""
        return self._exchange.waited

    def average(
        self,
        graph: Distgraphcomm | None,
        row: Row,
        buffer: Tensor,
        out: Tensor | None = None,
        shared: Mapping[int, Tensor] | None = None,
        on_progress: Callable[[int], None] = lambda length: None,
    ) -> int:
        """Write `out <- W x` for this rank's row; return how many messages each remote neighbor was sent.

        Args:
            graph: the communicator whose neighbors are those of `row` that are not in `shared`, in the same order; None
                where there is none on any rank.
            row: weights of this rank.
            buffer: x, one-dimensional, contiguous, any floating or complex dtype; sums are taken in float32 or better.
            out: where the result goes, another vector like x (default: x itself).
            shared: vectors of neighbors in shared memory, by rank.
            on_progress: called with the number of values of `out` that are ready, after each chunk.

        Raises:
            ValueError: the buffer is not a contiguous vector of floating-point numbers.
        """
        check_buffer(buffer)
        if not is_mpi_accessible(buffer):
            with self._staging.staged(buffer, out) as values:
                messages = self.average(graph, row, values)
            on_progress(len(buffer))
            return messages
        shared = shared or {}
        dtype = sent_dtype(buffer.dtype, self.compression)
        length = max(1, self.chunk_bytes // dtype.itemsize)
        chunks, results = (split(vector, length) for vector in (buffer, buffer if out is None else out))
        shared_chunks = {rank: split(vector, length) for rank, vector in shared.items()}
        arrivals: Iterable[Iterable[Tensor]] = ((),) * len(chunks)
        if graph:
            arrivals = self._exchange.exchange(graph, len(row.sources) - len(shared), chunks, dtype)
        weighted, sources = WeightedAverage(row, dtype), row.sources.tolist()
        for index, received in enumerate(arrivals):
            # A graph communicator yields its neighbors in the order of the row, without those in shared memory.
            remote = iter(received)
            parts = [round_to(shared_chunks[j][index], dtype) if j in shared else next(remote) for j in sources]
            weighted.compute(results[index], chunks[index], parts)
            on_progress((index + 1) * length // (2 if buffer.is_complex() else 1))
        return len(chunks)


def check_buffer(buffer: Tensor) -> None:
    """Check that a buffer can be averaged in place.

    Raises:
        ValueError: the buffer is not a contiguous vector of floating-point numbers.
    """
    if buffer.dim() != 1 or not buffer.is_contiguous() or not (buffer.is_floating_point() or buffer.is_complex()):
        raise ValueError(
            f"got a buffer of shape {tuple(buffer.shape)}, {buffer.dtype}: expected a contiguous vector of floats"
        )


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
