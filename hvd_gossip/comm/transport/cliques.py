"""The average in cliques by reduce-scatter and allgather: each of g members sends `2 (g - 1)/g` of its vector.

A vector is averaged piece by piece. Scatters run some pieces ahead of gathers, so that the links stay busy while the
owners of slices compute.

Source: Rabenseifner, Optimization of Collective Reduction Operations (2004), doi:10.1007/978-3-540-24685-5_1.
"""

from __future__ import annotations

from abc import abstractmethod
from collections import deque
from collections.abc import Callable, Iterator
from functools import lru_cache, partial
from statistics import median_high
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.comm.runtime import mpi as MPI, stall
from hvd_gossip.comm.runtime.progress_thread import BufferProgress
from hvd_gossip.comm.transport import batches
from hvd_gossip.comm.transport.base import EAGER_BYTES, Steps, Transport
from hvd_gossip.comm.transport.chunks import MAX_IN_FLIGHT_BYTES, Arrivals, Edges, Neighbors, Window, memory_of
from hvd_gossip.comm.transport.dist_graph import CACHED_GRAPHS, DistGraphs, sending_order
from hvd_gossip.comm.transport.messages import NeighborAverage, check_buffer
from hvd_gossip.comm.transport.pieces import Piece, Slices, call_order
from hvd_gossip.comm.transport.staging import Staging
from hvd_gossip.comm.transport.torch_group import TorchGroup
from hvd_gossip.graphs import Row, Topology
from hvd_gossip.graphs.topologies.derived import GroupMeans
from hvd_gossip.mixing.base import Buffers, assign
from hvd_gossip.mixing.dtypes import as_real
from hvd_gossip.mixing.kernels.clique_average import CliqueAverage
from hvd_gossip.utils import accelerator

__all__ = ["BatchCliqueTransport", "CliqueTransport", "MessageCliqueTransport"]

PIECE_BYTES = 1 << 20
"""Bytes of a piece on a node and with RDMA: its slices are still in cache when they are averaged."""
TCP_PIECE_BYTES = 120_000
"""Bytes of a piece over TCP, until the members have agreed on a size that fits their links."""
FIRST_PIECES = 2
"""Pieces of that size at the beginning of a vector; the members' proposals travel meanwhile."""
MIN_SLICE_BYTES = 4 << 10
"""Large cliques have larger pieces, so that the overhead of a message stays small."""


class Clique(NamedTuple):
    """The clique of a rank.

    Attributes:
        edges: the graph of ranks that messages travel on.
        row: this rank's row of it.
        average: the arithmetic.
        places: the place in the clique of each neighbor, in the order of their ranks.
        sending_order: the indices of the neighbors in the order in which this rank sends to them.
    """

    edges: Topology
    row: Row
    average: CliqueAverage
    places: list[int]
    sending_order: list[int]


def find_clique(rank: int, compression: torch.dtype | None, topology: Topology) -> Clique:
    """Return the clique of a rank; for groups on a graph, that of the ranks which own the same slice."""
    if isinstance(topology, GroupMeans):
        edges = topology.owners
        replicas = topology.groups
        topology = topology.between
    else:
        edges = topology
        replicas = np.arange(topology.n)
    row = edges.row(rank)
    average = CliqueAverage(topology, int(replicas[rank]), compression)
    places = np.searchsorted(average.members, replicas[row.sources]).tolist()
    return Clique(edges, row, average, places, sending_order(row, rank))


class Call(NamedTuple):
    """A scatter or a gather that has been started."""

    piece: Piece
    is_gather: bool
    wait: Callable[[], object]


class CliqueTransport(Transport):
    """The pipeline of scatters and gathers; subclasses carry the slices.

    Args:
        rank: this rank.
        compression: the dtype that exchanged values are rounded to, or None.
        piece_bytes: the size of a piece, unless its slices would be very small.
        chunk_bytes: at most so many bytes go to one neighbor in one call.
        lead_bytes: scatters run so many bytes ahead of gathers, which bounds the memory.
    """

    def __init__(
        self, rank: int, compression: torch.dtype | None, piece_bytes: int, chunk_bytes: int, lead_bytes: int
    ) -> None:
        self._piece_bytes = piece_bytes
        self._chunk_bytes = chunk_bytes
        self._lead_bytes = lead_bytes
        self._clique_of = lru_cache(maxsize=CACHED_GRAPHS)(partial(find_clique, rank, compression))
        # A request that a failure leaves behind goes on using its memory, which must not be freed.
        self._unfinished: set[Piece] = set()

    def prepare(self, topology: Topology, row: Row) -> None:
        self._clique = self._clique_of(topology)

    def _slice_bytes(self, piece_bytes: int) -> int:
        """Return the size of the slices for pieces of about this size."""
        return min(self._chunk_bytes, max(MIN_SLICE_BYTES, piece_bytes // (len(self._clique.places) + 1)))

    def _next_piece_bytes(self, number: int) -> int:
        """Return the size of a piece, given its number within its vector; all members get the same answer."""
        return self._piece_bytes

    @abstractmethod
    def _start(self, sent: Slices, received: Slices) -> Callable[[], object]:
        """Start an exchange of slices with all neighbors, and return a function that waits for it."""

    def _in_flight(self) -> int:
        """Return how many calls may be under way; with two, one travels while the other is computed."""
        return 2

    def _steps(self, x: Buffers, out: Buffers, starts_all: bool = False) -> Steps:
        """Return the average in steps; with `starts_all`, the first step lasts until all calls have been started."""
        if not self._clique.places:
            assign(out, x)
            return 0
        pending: deque[Call] = deque()
        calls = 0
        for piece, is_gather in call_order(self._cut(x, out), self._lead_bytes):
            # The gathers at the end are those that can travel while the caller computes.
            has_limit = not (starts_all and is_gather)
            while any(call.piece is piece for call in pending) or (has_limit and len(pending) >= self._in_flight()):
                end = self._complete(pending.popleft())
                if end and not starts_all:
                    yield end
            self._unfinished.add(piece)
            slices = piece.gather() if is_gather else piece.scatter()
            pending.append(Call(piece, is_gather, self._start(*slices)))
            calls += 1
        yield 0, 0
        while pending:
            if end := self._complete(pending.popleft()):
                yield end
        return calls * len(self._clique.places)

    def _cut(self, x: Buffers, out: Buffers) -> Iterator[Piece]:
        """Yield the pieces of all buffers."""
        average = self._clique.average
        places = self._clique.places
        for index, (buffer, result) in enumerate(zip(x, out, strict=True)):
            check_buffer(buffer)
            # Results are never returned in a narrower dtype than that of the slices.
            width = average.dtypes(buffer.dtype)[1].itemsize
            own = as_real(buffer)
            written = as_real(result)
            begin = number = 0
            while begin < own.numel():
                slice_length = max(1, self._slice_bytes(self._next_piece_bytes(number)) // width)
                end = begin + len(average.members) * slice_length
                ready = end // 2 if buffer.is_complex() else end
                yield Piece(average, places, own[begin:end], written[begin:end], (index, ready))
                begin = end
                number += 1

    def _complete(self, call: Call) -> tuple[int, int] | None:
        """Wait for a call; after a gather, write its piece and return the end of the piece."""
        call.wait()
        if not call.is_gather:
            return None
        call.piece.finish()
        self._unfinished.remove(call.piece)
        return call.piece.end


class MessageCliqueTransport(CliqueTransport):
    """Two neighborhood collectives for each piece, on the graph communicator of the cliques.

    Over TCP no size of pieces fits all links. The slices of a piece leave at once, so large pieces wait in the queues
    of a slow link, while small pieces keep a fast link waiting for Python. Each member therefore proposes what its link
    has lately carried in some milliseconds, and the median proposal holds for the rest of the vector.

    Args:
        graphs: communicators with all neighbors.
        average: has the size of chunks, the compression, and whether MPI is given the memory of a device.

    Memory: a few MiB, whatever the size of the vector.
    """

    def __init__(self, graphs: DistGraphs, average: NeighborAverage) -> None:
        self._is_tcp = average.chunk_bytes <= EAGER_BYTES
        piece_bytes = TCP_PIECE_BYTES if self._is_tcp else PIECE_BYTES
        super().__init__(graphs.world.rank, average.compression, piece_bytes, average.chunk_bytes, MAX_IN_FLIGHT_BYTES)
        self._graphs = graphs
        self._is_direct = average.is_direct
        self._window = Window(graphs.world.latency)
        self._staging = Staging()
        self._waited = 0.0
        self._graph: Neighbors
        self._arrivals: Arrivals
        self._agreed_bytes = piece_bytes
        self._proposals: Tensor
        self._have_arrived: Callable[[], bool] | None = None

    @property
    def waited(self) -> float:
        return self._waited

    def connect(self, topology: Topology) -> None:
        self._graphs[topology]

    def average(self, x: Buffers, out: Buffers, progress: BufferProgress | None = None) -> int:
        graph = self._graphs.neighbors(self._clique.edges, self._clique.row, sum(vector.nbytes for vector in x))
        self.has_connections = not isinstance(graph, Edges)
        if self._is_direct and not isinstance(graph, Edges):
            # Open MPI promises to take the memory of a device in single messages only.
            graph = Edges(graph, *graph.inoutedges)
        self._graph = graph
        messages = 0
        for index, (buffer, result) in enumerate(zip(x, out, strict=True)):
            on_progress = partial(progress.report, index) if progress else None
            if accelerator.is_on_device(buffer) and not self._is_direct:
                with self._staging.staged(buffer, result) as values:
                    messages += self._average_vector(values, values, None)
            else:
                messages += self._average_vector(buffer, result, on_progress)
            if on_progress:
                accelerator.wait(buffer)
                on_progress(len(buffer))
        return messages

    def _average_vector(self, x: Tensor, out: Tensor, on_progress: Callable[[int], None] | None) -> int:
        self._agreed_bytes = self._piece_bytes
        self._have_arrived = None
        self._arrivals = Arrivals(self._window, self._call_bytes(), 2 * x.nbytes // self._piece_bytes)
        if self._is_tcp and self._clique.places and self._has_many_pieces(x):
            self._propose()
        steps = self._steps([x], [out])
        try:
            while True:
                _, length = next(steps)
                if on_progress:
                    accelerator.wait(out)
                    on_progress(length)
        except StopIteration as end:
            return end.value

    def _has_many_pieces(self, x: Tensor) -> bool:
        """Return whether a vector has more than the first pieces, even if it is sent in 16 bits."""
        piece_bytes = len(self._clique.average.members) * self._slice_bytes(self._piece_bytes)
        return 2 * as_real(x).numel() > FIRST_PIECES * piece_bytes

    def _propose(self) -> None:
        """Start to exchange the size of pieces that each member would like."""
        count = len(self._clique.places)
        self._proposals = torch.tensor([self._window.queue_bytes() or self._piece_bytes] * (1 + count), device="cpu")
        sent = Slices(self._proposals[:1], [0] * count, [1] * count)
        received = Slices(self._proposals[1:], range(count), [1] * count)
        self._have_arrived = self._exchange(sent, received)

    def _next_piece_bytes(self, number: int) -> int:
        if number == FIRST_PIECES and self._have_arrived:
            self._waited += stall.wait(self._have_arrived, nap=self._window.nap(self._call_bytes()))
            self._agreed_bytes = median_high(self._proposals.tolist())
        return self._agreed_bytes

    def _call_bytes(self) -> int:
        return max(1, len(self._clique.places)) * self._slice_bytes(self._agreed_bytes)

    def _in_flight(self) -> int:
        return self._window.size(self._call_bytes())

    def _start(self, sent: Slices, received: Slices) -> Callable[[], None]:
        # MPI knows no streams.
        accelerator.wait(sent.vector)
        return partial(self._wait, self._exchange(sent, received), sum(received.lengths) * received.vector.itemsize)

    def _exchange(self, sent: Slices, received: Slices) -> Callable[[], bool]:
        """Start a message to and from each neighbor, and return a function that tells whether all are complete."""
        sent = sent.reordered(self._clique.sending_order)
        if isinstance(self._graph, Edges):
            return self._graph.start(list(map(memory_of, sent.views())), list(map(memory_of, received.views())))
        return self._graph.Ineighbor_alltoallv(mpi_slices(sent), mpi_slices(received)).Test

    def _wait(self, done: Callable[[], bool], nbytes: int) -> None:
        self._waited += stall.wait(done, nap=self._window.nap(self._in_flight() * self._call_bytes()))
        self._arrivals.count(nbytes)


def mpi_slices(slices: Slices) -> list[Any]:
    """Return slices as the argument of a neighborhood collective."""
    width = slices.vector.itemsize
    counts = [length * width for length in slices.lengths]
    displacements = [begin * width for begin in slices.begins]
    # MPICH refuses a null pointer, which is the address of an empty vector.
    memory = memory_of(slices.vector) if slices.vector.numel() else bytearray(1)
    return [memory, (counts, displacements), MPI.BYTE]


class BatchCliqueTransport(CliqueTransport):
    """The same slices and sums, on the device, and by batches of a group of torch.distributed.

    A gather can only be started when its scatter has ended, and a rank may ask for its result much later than its
    neighbors. So an average that is enqueued for Gloo waits for its scatters, and the gathers overlap with computation.

    Args:
        group: carries them.
        compression: the dtype that exchanged values are rounded to, or None.

    Memory: a few pieces of 32 MiB, or up to 64 MiB with Gloo between nodes.
    """

    def __init__(self, group: TorchGroup, compression: torch.dtype | None) -> None:
        is_tcp = group.blocks_host and group.spans_nodes
        piece_bytes = TCP_PIECE_BYTES if is_tcp else batches.CHUNK_BYTES
        lead_bytes = batches.CHUNK_BYTES if group.blocks_host else 0
        super().__init__(group.rank, compression, piece_bytes, piece_bytes, lead_bytes)
        self._group = group

    @property
    def waited(self) -> float:
        return self._group.waited

    def average(self, x: Buffers, out: Buffers, progress: BufferProgress | None = None) -> int:
        return batches.finish(self._steps(x, out))

    def steps(self, x: Buffers, out: Buffers) -> Steps:
        return self._steps(x, out, starts_all=self._group.blocks_host)

    def _start(self, sent: Slices, received: Slices) -> Callable[[], None]:
        neighbors = self._clique.row.sources.tolist()
        sends = list(zip(neighbors, sent.views(), strict=True))
        receives = list(zip(neighbors, received.views(), strict=True))
        sends = [sends[index] for index in self._clique.sending_order]
        return self._group.batch(sends, receives, self._clique.edges.short_fingerprint)
