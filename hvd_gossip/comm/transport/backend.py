"""The interface between averages and the libraries that carry their messages: MPI, NCCL and Gloo."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import lru_cache
from itertools import repeat
from typing import NamedTuple, Protocol

import torch
from torch import Tensor

from hvd_gossip.comm.runtime.progress_thread import BufferProgress
from hvd_gossip.comm.transport.base import Position, Steps, Transport
from hvd_gossip.comm.transport.chunks import Edges, Neighbors
from hvd_gossip.comm.transport.dist_graph import DistGraphs
from hvd_gossip.comm.transport.staging import Staging
from hvd_gossip.graphs import Row, Topology
from hvd_gossip.mixing.base import Buffers
from hvd_gossip.mixing.dtypes import real_rows
from hvd_gossip.utils import accelerator

__all__ = [
    "PIECE_BYTES",
    "TCP_PIECE_BYTES",
    "Backend",
    "BackendTransport",
    "Exchange",
    "Group",
    "Ring",
    "Slices",
    "check_buffer",
    "slice_bounds",
]

TCP_PIECE_BYTES = 120_000
"""Bytes of a piece over TCP, until the members have agreed on a size that fits their links."""
MIN_SLICE_BYTES = 4 << 10
"""Large cliques have larger pieces, so that the overhead of a message stays small."""
PIECE_BYTES = 1 << 20
"""Bytes of a piece on a node and with RDMA: its slices are still in cache when they are averaged."""
LATTICE_PIECES = 64
"""The blocks of a lattice cut a large vector into this many pieces, so that a fast link does not wait for Python."""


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


@lru_cache(maxsize=1024)
def slice_bounds(length: int, unit: int, owners: int, size: int) -> Sequence[int]:
    """Return where the slice of each place begins, followed by the length."""
    bounds = [length // unit * place // owners * unit for place in range(owners)]
    return bounds + [length] * (size + 1 - owners)


class Slices(NamedTuple):
    """The part of a contiguous tensor for each peer of an exchange, as positions in its flattened values."""

    tensor: Tensor
    begins: Sequence[int]
    lengths: Sequence[int]


class Group(NamedTuple):
    """The members of a group, identified by their places from 0 to `size - 1`.

    Attributes:
        size: the number of members.
        owners: the number of slices; members at later places own an empty slice.
        place: the place of this rank.
        sources: the places of the other members, in the order of their ranks.
        destinations: their places in the order in which this rank sends to them.
        ranks: the rank at each place, if the group may have a communicator of its own.
        is_node: whether the members are the ranks of one node.
    """

    size: int
    owners: int
    place: int
    sources: Sequence[int]
    destinations: Sequence[int]
    ranks: tuple[int, ...] = ()
    is_node: bool = False


class Exchange(NamedTuple):
    """A scatter, which sends the slices of a vector and receives rows, or a gather, which does the opposite.

    Attributes:
        vector: has a slice for each place.
        bounds: of these slices.
        rows: a matrix with a row for each place, or one vector for all of them.
    """

    vector: Tensor
    bounds: Sequence[int]
    rows: Tensor
    is_gather: bool

    def slices_at(self, places: Sequence[int]) -> Slices:
        """Return the slices of the members at these places."""
        begins = [self.bounds[place] for place in places]
        return Slices(self.vector, begins, [self.bounds[place + 1] - self.bounds[place] for place in places])

    def rows_at(self, places: Sequence[int]) -> Slices:
        """Return the rows of the members at these places."""
        length = self.rows.shape[-1]
        stride = self.rows.stride(0) if self.rows.dim() > 1 and length else 0
        return Slices(self.rows, [place * stride for place in places], [length] * len(places))


class Ring(Protocol):
    """Collectives on the slices of a vector, in place. All members pass the same bounds."""

    def reduce_scatter(self, vector: Tensor, bounds: Sequence[int]) -> None: ...
    def allgather(self, vector: Tensor, bounds: Sequence[int]) -> None: ...


class Backend(ABC):
    """Carries the messages of one transport; ranks that are peers make their calls in the same order.

    Attributes:
        chunk_bytes: the largest message to one peer.
        piece_bytes: the size of a clique's pieces, unless their slices would be very small or exceed a chunk.
        lead_bytes: how far scatters run ahead of gathers, which bounds the memory of a group average.
        messages: the number of messages that have been sent since it was last reset.
        is_mpi: whether the backend uses graph communicators, and paces each vector separately.
        is_nccl: whether its calls only enqueue work on a GPU.
        needs_staging: whether the vectors of a device must be copied to main memory.
        max_pieces: the most pieces of a vector, however large, or None if `piece_bytes` holds.
        starts_all: whether an enqueued average must start all of its messages in its first step.
        unit: each message of floating-point numbers has to begin at a multiple of so many.
    """

    chunk_bytes: int
    piece_bytes: int
    lead_bytes: int
    messages = 0
    is_mpi = False
    is_nccl = False
    needs_staging = False
    starts_all = False
    max_pieces: int | None = None
    unit = 1

    @abstractmethod
    def start(self, peers: Neighbors, sent: Slices, received: Slices) -> Callable[[], None]:
        """Start to exchange one slice with each peer, and return a function that waits for the exchange."""

    def connect(self, groups: Sequence[Group]) -> None:  # noqa: B027
        """Prepare for many averages in this rank's group of each stage. All ranks call this together."""

    def use_blocks(self, layout: bytes, block: Group | None) -> None:  # noqa: B027
        """Change to the blocks of a lattice, or to none with an empty layout. All ranks call this together.

        Args:
            layout: tells these blocks from others, alike on all ranks.
            block: that of this rank, or None if it needs no communicator.
        """

    def ring_of(self, group: Group) -> Ring | None:
        """Return the library's own collectives for the ranks of a node, if they should replace its messages."""
        return None

    def start_in_group(self, peers: Neighbors, group: Group, exchange: Exchange) -> Callable[[], None]:
        """Start a scatter or a gather on all members of a group, and return a function that waits for it."""
        if exchange.is_gather:
            return self.start(peers, exchange.rows_at(group.destinations), exchange.slices_at(group.sources))
        return self.start(peers, exchange.slices_at(group.destinations), exchange.rows_at(group.sources))

    @abstractmethod
    def stream(
        self, peers: Neighbors, chunks: Sequence[Tensor], dtype: torch.dtype, ahead: int | None = None
    ) -> Iterator[Sequence[Tensor]]:
        """Send each chunk to all destinations as `dtype`, and yield the corresponding chunks of the sources.

        No chunk may be longer than the first. A chunk may be overwritten once its counterparts have been yielded. At
        most `ahead` chunks are in flight (default: as many as suit the network).
        """

    def piece_lengths(self, peers: Neighbors, vector: Tensor, itemsize: int) -> Iterator[int]:
        """Return the lengths of the pieces in which a clique averages a vector; all members get the same lengths."""
        members = peers.degrees[0] + 1
        length = self._slice_bytes(self.piece_bytes, members) // itemsize
        return repeat(members * max(length, -(-self.min_piece_length(vector) // members)))

    def lattice_piece_length(self, sizes: Collection[int], vector: Tensor, itemsize: int) -> int:
        """Return the length of the pieces for a lattice whose blocks have these sizes.

        Adjacent blocks must cut the same pieces, so the length cannot follow the speed of a link as a clique's does.
        """
        if self.max_pieces:
            # A piece takes twice the memory of a clique's.
            length = -(-len(vector) // (2 * self.max_pieces))
        else:
            # Three phases fill the queues of a slow link sooner than a clique's two.
            shortest = self.piece_bytes // 2 if self.piece_bytes < PIECE_BYTES else PIECE_BYTES
            shortest = max(shortest, max(sizes) * MIN_SLICE_BYTES)
            nbytes = min(max(shortest, len(vector) * itemsize // LATTICE_PIECES), min(sizes) * self.chunk_bytes)
            length = nbytes // itemsize
        # If all blocks can cut equal slices, their traffic is exactly what `volume` counts.
        unit = math.lcm(*sizes)
        return max(1, length + -length % unit if unit <= length else length)

    def pace(self, call_bytes: int, calls: int) -> None:  # noqa: B027
        """Prepare for about this many exchanges of slices, in each of which this rank sends about this many bytes."""

    def min_piece_length(self, vector: Tensor) -> int:
        """Return the fewest real numbers in a piece of a vector."""
        return -(-real_rows(vector).numel() // self.max_pieces) if self.max_pieces else 1

    def _slice_bytes(self, piece_bytes: int, members: int) -> int:
        return min(self.chunk_bytes, max(MIN_SLICE_BYTES, piece_bytes // members))

    def in_flight(self) -> int:
        """Return how many exchanges may be in progress; with two, one travels while the other is computed."""
        return 2


class BackendTransport(Transport):
    """A transport that writes its average once, as `_steps`, and runs it on any backend.

    Messages travel along this rank's `_row` of the graph `_edges`, both of which `prepare` sets.
    """

    _edges: Topology
    _row: Row

    def __init__(self, graphs: DistGraphs, backend: Backend) -> None:
        self._graphs = graphs
        self._backend = backend
        self._staging = Staging()

    def connect(self, topology: Topology) -> None:
        if self._backend.is_mpi:
            self._graphs[topology]

    def _peers(self, x: Buffers) -> Neighbors:
        if not self._backend.is_mpi:
            return self._graphs.edges(self._edges, self._row)
        # Building a communicator is collective, so it waits until a round that really mixes.
        return self._graphs.neighbors(self._edges, self._row, sum([vector.nbytes for vector in x]))

    @abstractmethod
    def _steps(self, peers: Neighbors, x: Buffers, out: Buffers, starts_all: bool = False) -> Iterator[Position]:
        """Write `out <- W x`, and yield the position up to which `out` is ready."""

    def average(self, x: Buffers, out: Buffers, progress: BufferProgress | None = None) -> int:
        for buffer in x:
            check_buffer(buffer)
        peers = self._peers(x)
        self.has_connections = not isinstance(peers, Edges)
        self._backend.messages = 0
        if self._backend.needs_staging and any(map(accelerator.is_on_device, x)):
            steps = self._staged_steps(peers, x, out)
        else:
            steps = self._steps(peers, x, out)
        for index, length in steps:
            if progress:
                accelerator.wait(out[index])
                progress.report(index, length)
        return self._backend.messages

    def _staged_steps(self, peers: Neighbors, x: Buffers, out: Buffers) -> Iterator[Position]:
        for index, (buffer, result) in enumerate(zip(x, out, strict=True)):
            with self._staging.staged(buffer, result) as values:
                is_staged = values is not buffer
                for _, length in self._steps(peers, [values], [values if is_staged else result]):
                    # Staged values reach their device all at once.
                    if not is_staged:
                        yield index, length
            yield index, len(buffer)

    def steps(self, x: Buffers, out: Buffers) -> Steps:
        for buffer in x:
            check_buffer(buffer)
        messages = 0
        self._backend.messages = 0
        for position in self._steps(self._peers(x), x, out, self._backend.starts_all):
            messages += self._backend.messages
            yield position
            # Other averages may have used the backend in the meantime.
            self._backend.messages = 0
        return messages
