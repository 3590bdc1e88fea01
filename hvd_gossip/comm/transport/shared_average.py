"""The average of bound parameters where all ranks of the job share memory."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from hvd_gossip.comm.runtime.progress_thread import BufferProgress
from hvd_gossip.comm.transport import forks
from hvd_gossip.comm.transport.base import CHUNK_BYTES, Transport, split
from hvd_gossip.comm.transport.shared_memory import Peers, SharedBuffers
from hvd_gossip.graphs import Row, Topology
from hvd_gossip.graphs.topologies.derived import Shuffled
from hvd_gossip.graphs.topologies.lattices import Lattice
from hvd_gossip.mixing.base import Buffers
from hvd_gossip.mixing.dtypes import as_real, sent_dtype
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.kernels.weighted_average import matrix_average, weighted_average
from hvd_gossip.mixing.kernels.window_means import WindowMeans
from hvd_gossip.mixing.layout import ALIGNMENT

__all__ = ["SharedTransport"]

MAX_PREPARED = 256
"""Rows or graphs that stay prepared."""
MAX_READ_VECTORS = 8
"""Unless slices are computed, a denser lattice passes over memory less often by messages."""


class Kernel(NamedTuple):
    """One piece of an average, with everything prepared.

    Attributes:
        compute: write the piece.
        buffer: the index of its buffer.
        end: the index behind its last value.
    """

    compute: Callable[[], object]
    buffer: int
    end: int


class PreparedGraph(NamedTuple):
    """What a graph needs, prepared once.

    Attributes:
        peers: ranks that are waited for.
        prepare_kernels: return the kernels that write the average of some vectors to others.
        kernels: those that were needed so far, by whether they write aside.
    """

    peers: Peers
    prepare_kernels: Callable[[SharedTransport, Buffers, Buffers], list[Kernel]]
    kernels: dict[bool, list[Kernel]]


class SharedTransport(Transport):
    """The average where all ranks of the job share memory.

    A rank publishes a copy of x and computes its own row. Of large vectors, which lie in shared memory themselves, it
    computes one slice for all ranks: `X[:, slice] <- W X[:, slice]`. Then every value is read and written once,
    whatever the degree; in exchange all ranks wait for all others. The results are equal bit for bit.

    Args:
        rank: this rank.
        parameters: x.
        memory: shared by all ranks of the job.
        compression: the dtype that exchanged values are rounded to, or None.
        piece_bytes: pieces in which rows are computed, or 0 for whole vectors.
        is_sliced: whether slices are computed, which is never done aside.
    """

    def __init__(
        self,
        rank: int,
        parameters: FlatParameters,
        memory: SharedBuffers,
        compression: torch.dtype | None,
        piece_bytes: int = 0,
        is_sliced: bool = False,
    ) -> None:
        self._memory, self._published = memory, memory.own.vectors
        self._rank, self._is_sliced = rank, is_sliced
        self._compression, self._piece_bytes = compression, piece_bytes
        # Nothing in here may refer to this object, whose memory would then wait for the garbage collector.
        self._prepared: dict[Hashable, PreparedGraph] = {}
        self._graph: PreparedGraph
        self._fingerprint = 0
        if is_sliced:
            parameters.move_to(memory.own.vectors)
            others = [other for other in memory.segments if other != rank]
            self._everybody = Peers(memory.segments, others, others)
            self._slices = [self._slices_of(index) for index in range(len(memory.own.vectors))]
            forks.keep_private(memory.own.memory, memory.own.flags.address)

    def prepare(self, topology: Topology, row: Row) -> None:
        # A few ranks stand in the same order again and again.
        key: Hashable = (topology.base, topology.permutation.tobytes()) if isinstance(topology, Shuffled) else topology
        by_slices = self._is_sliced and topology.degree
        if not by_slices:
            # Graphs that are drawn at random give a rank the same row again and again.
            edges = row.sources.tobytes(), row.destinations.tobytes()
            key = row.self_weight, row.source_weights.tobytes(), edges, topology.lattice
        if (graph := self._prepared.get(key)) is None:
            if len(self._prepared) == MAX_PREPARED:
                del self._prepared[next(iter(self._prepared))]
            if by_slices:
                graph = PreparedGraph(self._everybody, partial(SharedTransport.slice_kernels, topology=topology), {})
            else:
                graph = prepare_row(self._memory, row, topology.lattice)
            self._prepared[key] = graph
        self._graph, self._fingerprint = graph, topology.short_fingerprint

    def keeps_cliques(self, topology: Topology) -> bool:
        is_large = topology.degree >= MAX_READ_VECTORS and self._memory.nbytes >= CHUNK_BYTES
        return self._is_sliced or not (is_large and topology.lattice)

    def publish(self, x: Buffers) -> Buffers:
        self._memory.wait()
        return super().publish(x)

    def average(self, x: Buffers, out: Buffers, progress: BufferProgress | None = None) -> int:
        memory, graph, aside = self._memory, self._graph, out is not x
        if aside not in graph.kernels:
            graph.kernels[aside] = graph.prepare_kernels(self, x, out)
        if not (aside or self._is_sliced):
            if graph.peers.destinations:
                self.publish(x)
            else:
                memory.wait()
        memory.post_and_start(graph.peers, self._fingerprint)
        for kernel in graph.kernels[aside]:
            kernel.compute()
            if progress is not None:
                progress.report(kernel.buffer, kernel.end)
        memory.complete()
        if self._is_sliced:
            forks.drop_copies()
            # Other ranks write parts of this rank's parameters.
            memory.wait()
        return 0

    def row_kernels(self, x: Buffers, results: Buffers, row: Row, lattice: Lattice | None) -> list[Kernel]:
        """Return the pieces of this rank's row."""
        windows = WindowMeans(lattice, self._rank, 1) if lattice else None
        sources = (windows.sources if windows else row.sources).tolist()
        kernels = []
        for index, (vector, result) in enumerate(zip(x, results, strict=True)):
            dtype = sent_dtype(vector.dtype, self._compression)
            weighted, numbers = weighted_average(row, dtype), 2 if vector.is_complex() else 1
            # The compiled functions need no temporaries; others stay in cache piece by piece.
            piece_bytes = self._piece_bytes or (vector.nbytes if weighted.is_compiled(vector) else CHUNK_BYTES)
            length = max(1, piece_bytes // dtype.itemsize)
            terms = [vector if rank == self._rank else self._memory.segments[rank].vectors[index] for rank in sources]
            pieces = zip(*(split(v, length) for v in (result, vector, *terms)), strict=True)
            for i, (out, own, *parts) in enumerate(pieces):
                end = min(len(vector), (i + 1) * length // numbers)
                compute = windows.prepare([out], parts, dtype) if windows else weighted.prepare(out, own, parts)
                kernels.append(Kernel(compute, index, end))
        return kernels

    def slice_kernels(self, x: Buffers, results: Buffers, topology: Topology) -> list[Kernel]:
        """Return this rank's slice of `W x` for all ranks."""
        matrix = matrix_average(topology, self._compression)
        return [Kernel(matrix.prepare(vectors), index, len(x[index])) for index, vectors in enumerate(self._slices)]

    def _slices_of(self, index: int) -> list[Tensor]:
        """Return this rank's slice of a vector of every rank."""
        segments, n = self._memory.segments, len(self._memory.segments)
        # Slices begin where lines of the cache do.
        share = -(-len(segments[0].vectors[index]) // (n * ALIGNMENT)) * ALIGNMENT
        return [as_real(segments[rank].vectors[index][share * self._rank :][:share]) for rank in range(n)]


def prepare_row(memory: SharedBuffers, row: Row, lattice: Lattice | None) -> PreparedGraph:
    """Return whom a rank waits for where it computes its own row."""
    peers = Peers(memory.segments, row.sources.tolist(), row.destinations.tolist())
    return PreparedGraph(peers, partial(SharedTransport.row_kernels, row=row, lattice=lattice), {})
