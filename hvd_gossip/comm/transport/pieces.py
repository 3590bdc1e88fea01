"""A piece of a vector in the average of a clique: what its members send and receive, and in which order.

Each member owns one slice of every piece. In a *scatter* the members send the slices to their owners, and in a *gather*
the owners return the results.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from torch import Tensor

from hvd_gossip.mixing.kernels.clique_average import CliqueAverage
from hvd_gossip.mixing.kernels.weighted_average import rounded

__all__ = ["Piece", "Slices", "call_order"]


class Slices(NamedTuple):
    """The part of a vector that is sent to each neighbor, or received from it.

    Attributes:
        vector: contiguous.
        begins: the index of the first value for each neighbor, in the order of their ranks.
        lengths: the number of values for each neighbor.
    """

    vector: Tensor
    begins: Sequence[int]
    lengths: Sequence[int]

    def reordered(self, order: Sequence[int]) -> Slices:
        """Return the slices of the neighbors with these indices."""
        return Slices(self.vector, [self.begins[index] for index in order], [self.lengths[index] for index in order])

    def views(self) -> list[Tensor]:
        """Return the slices as vectors."""
        return [self.vector[begin : begin + length] for begin, length in zip(self.begins, self.lengths, strict=True)]


class Piece:
    """A piece on its way through `scatter`, `gather` and `finish`.

    Messages never arrive in `out`, so an exchange that fails leaves a piece either averaged or unchanged.

    Args:
        average: the arithmetic.
        places: the place in the clique of each neighbor, in the order of their ranks.
        own: the real values of this rank.
        out: where their average is written; it may be `own`.
        end: the index of the buffer, and the number of its values that are ready after this piece.
    """

    def __init__(
        self, average: CliqueAverage, places: Sequence[int], own: Tensor, out: Tensor, end: tuple[int, int]
    ) -> None:
        self.end = end
        self.nbytes = own.nbytes
        self._average = average
        self._places = places
        self._own = own
        self._out = out
        self._length = own.numel()
        self._size = len(average.members)
        bounds = [self._length * place // self._size for place in range(self._size + 1)]
        self._begins = [bounds[place] for place in places]
        self._lengths = [bounds[place + 1] - bounds[place] for place in places]
        self._owned = slice(bounds[average.place], bounds[average.place + 1])
        self._owned_length = self._owned.stop - self._owned.start
        self._sent: Tensor
        self._received: Tensor

    def scatter(self) -> tuple[Slices, Slices]:
        """Return what this rank sends to the owners, and where it receives its own slice of every member."""
        self._sent = rounded(self._own, self._average.dtypes(self._own.dtype)[0])
        self._received = self._sent.new_empty(self._size, self._owned_length)
        self._received[self._average.place].copy_(self._sent[self._owned])
        return Slices(self._sent, self._begins, self._lengths), self._rows(self._received)

    def gather(self) -> tuple[Slices, Slices]:
        """Average this rank's slice; return what it sends to the members, and where it receives the other slices."""
        self._sent = self._average.compute(self._received, self._own.dtype)
        self._received = self._sent.new_empty(self._length)
        self._received[self._owned].copy_(self._sent[self._average.place % self._sent.shape[0]])
        return self._rows(self._sent), Slices(self._received, self._begins, self._lengths)

    def finish(self) -> None:
        """Write the average."""
        self._average.apply(self._out, self._own, self._received)

    def _rows(self, matrix: Tensor) -> Slices:
        """Return the row of each neighbor; a single row is for all of them."""
        rows = matrix.shape[0]
        begins = [place % rows * self._owned_length for place in self._places]
        return Slices(matrix.view(-1), begins, [self._owned_length] * len(begins))


def call_order(pieces: Iterable[Piece], lead_bytes: int) -> Iterator[tuple[Piece, bool]]:
    """Yield each piece for its scatter (False) and its gather (True); scatters lead by so many bytes, or two pieces.

    The order depends on no timing, because all members must start their collectives in the same order.
    """
    scattered: deque[Piece] = deque()
    nbytes = 0
    for piece in pieces:
        while len(scattered) >= 2 and nbytes >= lead_bytes:
            nbytes -= scattered[0].nbytes
            yield scattered.popleft(), True
        scattered.append(piece)
        nbytes += piece.nbytes
        yield piece, False
    while scattered:
        yield scattered.popleft(), True
