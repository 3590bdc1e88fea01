"""The average of a group by reduce-scatter and allgather: each of g members sends `2 (g - 1)/g` of its vector.

A vector is averaged piece by piece, and each member owns one slice of every piece. In a *scatter* the members send the
slices to their owners, and in a *gather* the owners return the results. Scatters run some pieces ahead of gathers, so
that the network stays busy while the owners compute. A `WireFormat` defines the arithmetic, and a `Backend` carries
the slices.

A block of a dense lattice is such a group too. Its owners exchange a `Halo` between the scatter and the gather.

Source: Rabenseifner, Optimization of Collective Reduction Operations (2004), doi:10.1007/978-3-540-24685-5_1.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from enum import Enum, auto

from torch import Tensor

from hvd_gossip.comm.transport.backend import Backend, Exchange, Group, slice_bounds
from hvd_gossip.comm.transport.base import Position
from hvd_gossip.comm.transport.chunks import MAX_IN_FLIGHT_BYTES, Neighbors
from hvd_gossip.comm.transport.halos import Halo
from hvd_gossip.mixing.dtypes import as_real
from hvd_gossip.mixing.kernels.clique_average import WireFormat

__all__ = ["Group", "Piece", "cut", "group_average"]


class Phase(Enum):
    """The exchanges of a piece, in their order."""

    SCATTER = auto()
    HALO = auto()
    GATHER = auto()


class Piece:
    """A piece of a vector, and the memory of its scatter and its gather.

    Attributes:
        wire_format: the arithmetic.
        values: the real values of this rank.
        out: where their average is written; it may be `values`.
        end: the position up to which the result is ready after this piece.
        unit: each slice begins at a multiple of so many encoded values.
        own: the encoded slice that this rank owns.
        received: where the current exchange arrives.
        phase: the exchange that is in progress, or None between two exchanges.
    """

    own: Tensor
    received: Tensor
    phase: Phase | None = None
    _results: Tensor | None = None

    def __init__(self, wire_format: WireFormat, values: Tensor, out: Tensor, end: Position) -> None:
        self.wire_format = wire_format
        self.values = values
        self.out = out
        self.end = end
        self.unit = wire_format.unit

    def scatter(self, group: Group, margins: tuple[int, int]) -> Exchange:
        """Return what this rank sends to the owners, and where it receives its own slice of every member.

        Args:
            group: the members.
            margins: the number of rows that stay free above and below those of the members.
        """
        encoded = self.wire_format.encode(self.values)
        unit = self.unit
        self._bounds = slice_bounds(encoded.numel(), unit, group.owners, group.size)
        self._owned = slice(self._bounds[group.place], self._bounds[group.place + 1])
        self._encoded = encoded
        self.own = encoded[self._owned]
        # Only the last slice may end within a unit, but each of its rows has to be aligned too.
        self.received = encoded.new_empty(group.size + sum(margins), self.own.numel() + -self.own.numel() % unit)
        self.received = self.received[:, : self.own.numel()] if self.own.numel() % unit else self.received
        rows = self.received[margins[0] : margins[0] + group.size] if any(margins) else self.received
        return Exchange(encoded, self._bounds, rows, is_gather=False)

    def start_halo(self, backend: Backend, group: Group, halo: Halo) -> Callable[[], None]:
        """Start to fill the margins, and return a function that waits for that."""
        self.received[halo.margins[0] + group.place].copy_(self.own)
        return halo.start(backend, self.received, len(self.values))

    def _reduce(self) -> Tensor:
        if self._results is None:
            self._results = self.wire_format.reduce(self.own, self.received, self.values.dtype)
            del self.own, self.received
        return self._results

    def gather(self, group: Group) -> Exchange:
        """Return what this rank sends to the members, and where it receives the results of the other owners."""
        results = self._reduce()
        length = self._owned.stop - self._owned.start
        if length % self.unit and results.dim() > 1:
            # Buffers of parameters have whole units, so this copy is rare.
            results = results.new_empty(group.size, length + -length % self.unit)[:, :length].copy_(results)
        if self.wire_format.is_in_place:
            self.received = self._encoded
        else:
            self.received = self.wire_format.receiver(self.out, results, self._bounds[-1])
            self.received[self._owned].copy_(results if results.dim() == 1 else results[group.place])
        del self._results, self._encoded
        return Exchange(self.received, self._bounds, results, is_gather=True)

    def complete(self, wait: Callable[[], None]) -> bool:
        """Wait for the current exchange; after the gather, write the average and return True."""
        wait()
        phase = self.phase
        self.phase = None
        if phase is Phase.HALO:
            # The gather may come much later, and the results take less memory than the rows.
            self._reduce()
        elif phase is Phase.GATHER:
            self.wire_format.apply(self.out, self.values, self.received)
            del self.received
        return phase is Phase.GATHER


def cut(
    wire_format: WireFormat, index: int, buffer: Tensor, out: Tensor, lengths: Iterator[int], unit: int
) -> Iterator[Piece]:
    """Yield the pieces of the buffer with this index. `lengths` count real numbers, and are rounded up to the unit."""
    values = as_real(buffer)
    length = values.numel()
    begin = 0
    while begin < length:
        end = begin + next(lengths)
        end += -end % unit
        part = values if begin == 0 and end >= length else values[begin:end]
        result = part if out is buffer else as_real(out)[begin:end]
        piece = Piece(wire_format, part, result, (index, end // 2 if buffer.dtype.is_complex else end))
        piece.unit = unit
        yield piece
        begin = end


def group_average(
    backend: Backend,
    peers: Neighbors,
    group: Group,
    runs: Iterable[Iterable[Piece]],
    starts_all: bool = False,
    halo: Halo | None = None,
) -> Iterator[Position]:
    """Average pieces with the other members of a group, and yield the position up to which the result is ready.

    The pieces of one run are pipelined, and a run begins when the previous run has ended.

    With `starts_all`, which requires a single run, the first step lasts until all exchanges have been started. It has
    to wait for the scatters, because a rank may ask for its result much later than its peers need its gathers. The
    gathers then travel while the caller computes.
    """
    pending: deque[tuple[Piece, Callable[[], None]]] = deque()
    for pieces in runs:
        calls: Iterator[tuple[Piece, Phase]] = ((piece, Phase.SCATTER) for piece in pieces)
        if halo:
            calls = followed_by(calls, Phase.SCATTER, Phase.HALO, min(backend.lead_bytes, MAX_IN_FLIGHT_BYTES))
        calls = followed_by(calls, Phase.HALO if halo else Phase.SCATTER, Phase.GATHER, backend.lead_bytes)
        for piece, phase in calls:
            has_limit = not (starts_all and phase is Phase.GATHER)
            while piece.phase or (has_limit and pending and len(pending) >= backend.in_flight()):
                oldest, wait = pending.popleft()
                if oldest.complete(wait) and not starts_all:
                    yield oldest.end
            if phase is Phase.SCATTER:
                wait = backend.start_in_group(peers, group, piece.scatter(group, halo.margins if halo else (0, 0)))
            elif phase is Phase.GATHER:
                wait = backend.start_in_group(peers, group, piece.gather(group))
            else:
                assert halo is not None
                wait = piece.start_halo(backend, group, halo)
            piece.phase = phase
            pending.append((piece, wait))
        if starts_all:
            yield 0, 0
        while pending:
            oldest, wait = pending.popleft()
            if oldest.complete(wait):
                yield oldest.end


def followed_by(
    calls: Iterable[tuple[Piece, Phase]], first: Phase, second: Phase, lead_bytes: int
) -> Iterator[tuple[Piece, Phase]]:
    """Add a second phase of each piece to some calls. The first phase leads by this many bytes, or by two pieces.

    The order depends on no timing, because all members must start their collectives in the same order.
    """
    waiting: deque[Piece] = deque()
    nbytes = 0
    for piece, phase in calls:
        if phase is first:
            while len(waiting) >= 2 and nbytes >= lead_bytes:
                nbytes -= waiting[0].values.nbytes
                yield waiting.popleft(), second
            waiting.append(piece)
            nbytes += piece.values.nbytes
        yield piece, phase
    while waiting:
        yield waiting.popleft(), second
