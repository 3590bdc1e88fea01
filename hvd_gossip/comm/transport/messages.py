"""The average with neighbors by messages: neighborhood collectives on a graph communicator, chunk by chunk.

`x_i <- W[i, i] x_i + sum_j W[i, j] x_j`
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.comm.runtime.progress_thread import BufferProgress
from hvd_gossip.comm.transport.base import CHUNK_BYTES, MIN_CHUNK_BYTES, Transport, split
from hvd_gossip.comm.transport.chunks import Edges, NeighborExchange, Neighbors
from hvd_gossip.comm.transport.dist_graph import DistGraphs
from hvd_gossip.comm.transport.shared_memory import Peers, SharedBuffers
from hvd_gossip.comm.transport.staging import Staging
from hvd_gossip.graphs import Row, Topology
from hvd_gossip.graphs.topologies.derived import Partition
from hvd_gossip.mixing.base import Buffers, Compressor
from hvd_gossip.mixing.dtypes import accumulation_dtype, sent_dtype
from hvd_gossip.mixing.kernels.weighted_average import rounded, weighted_average
from hvd_gossip.utils import accelerator

__all__ = ["CompressedAverage", "CompressedResult", "MessageTransport", "NeighborAverage", "check_buffer"]


class MessageTransport(Transport):
    """Messages on graph communicators for remote neighbors; shared memory, if there is any, for the others.

    Args:
        graphs: communicators with the neighbors that `memory` does not reach.
        average: how vectors are averaged.
        memory: shared by the ranks of this node; without it, any vectors can be averaged.
        nodes: for each rank, the lowest rank that shares its memory (default: no ranks share any).
    """

    def __init__(
        self,
        graphs: DistGraphs,
        average: NeighborAverage,
        memory: SharedBuffers | None = None,
        nodes: np.ndarray | None = None,
    ) -> None:
        self._graphs = graphs
        self._average = average
        self._memory = memory
        self._nodes = nodes
        self._published = memory.own.vectors if memory else ()
        self._peers = Peers({}, (), ())
        self._topology: Topology
        self._row: Row

    @property
    def waited(self) -> float:
        return self._average.waited + (self._memory.waited if self._memory else 0.0)

    def prepare(self, topology: Topology, row: Row) -> None:
        self._topology = topology
        self._row = row
        if memory := self._memory:
            sources = [rank for rank in row.sources.tolist() if rank in memory.segments]
            destinations = [rank for rank in row.destinations.tolist() if rank in memory.segments]
            self._peers = memory.peers(sources, destinations)

    def keeps_cliques(self, topology: Topology) -> bool:
        cliques = topology.cliques
        if self._nodes is None or cliques is None or isinstance(topology, Partition):
            return False
        firsts = cliques.order[cliques.starts[cliques.labels]]
        return np.array_equal(self._nodes, self._nodes[firsts])

    def connect(self, topology: Topology) -> None:
        self._graphs[topology]

    def publish(self, x: Buffers) -> Buffers:
        if self._memory:
            self._memory.wait()
        return super().publish(x)

    def average(self, x: Buffers, out: Buffers, progress: BufferProgress | None = None) -> int:
        # Building a communicator is collective: it waits until a round that really mixes.
        nbytes = sum(vector.nbytes for vector in x)
        graph = self._graphs.neighbors(self._topology, self._row, nbytes)
        self.has_connections = not isinstance(graph, Edges)
        memory = self._memory
        near = self._peers
        if memory:
            if near.destinations and out is x:
                # Neighbors on this node read a copy, because x is about to be overwritten.
                self.publish(x)
            else:
                memory.wait()
            memory.post_and_start(near, self._topology.short_fingerprint)
        chunks = 0
        for index, own in enumerate(x):
            shared = {rank: memory.segments[rank].vectors[index] for rank in near.sources} if memory else {}
            on_progress = partial(progress.report, index) if progress else None
            chunks += self._average.average(graph, self._row, own, out[index], shared, on_progress)
            if on_progress:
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
        latency: that of the world.
        is_direct: whether MPI is given the memory of a device; the same on all ranks.

    Memory: at most 2 MiB for each neighbor that sends messages, whatever the size of the vector.
    """

    def __init__(
        self,
        chunk_bytes: int = CHUNK_BYTES,
        compression: torch.dtype | None = None,
        latency: float = 0.0,
        is_direct: bool = False,
    ) -> None:
        if chunk_bytes < MIN_CHUNK_BYTES:
            raise ValueError(
                f"chunk_bytes must be at least {MIN_CHUNK_BYTES} (one complex number), but got {chunk_bytes}."
            )
        self.chunk_bytes, self.compression, self.is_direct = chunk_bytes, compression, is_direct
        self._exchange, self._staging = NeighborExchange(latency), Staging()

    @property
    def waited(self) -> float:
        """Seconds spent waiting for messages so far."""
        return self._exchange.waited

    def average(
        self,
        graph: Neighbors | None,
        row: Row,
        buffer: Tensor,
        out: Tensor | None = None,
        shared: Mapping[int, Tensor] | None = None,
        on_progress: Callable[[int], None] | None = None,
    ) -> int:
        """Write `out <- W x` for this rank's row; return how many messages each remote neighbor was sent.

        Args:
            graph: the neighbors of `row` that are not in `shared`, in the same order; None where there is none on any
                rank.
            row: weights of this rank.
            buffer: x, one-dimensional, contiguous, any floating or complex dtype; sums are taken in float32 or better.
            out: where the result goes, another vector like x (default: x itself).
            shared: vectors of neighbors in shared memory, by rank.
            on_progress: called with the number of values of `out` that are ready, after each chunk.

        Raises:
            ValueError: the buffer is not a contiguous vector of floating-point numbers.
        """
        check_buffer(buffer)
        if accelerator.is_on_device(buffer) and not self.is_direct:
            with self._staging.staged(buffer, out) as values:
                messages = self.average(graph, row, values)
            if on_progress:
                on_progress(len(buffer))
            return messages
        dtype = sent_dtype(buffer.dtype, self.compression)
        length = max(1, self.chunk_bytes // dtype.itemsize)
        chunks = split(buffer, length)
        results = chunks if out is None or out is buffer else split(out, length)
        near = {rank: split(vector, length) for rank, vector in shared.items()} if shared else {}
        arrivals: Iterable[Sequence[Tensor]] = ((),) * len(chunks)
        if graph is not None:
            arrivals = self._exchange.exchange(graph, len(row.sources) - len(near), chunks, dtype)
        weighted = weighted_average(row, dtype)
        for index, parts in enumerate(arrivals):
            if near:
                # Messages come in the order of the row, without the neighbors in shared memory.
                remote, sources = iter(parts), row.sources.tolist()
                parts = [rounded(near[j][index], dtype) if j in near else next(remote) for j in sources]
            weighted.compute(results[index], chunks[index], parts)
            if on_progress:
                accelerator.wait(buffer)
                on_progress((index + 1) * length // (2 if buffer.is_complex() else 1))
        return len(chunks)


def check_buffer(buffer: Tensor) -> None:
    """Check that a buffer can be averaged in place.

    Raises:
        ValueError: the buffer is not a contiguous vector of floating-point numbers.
    """
    if buffer.dim() != 1 or not buffer.is_contiguous() or not (buffer.is_floating_point() or buffer.is_complex()):
        raise ValueError(
            f"Expected a contiguous vector of floats, but got a buffer of shape {tuple(buffer.shape)} and dtype "
            f"{buffer.dtype}."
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
        latency: that of the world.

    Memory: the bytes of each in-neighbor, and two vectors.
    """

    def __init__(self, chunk_bytes: int = CHUNK_BYTES, latency: float = 0.0) -> None:
        self.chunk_bytes, self._exchange = chunk_bytes, NeighborExchange(latency)

    @property
    def waited(self) -> float:
        """Seconds spent waiting for messages so far."""
        return self._exchange.waited

    def average(
        self, exchange: Callable[[Tensor], list[Tensor]], row: Row, x: Tensor, compressor: Compressor, seed: int
    ) -> CompressedResult:
        """Return the average of the compressed vectors of this rank and its in-neighbors.

        Args:
            exchange: sends a payload to the neighbors of `row` and returns theirs, as `receive` does.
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
        payloads = exchange(payload)
        for weight, received in zip(row.source_weights.tolist(), payloads, strict=True):
            average.add_(compressor.decode(received, decoded, seed).to(average.dtype), alpha=weight)
        return CompressedResult(payload, own, average)

    def receive(self, graph: Neighbors, row: Row, payload: Tensor) -> list[Tensor]:
        """Return the payload of every in-neighbor."""
        degree, chunks = len(row.sources), payload.split(self.chunk_bytes) if len(payload) else ()
        payloads = list(torch.empty(degree, len(payload), dtype=torch.uint8))
        for index, received in enumerate(self._exchange.exchange(graph, degree, chunks, torch.uint8)):
            for whole, part in zip(payloads, received, strict=True):
                whole[index * self.chunk_bytes :][: len(part)] = part
        return payloads
