"""Chunks on their way to neighbors: how they are sent, and how many of them are in flight.

Over TCP more in flight is not faster. What a link cannot carry at once waits in its queues, the acknowledgments of the
other direction wait behind it, and the two directions take turns. So a rank keeps only so much in flight as the link
has lately carried in some milliseconds.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from torch import Tensor

from hvd_gossip.comm.runtime import mpi as MPI

if TYPE_CHECKING:
    from mpi4py.MPI import Distgraphcomm, Intracomm

__all__ = ["Arrivals", "Edges", "Neighbors", "Window", "memory_of"]

MAX_IN_FLIGHT_BYTES = 2 << 20
"""Bytes on their way to one neighbor at a time."""
QUEUE_SECONDS = 0.012
"""What is in flight beyond the latency lasts so long: a rank that is without a core meanwhile leaves no gap."""
MIN_NAP_SECONDS, MAX_NAP_SECONDS = 2.5e-4, 3e-3
"""Of a rank that knows when a chunk is due: below, it looks without a pause."""


class Edges(NamedTuple):
    """Neighbors without a communicator of their own, which all ranks would have to build together.

    Attributes:
        comm: the ranks, or None if another library than MPI carries the messages.
        sources: those that this rank receives from.
        destinations: those that it sends to.
        tag: of the messages.
    """

    comm: Intracomm | None
    sources: Sequence[int]
    destinations: Sequence[int]
    tag: int = 0

    @property
    def degrees(self) -> tuple[int, int]:
        """The numbers of sources and of destinations, as a graph communicator reports them."""
        return len(self.sources), len(self.destinations)

    def start(self, sent: Sequence[Any], received: Sequence[Any]) -> Callable[[], bool]:
        """Start one message for each edge, and return a function that tells whether all are complete."""
        comm, tag = self.comm, self.tag
        assert comm is not None
        # Receives are posted first: sends can then write directly into their memory.
        requests = [comm.Irecv(space, rank, tag) for space, rank in zip(received, self.sources, strict=True)]
        requests += [comm.Isend(values, rank, tag) for values, rank in zip(sent, self.destinations, strict=True)]
        return partial(MPI.Request.Testall, requests)


type Neighbors = Distgraphcomm | Edges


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
