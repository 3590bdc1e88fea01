"""Chunks on their way to neighbors: how they are sent, and how many of them are in flight.

Over TCP more in flight is not faster. What a link cannot carry at once waits in its queues, the acknowledgments of the
other direction wait behind it, and the two directions take turns. So a rank keeps only so much in flight as the link
has lately carried in some milliseconds.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

import torch
from torch import Tensor

from hvd_gossip.comm.runtime import mpi as MPI, stall
from hvd_gossip.mixing.kernels.weighted_average import rounded
from hvd_gossip.utils import accelerator

if TYPE_CHECKING:
    from mpi4py.MPI import Distgraphcomm, Intracomm

__all__ = ["Arrivals", "Edges", "NeighborExchange", "Neighbors", "Window", "memory_of"]

MAX_IN_FLIGHT_BYTES = 2 << 20
"""Bytes on their way to one neighbor at a time."""
QUEUE_SECONDS = 0.012
"""What is in flight beyond the latency lasts so long: a rank that is without a core meanwhile leaves no gap."""
MIN_NAP_SECONDS, MAX_NAP_SECONDS = 2.5e-4, 3e-3
"""Of a rank that knows when a chunk is due: below, it looks without a pause."""


class Edges(NamedTuple):
    """Neighbors without a communicator of their own, which all ranks would have to build together.

    Attributes:
        comm: the ranks.
        sources: those that this rank receives from.
        destinations: those that it sends to.
        tag: of the messages.
    """

    comm: Intracomm
    sources: Sequence[int]
    destinations: Sequence[int]
    tag: int = 0

    def start(self, sent: Sequence[Any], received: Sequence[Any]) -> Callable[[], bool]:
        """Start one message for each edge, and return a function that tells whether all are complete."""
        comm, tag = self.comm, self.tag
        # Receives are posted first: sends can then write directly into their memory.
        requests = [comm.Irecv(space, rank, tag) for space, rank in zip(received, self.sources, strict=True)]
        requests += [comm.Isend(values, rank, tag) for values, rank in zip(sent, self.destinations, strict=True)]
        return partial(MPI.Request.Testall, requests)


Neighbors: TypeAlias = "Distgraphcomm | Edges"


def memory_of(vector: Tensor) -> Any:
    """Return the bytes of a contiguous vector for MPI; the caller keeps the vector alive."""
    return MPI.buffer.fromaddress(vector.data_ptr(), vector.nbytes)


class Window:
    """The number of chunks in flight, by the pace at which they arrive; ranks need not agree on it.

    Args:
        latency: at least the seconds that a message takes between nodes; 0 on one node, where nothing queues.

    Example:
        >>> window = Window(latency=0.001)
        >>> window.measure(125_000, seconds=0.01)  # 100 Mbit/s
        >>> window.size(60_000)
        3
    """

    def __init__(self, latency: float) -> None:
        self._seconds, self._rate = latency and latency + QUEUE_SECONDS, 0.0

    def measure(self, nbytes: int, seconds: float) -> None:
        """Tell how long some bytes of each neighbor took to arrive."""
        if self._seconds and seconds > 0:
            self._rate = nbytes / seconds

    def size(self, chunk_bytes: int) -> int:
        """Return how many chunks may be in flight; with two, one travels while the other is added."""
        nbytes = min(self._rate * self._seconds, MAX_IN_FLIGHT_BYTES) if self._seconds else MAX_IN_FLIGHT_BYTES
        return max(2, math.ceil(nbytes / chunk_bytes))

    def queue_bytes(self) -> int:
        """Return what the link has lately carried in `QUEUE_SECONDS`, or 0 if that has not been measured."""
        return int(self._rate * QUEUE_SECONDS)

    def nap(self, nbytes: int) -> float:
        """Return how long a rank may sleep between two looks while so many bytes are in flight, or 0."""
        seconds = nbytes / self._rate / 4 if self._rate else 0.0
        return min(seconds, MAX_NAP_SECONDS) if seconds >= MIN_NAP_SECONDS else 0.0


class Arrivals:
    """Tells a window the pace at which the chunks of one exchange arrive.

    Args:
        window: is told.
        nbytes: the size of the first chunk.
        chunks: about their number.
    """

    def __init__(self, window: Window, nbytes: int, chunks: int) -> None:
        self._window = window
        self._nbytes = 0
        self._index = 0
        self._first = 0.0
        # The first chunks of a neighbor that was early are there at once, and tell nothing of the link.
        self._telling = max(3, min(2 * window.size(nbytes), chunks - 1))

    def count(self, nbytes: int) -> None:
        """Record that another chunk of so many bytes has arrived."""
        if self._index == 0:
            self._first = time.perf_counter()
        else:
            self._nbytes += nbytes
        if self._index >= self._telling:
            self._window.measure(self._nbytes, time.perf_counter() - self._first)
        self._index += 1


class Space(NamedTuple):
    """Where one chunk of every in-neighbor arrives.

    Attributes:
        layout: degree, length, dtype and device.
        memory: bytes, perhaps more than needed.
        parts: the chunk of each neighbor.
        whole: all of them for a neighborhood collective.
        each: the same for single messages.
    """

    layout: tuple[int, int, torch.dtype, torch.device]
    memory: Tensor
    parts: Sequence[Tensor]
    whole: Any
    each: Sequence[Any]


class NeighborExchange:
    """Sends a rank's chunks to its out-neighbors and receives those of its in-neighbors, several at a time.

    Args:
        latency: as for `Window`.

    Memory: at most 2 MiB, or two chunks, for each in-neighbor, reused from call to call.

    Attributes:
        waited: seconds spent waiting for others so far.
    """

    def __init__(self, latency: float = 0.0) -> None:
        self.waited, self._window = 0.0, Window(latency)
        self._free: list[Space] = []
        # A request that a failure leaves behind goes on writing to its memory, which must not be freed.
        self._memories: set[Tensor] = set()

    def exchange(
        self, graph: Neighbors, degree: int, chunks: Sequence[Tensor], dtype: torch.dtype, ahead: int | None = None
    ) -> Iterator[Sequence[Tensor]]:
        """Yield what the in-neighbors hold, chunk by chunk; own chunks up to the one yielded can be overwritten.

        Args:
            graph: the neighbors.
            degree: the number of in-neighbors.
            chunks: what this rank sends; contiguous vectors of any dtype, none longer than the first.
            dtype: in which values are sent.
            ahead: a chunk is not read before the one so many places before it has been yielded.
        """
        if len(chunks) == 1:
            done, _, space = self._start(graph, degree, chunks[0], dtype)
            self.waited += stall.wait(done)
            yield space.parts
            self._free.append(space)
        elif chunks:
            yield from self._stream(graph, degree, chunks, dtype, ahead or len(chunks))

    def _stream(
        self, graph: Neighbors, degree: int, chunks: Sequence[Tensor], dtype: torch.dtype, ahead: int
    ) -> Iterator[Sequence[Tensor]]:
        window = self._window
        nbytes = chunks[0].numel() * dtype.itemsize
        pending: deque[tuple[Callable[[], bool], Tensor, Space]] = deque()
        arrivals = Arrivals(window, nbytes, len(chunks))
        for index in range(len(chunks)):
            for chunk in chunks[index + len(pending) : index + min(ahead, window.size(nbytes))]:
                pending.append(self._start(graph, degree, chunk, dtype))
            done, _, space = pending[0]
            self.waited += stall.wait(done, nap=window.nap(len(pending) * nbytes))
            pending.popleft()
            arrivals.count(nbytes)
            yield space.parts
            self._free.append(space)

    def _start(
        self, graph: Neighbors, degree: int, chunk: Tensor, dtype: torch.dtype
    ) -> tuple[Callable[[], bool], Tensor, Space]:
        """Send a chunk; return what tells of the end, what has to live until then, and where the others' arrive."""
        sent, space = rounded(chunk, dtype), self._space((degree, chunk.numel(), dtype, chunk.device))
        if accelerator.is_on_device(sent):
            # MPI knows no streams; and the last chunk in this space may not have been added yet.
            accelerator.wait(sent)
            graph = graph if isinstance(graph, Edges) else Edges(graph, *graph.inoutedges)
        if isinstance(graph, Edges):
            return graph.start([memory_of(sent)] * len(graph.destinations), space.each), sent, space
        return graph.Ineighbor_allgather([memory_of(sent), sent.nbytes, MPI.BYTE], space.whole).Test, sent, space

    def _space(self, layout: tuple[int, int, torch.dtype, torch.device]) -> Space:
        """Return the space that was used last, which may still be in cache."""
        last = self._free.pop() if self._free else None
        if last and last.layout == layout:
            return last
        degree, length, dtype, device = layout
        nbytes = length * dtype.itemsize
        # Bytes rather than typed memory: one space serves chunks of any dtype.
        if last and last.memory.device == device and len(last.memory) >= degree * nbytes:
            memory = last.memory
        else:
            self._memories -= {last.memory} if last else set()
            # MPICH refuses a null pointer, even of a rank that receives from nobody.
            self._memories.add(memory := torch.empty(max(1, degree) * nbytes, dtype=torch.uint8, device=device))
        parts = memory[: degree * nbytes].view(dtype).view(degree, length).unbind()
        return Space(layout, memory, parts, [memory_of(memory), nbytes, MPI.BYTE], list(map(memory_of, parts)))
