"""The average with neighbors that exchange whole vectors, chunk by chunk.

`x_i <- W[i, i] x_i + sum_j W[i, j] x_j`
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.comm.transport.backend import Backend, BackendTransport, check_buffer
from hvd_gossip.comm.transport.base import CHUNK_BYTES, Position, split
from hvd_gossip.comm.transport.chunks import Neighbors
from hvd_gossip.comm.transport.dist_graph import DistGraphs
from hvd_gossip.comm.transport.mpi_backend import MpiBackend
from hvd_gossip.comm.transport.shared_memory import Peers, SharedBuffers
from hvd_gossip.comm.transport.staging import Staging
from hvd_gossip.graphs import Row, Topology
from hvd_gossip.mixing.base import Buffers
from hvd_gossip.mixing.dtypes import sent_dtype
from hvd_gossip.mixing.kernels.weighted_average import rounded, weighted_average

__all__ = ["MessageTransport", "NeighborAverage"]

MAX_RECEIVED_BYTES = 512 << 20
"""For one chunk from each neighbor. Ada begins with 110 neighbors on 1,008 ranks, whose chunks would fill a GPU."""
RECEIVED_PARTS = 8
"""NCCL's chunks grow until one from each neighbor makes up this fraction of a vector. Each chunk costs the host about
half a millisecond, so a large model would otherwise keep its GPU waiting."""


class MessageTransport(BackendTransport):
    """Exchanges whole vectors with the neighbors; the next chunk travels while the last one is added.

    Args:
        graphs: communicators with the neighbors that `memory` does not reach.
        backend: carries the chunks.
        compression: the dtype that exchanged values are rounded to, or None.
        memory: shared by the ranks of this node; without it, any vectors can be averaged.
        nodes: for each rank, the lowest rank that shares its memory (default: no ranks share any).
    """

    def __init__(
        self,
        graphs: DistGraphs,
        backend: Backend,
        compression: torch.dtype | None,
        memory: SharedBuffers | None = None,
        nodes: np.ndarray | None = None,
    ) -> None:
        super().__init__(graphs, backend)
        self._compression = compression
        self._memory = memory
        self._nodes = nodes
        self._published = memory.own.vectors if memory else ()
        self._near = Peers({}, (), ())

    def prepare(self, topology: Topology, row: Row) -> None:
        self._edges = topology
        self._row = row
        self._chunk_bytes = self._backend.chunk_bytes
        if not self._backend.is_mpi and topology.n * self._chunk_bytes > MAX_RECEIVED_BYTES:
            # Both ends of an edge must cut the same chunks, so the largest degree counts, and not that of this rank.
            share = MAX_RECEIVED_BYTES // max(1, topology.degree)
            self._chunk_bytes = min(self._chunk_bytes, power_of_two(share))
        if self._memory:
            sources = [rank for rank in row.sources.tolist() if rank in self._memory.segments]
            destinations = [rank for rank in row.destinations.tolist() if rank in self._memory.segments]
            self._near = Peers(self._memory.segments, sources, destinations)

    def _chunk_length(self, vector: Tensor, dtype: torch.dtype) -> int:
        """Return the number of values in a chunk of a vector that is sent as `dtype`. It is the same on all ranks."""
        chunk_bytes = self._chunk_bytes
        received_bytes = min(vector.numel() * dtype.itemsize // RECEIVED_PARTS, MAX_RECEIVED_BYTES)
        if self._backend.is_nccl and received_bytes > chunk_bytes:
            chunk_bytes = max(chunk_bytes, power_of_two(received_bytes // max(1, self._edges.degree)))
        length = chunk_bytes // dtype.itemsize
        return length + -length % self._backend.unit

    def keeps_cliques(self, topology: Topology) -> bool:
        cliques = topology.cliques
        if self._nodes is None or cliques is None:
            return False
        firsts = cliques.order[cliques.starts[cliques.labels]]
        return np.array_equal(self._nodes, self._nodes[firsts])

    def publish(self, x: Buffers) -> Buffers:
        if self._memory:
            self._memory.wait()
        return super().publish(x)

    def _steps(self, peers: Neighbors, x: Buffers, out: Buffers, starts_all: bool = False) -> Iterator[Position]:
        row = self._row
        memory = self._memory
        if memory:
            if self._near.destinations and out is x:
                # Neighbors on this node read a copy, because x is about to be overwritten.
                self.publish(x)
            else:
                memory.wait()
            memory.post_and_start(self._near, self._edges.short_fingerprint)
        streams = []
        for buffer in x:
            dtype = sent_dtype(buffer.dtype, self._compression)
            length = self._chunk_length(buffer, dtype)
            chunks = split(buffer, length)
            arrivals = self._backend.stream(peers, chunks, dtype, len(chunks) if starts_all else None)
            streams.append((buffer, dtype, length, chunks, arrivals))
        if starts_all:
            yield 0, 0
        for index, (buffer, dtype, length, chunks, arrivals) in enumerate(streams):
            weighted = weighted_average(row, dtype)
            results = chunks if out[index] is buffer else split(out[index], length)
            near = {}
            if memory:
                near = {rank: split(memory.segments[rank].vectors[index], length) for rank in self._near.sources}
            for number, parts in enumerate(arrivals):
                if near:
                    # Messages come in the order of the row, without the neighbors in shared memory.
                    remote = iter(parts)
                    sources = row.sources.tolist()
                    parts = [rounded(near[rank][number], dtype) if rank in near else next(remote) for rank in sources]
                weighted.compute(results[number], chunks[number], parts)
                yield index, (number + 1) * length // (2 if buffer.dtype.is_complex else 1)
        if memory:
            memory.complete()

    def free(self) -> None:
        if self._backend.is_mpi:
            self._graphs.free()


def power_of_two(limit: int) -> int:
    """Return the largest power of two that does not exceed a limit, or 0."""
    return 1 << limit.bit_length() >> 1


class NeighborAverage:
    """The settings of averages over MPI, and an average of single vectors for callers that have no transport.

    Args:
        chunk_bytes: the largest message to one neighbor.
        compression: the dtype that exchanged values are rounded to, or None.
        latency: the latency of the world.
        is_direct: whether transports give MPI the memory of a device; all ranks pass the same value.
    """

    def __init__(
        self,
        chunk_bytes: int = CHUNK_BYTES,
        compression: torch.dtype | None = None,
        latency: float = 0.0,
        is_direct: bool = False,
    ) -> None:
        self.chunk_bytes = chunk_bytes
        self.compression = compression
        self.is_direct = is_direct
        self._backend = MpiBackend(chunk_bytes, latency)
        self._staging = Staging()

    def average(self, graph: Neighbors, row: Row, buffer: Tensor) -> None:
        """Replace a vector by its average with the neighbors in `row`, which `graph` lists in the same order."""
        check_buffer(buffer)
        dtype = sent_dtype(buffer.dtype, self.compression)
        weighted = weighted_average(row, dtype)
        with self._staging.staged(buffer) as values:
            chunks = split(values, self.chunk_bytes // dtype.itemsize)
            for number, parts in enumerate(self._backend.stream(graph, chunks, dtype)):
                weighted.compute(chunks[number], chunks[number], parts)
