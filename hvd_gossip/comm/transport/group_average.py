"""The average of a group by reduce-scatter and allgather: each of g members sends `2 (g - 1)/g` of its vector.

A vector is averaged piece by piece, and each member owns one slice of every piece. In a *scatter* the members send the
slices to their owners, and in a *gather* the owners return the results. Scatters run some pieces ahead of gathers, so
that the network stays busy while the owners compute. A `WireFormat` defines the arithmetic, and a `Backend` carries
the slices.

Source: Rabenseifner, Optimization of Collective Reduction Operations (2004), doi:10.1007/978-3-540-24685-5_1.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import lru_cache

from torch import Tensor

from hvd_gossip.comm.transport.backend import Backend, Exchange, Group
from hvd_gossip.comm.transport.base import Position
from hvd_gossip.comm.transport.chunks import Neighbors
from hvd_gossip.mixing.dtypes import as_real
from hvd_gossip.mixing.kernels.clique_average import WireFormat

__all__ = ["Group", "Piece", "cut", "group_average", "slice_bounds"]


class Piece:
    """A piece of a vector, and the memory of its scatter and its gather.

    Attributes:
        wire_format: the arithmetic.
        values: the real values of this rank.
        out: where their average is written; it may be `values`.
        end: the position up to which the result is ready after this piece.
        own: the encoded slice that this rank owns.
        received: where the current exchange arrives.
        is_scattered: whether the scatter has ended.
    """

    own: Tensor
    received: Tensor
    is_scattered = False

    def __init__(self, wire_format: WireFormat, values: Tensor, out: Tensor, end: Position) -> None:
        self.wire_format = wire_format
        self.values = values
        self.out = out
        self.end = end

    def scatter(self, group: Group, encoded: Tensor) -> Exchange:
        """Return what this rank sends to the owners, and where it receives its own slice of every member."""
        unit = self.wire_format.unit
        self._bounds = slice_bounds(encoded.numel(), unit, group.owners, group.size)
        self._owned = slice(self._bounds[group.place], self._bounds[group.place + 1])
        self._encoded = encoded
        self.own = encoded[self._owned]
        # Only the last slice may end within a unit, but each of its rows has to be aligned too.
        self.received = encoded.new_empty(group.size, self.own.numel() + -self.own.numel() % unit)
        self.received = self.received[:, : self.own.numel()] if self.own.numel() % unit else self.received
        return Exchange(encoded, self._bounds, self.received, is_gather=False)

    def gather(self, group: Group, results: Tensor) -> Exchange:
        """Return what this rank sends to the members, and where it receives the results of the other owners."""
        if self.wire_format.is_in_place:
            self.received = self._encoded
        else:
            self.received = self.wire_format.receiver(self.out, results, self._bounds[-1])
            self.received[self._owned].copy_(results if results.dim() == 1 else results[group.place])
        del self.own, self._encoded
        return Exchange(self.received, self._bounds, results, is_gather=True)

    def complete(self, wait: Callable[[], None]) -> bool:
        """Wait for the current exchange; after the gather, write the average and return True."""
        wait()
        if not self.is_scattered:
            self.is_scattered = True
            return False
        self.wire_format.apply(self.out, self.values, self.received)
        return True


@lru_cache(maxsize=1024)
def slice_bounds(length: int, unit: int, owners: int, size: int) -> Sequence[int]:
    """Return where the slice of each place begins, followed by the length."""
    bounds = [length // unit * place // owners * unit for place in range(owners)]
    return bounds + [length] * (size + 1 - owners)


def cut(wire_format: WireFormat, index: int, buffer: Tensor, out: Tensor, lengths: Iterator[int]) -> Iterator[Piece]:
    """Yield the pieces of the buffer with this index; `lengths` count real numbers."""
    values = as_real(buffer)
    length = values.numel()
    begin = 0
    while begin < length:
        end = begin + next(lengths)
        piece = values if begin == 0 and end >= length else values[begin:end]
        result = piece if out is buffer else as_real(out)[begin:end]
        yield Piece(wire_format, piece, result, (index, end // 2 if buffer.dtype.is_complex else end))
        begin = end


def group_average(
    backend: Backend, peers: Neighbors, group: Group, runs: Iterable[Iterable[Piece]], starts_all: bool = False
) -> Iterator[Position]:
    """Average pieces with the other members of a group, and yield the position up to which the result is ready.

    The pieces of one run are pipelined, and a run begins when the previous run has ended.

    With `starts_all`, which requires a single run, the first step lasts until all exchanges have been started. It has
    to wait for the scatters, because a rank may ask for its result much later than its peers need its gathers. The
    gathers then travel while the caller computes.
    """
    pending: deque[tuple[Piece, Callable[[], None]]] = deque()
    for pieces in runs:
        for piece, is_gather in call_order(pieces, backend.lead_bytes):
            has_limit = not (starts_all and is_gather)
            while (is_gather and not piece.is_scattered) or (
                has_limit and pending and len(pending) >= backend.in_flight()
            ):
                oldest, wait = pending.popleft()
                if oldest.complete(wait) and not starts_all:
                    yield oldest.end
            if is_gather:
                results = piece.wire_format.reduce(piece.own, piece.received, piece.values.dtype)
                exchange = piece.gather(group, results)
            else:
                exchange = piece.scatter(group, piece.wire_format.encode(piece.values))
            pending.append((piece, backend.start_in_group(peers, group, exchange)))
        if starts_all:
            yield 0, 0
        while pending:
            oldest, wait = pending.popleft()
            if oldest.complete(wait):
                yield oldest.end


def call_order(pieces: Iterable[Piece], lead_bytes: int) -> Iterator[tuple[Piece, bool]]:
    """Yield each piece for its scatter (False) and its gather (True); scatters lead by so many bytes, or two pieces.

    The order depends on no timing, because all members must start their collectives in the same order.
    """
    scattered: deque[Piece] = deque()
    nbytes = 0
    for piece in pieces:
        while len(scattered) >= 2 and nbytes >= lead_bytes:
            nbytes -= scattered[0].values.nbytes
            yield scattered.popleft(), True
        scattered.append(piece)
        nbytes += piece.values.nbytes
        yield piece, False
    while scattered:
        yield scattered.popleft(), True
