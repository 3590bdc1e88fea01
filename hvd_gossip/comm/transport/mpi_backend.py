"""The MPI backend: neighborhood collectives on graph communicators, and point-to-point messages without one.

Over TCP no size of pieces fits all links. The slices of a piece leave at once, so large pieces wait in the queues of a
slow link, while small pieces keep a fast link waiting for Python. Each member of a clique therefore proposes what its
link has lately carried in some milliseconds, and the median proposal holds for the rest of the vector.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import repeat
from statistics import median_high
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hvd_gossip.comm.runtime import mpi as MPI, stall
from hvd_gossip.comm.transport.backend import PIECE_BYTES, TCP_PIECE_BYTES, Backend, Slices
from hvd_gossip.comm.transport.base import EAGER_BYTES
from hvd_gossip.comm.transport.chunks import MAX_IN_FLIGHT_BYTES, Arrivals, Edges, Neighbors, Window, memory_of
from hvd_gossip.mixing.kernels.weighted_average import rounded
from hvd_gossip.utils import accelerator

__all__ = ["ChunkedBackend", "MpiBackend"]

FIRST_PIECES = 2
"""Pieces of `TCP_PIECE_BYTES` at the beginning of a vector; the members' proposals travel meanwhile."""


class Space(NamedTuple):
    """Where one chunk of every in-neighbor arrives.

    Attributes:
        layout: degree, length, dtype and device.
        memory: bytes, perhaps more than needed.
        parts: the chunk of each neighbor.
        whole: all parts, as the argument of a neighborhood collective.
        each: the memory of each part, for point-to-point messages.
    """

    layout: tuple[int, int, torch.dtype, torch.device]
    memory: Tensor
    parts: Sequence[Tensor]
    whole: Any
    each: Sequence[Any]


class MpiBackend(Backend):
    """Carries averages by MPI.

    Args:
        chunk_bytes: the largest message to one peer.
        latency: as for `Window`.
        is_direct: whether MPI is given the memory of a device; all ranks pass the same value.

    Memory: at most 2 MiB, or two chunks, for each source, whatever the size of the vector.
    """

    is_mpi = True

    def __init__(self, chunk_bytes: int, latency: float = 0.0, is_direct: bool = False) -> None:
        self.chunk_bytes = chunk_bytes
        self.piece_bytes = TCP_PIECE_BYTES if chunk_bytes <= EAGER_BYTES else PIECE_BYTES
        self.lead_bytes = MAX_IN_FLIGHT_BYTES
        self.needs_staging = not is_direct
        self._window = Window(latency)
        # Exchanges of slices are only paced after `pace` has set these two attributes.
        self._arrivals: Arrivals | None = None
        self._call_bytes = 1
        self._free: list[Space] = []
        # A request that a failure leaves behind goes on using its memory, which must not be freed.
        self._memories: set[Tensor] = set()
        self._unfinished: dict[int, object] = {}

    def start(self, peers: Neighbors, sent: Slices, received: Slices) -> Callable[[], None]:
        # MPI knows no streams.
        accelerator.wait(sent.tensor)
        if not self.needs_staging and not isinstance(peers, Edges):
            # Open MPI promises to take the memory of a device in single messages only.
            peers = Edges(peers, *peers.inoutedges)
        self._unfinished[id(received)] = (sent, received)
        if isinstance(peers, Edges):
            done = peers.start(message_buffers(sent), message_buffers(received))
        else:
            done = peers.Ineighbor_alltoallv(collective_buffer(sent), collective_buffer(received)).Test
        self.messages += len(sent.lengths)
        return partial(self._wait, done, received)

    def _wait(self, done: Callable[[], bool], received: Slices) -> None:
        if self._arrivals:
            stall.wait(done, nap=self._window.nap(self.in_flight() * self._call_bytes))
            self._arrivals.count(sum(received.lengths) * received.tensor.itemsize)
        else:
            stall.wait(done)
        del self._unfinished[id(received)]

    def in_flight(self) -> int:
        return self._window.size(self._call_bytes)

    def pace(self, call_bytes: int, calls: int) -> None:
        self._call_bytes = call_bytes
        self._arrivals = Arrivals(self._window, call_bytes, calls)

    def piece_lengths(self, peers: Neighbors, vector: Tensor, itemsize: int) -> Iterator[int]:
        degree = peers.degrees[0]
        members = degree + 1
        nbytes = self._slice_bytes(self.piece_bytes, members)
        self.pace(degree * nbytes, 2 * vector.nbytes // self.piece_bytes)
        # The vector must have more than the first pieces even in 16 bits, or nobody would wait for the proposals.
        if self.chunk_bytes <= EAGER_BYTES and 2 * vector.numel() > FIRST_PIECES * members * nbytes:
            self._proposal = torch.tensor([self._window.queue_bytes() or self.piece_bytes], device="cpu")
            done, _, space = self._start_chunk(peers, degree, self._proposal, torch.int64)
            yield from repeat(members * (nbytes // itemsize), FIRST_PIECES)
            stall.wait(done, nap=self._window.nap(self._call_bytes))
            agreed_bytes = median_high(torch.cat([self._proposal, *space.parts]).tolist())
            self._free.append(space)
            nbytes = self._slice_bytes(agreed_bytes, members)
            self._call_bytes = degree * nbytes
        yield from repeat(members * (nbytes // itemsize))

    def stream(
        self, peers: Neighbors, chunks: Sequence[Tensor], dtype: torch.dtype, ahead: int | None = None
    ) -> Iterator[Sequence[Tensor]]:
        degree, out_degree = peers.degrees
        self.messages += len(chunks) * out_degree
        self._unfinished[id(chunks)] = chunks
        if len(chunks) == 1:
            done, _, space = self._start_chunk(peers, degree, chunks[0], dtype)
            stall.wait(done)
            yield space.parts
            self._free.append(space)
        elif chunks:
            nbytes = chunks[0].numel() * dtype.itemsize
            ahead = ahead or len(chunks)
            pending: deque[tuple[Callable[[], bool], Tensor, Space]] = deque()
            arrivals = Arrivals(self._window, nbytes, len(chunks))
            for index in range(len(chunks)):
                for chunk in chunks[index + len(pending) : index + min(ahead, self._window.size(nbytes))]:
                    pending.append(self._start_chunk(peers, degree, chunk, dtype))
                done, _, space = pending[0]
                stall.wait(done, nap=self._window.nap(len(pending) * nbytes))
                pending.popleft()
                arrivals.count(nbytes)
                yield space.parts
                self._free.append(space)
        del self._unfinished[id(chunks)]

    def _start_chunk(
        self, peers: Neighbors, degree: int, chunk: Tensor, dtype: torch.dtype
    ) -> tuple[Callable[[], bool], Tensor, Space]:
        """Send a chunk; return a test for completion, the tensor to keep alive until then, and the receiving space."""
        sent = rounded(chunk, dtype)
        space = self._space((degree, chunk.numel(), dtype, chunk.device))
        if accelerator.is_on_device(sent):
            # MPI knows no streams; and the last chunk in this space may not have been added yet.
            accelerator.wait(sent)
            peers = peers if isinstance(peers, Edges) else Edges(peers, *peers.inoutedges)
        if isinstance(peers, Edges):
            return peers.start([memory_of(sent)] * len(peers.destinations), space.each), sent, space
        return peers.Ineighbor_allgather([memory_of(sent), sent.nbytes, MPI.BYTE], space.whole).Test, sent, space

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
            memory = torch.empty(max(1, degree) * nbytes, dtype=torch.uint8, device=device)
            self._memories.add(memory)
        parts = memory[: degree * nbytes].view(dtype).view(degree, length).unbind()
        return Space(layout, memory, parts, [memory_of(memory), nbytes, MPI.BYTE], list(map(memory_of, parts)))


class ChunkedBackend(MpiBackend):
    """Carries slices of any size in chunks, so that a caller can compute on few large pieces whatever the link.

    All members of a group must find the same longest slice in an exchange, or pass it as `longest`.
    """

    def __init__(self, chunk_bytes: int, latency: float = 0.0, is_direct: bool = False) -> None:
        super().__init__(chunk_bytes, latency, is_direct)
        self._unsent: deque[Callable[[], Callable[[], None]]] = deque()
        self._waits: deque[Callable[[], None]] = deque()
        self._queued = 0
        self._completed = 0

    def start(self, peers: Neighbors, sent: Slices, received: Slices, longest: int = 0) -> Callable[[], None]:
        length = max(1, self.chunk_bytes // sent.tensor.itemsize)
        offsets = range(0, max([longest, *sent.lengths, *received.lengths]), length)
        for offset in offsets:
            chunks = [sent, received]
            if offsets.stop > length:
                chunks = [chunks_of(slices, offset, length) for slices in chunks]
            self._unsent.append(partial(super().start, peers, *chunks))
        self._queued += len(offsets)
        self._call_bytes = max(1, len(sent.lengths)) * self.chunk_bytes
        self._send()
        return partial(self._complete, self._queued, len(offsets))

    def in_flight(self) -> int:
        return 2

    def _send(self) -> None:
        while self._unsent and len(self._waits) < self._window.size(self._call_bytes):
            self._waits.append(self._unsent.popleft()())

    def _complete(self, last: int, count: int) -> None:
        """Wait for the chunks up to this number, of which so many belong to the last exchange."""
        arrivals = Arrivals(self._window, self._call_bytes, count)
        while self._completed < last:
            self._waits.popleft()()
            self._completed += 1
            arrivals.count(self._call_bytes)
            self._send()


def chunks_of(slices: Slices, offset: int, length: int) -> Slices:
    """Return the part of each slice that begins at an offset and has at most this length."""
    begins = [begin + min(offset, whole) for begin, whole in zip(slices.begins, slices.lengths, strict=True)]
    return Slices(slices.tensor, begins, [max(0, min(length, whole - offset)) for whole in slices.lengths])


def message_buffers(slices: Slices) -> list[Any]:
    """Return the memory of each slice, for point-to-point messages."""
    address = slices.tensor.data_ptr()
    itemsize = slices.tensor.itemsize
    spans = zip(slices.begins, slices.lengths, strict=True)
    return [MPI.buffer.fromaddress(address + begin * itemsize, length * itemsize) for begin, length in spans]


def collective_buffer(slices: Slices) -> list[Any]:
    """Return slices as the argument of a neighborhood collective."""
    itemsize = slices.tensor.itemsize
    counts = [length * itemsize for length in slices.lengths]
    displacements = [begin * itemsize for begin in slices.begins]
    # MPICH refuses a null pointer, which is the address of an empty vector.
    memory = memory_of(slices.tensor) if slices.tensor.nbytes else bytearray(1)
    return [memory, (counts, displacements), MPI.BYTE]
