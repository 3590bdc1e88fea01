"""The exchange between adjacent blocks of a dense lattice, which lies between a block's scatter and its gather.

After the scatter, each member holds one slice of all members. It passes the first and the last of them on to the owners
of the same values in the adjacent blocks. So a rank has a few peers outside its block, however dense the lattice is.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple

from torch import Tensor

from hvd_gossip.comm.transport.backend import Backend, Slices, slice_bounds
from hvd_gossip.comm.transport.chunks import Edges
from hvd_gossip.graphs.topologies.lattices import Lattice

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

__all__ = ["Halo"]

CACHED_LENGTHS = 64
"""A model has few lengths of pieces, but `neighbor_allreduce` may be called with ever new ones."""


class Patch(NamedTuple):
    """The rows and columns of an owner's matrix that travel to or from one rank."""

    rank: int
    rows: slice
    columns: slice


class Parcel(NamedTuple):
    """Patches that lie one after the other in a vector, and the messages that carry this vector.

    Attributes:
        patches: in the order of the vector.
        bounds: where each patch begins, followed by the length of the vector.
        ranks: the peer of each message.
        begins: where each message begins.
        lengths: the number of values of each message.
    """

    patches: list[Patch]
    bounds: list[int]
    ranks: list[int]
    begins: list[int]
    lengths: list[int]

    def views(self, matrix: Tensor, vector: Tensor) -> list[tuple[Tensor, Tensor]]:
        """Return each patch of the matrix, together with its place in the vector, which must be a new tensor."""
        views = [matrix[patch.rows, patch.columns] for patch in self.patches]
        places = zip(views, self.bounds, strict=False)
        return [(view, vector.as_strided(view.shape, (view.shape[1], 1), begin)) for view, begin in places]


class Halo:
    """Fills the rows above and below those of a block's members with the slices of the replicas around the block.

    Args:
        lattice: W.
        blocks: the ranks of the previous block, of this rank's block, and of the next one.
        rank: this rank.
        comm: carries the messages of MPI.
        tag: of these messages.

    Attributes:
        margins: the number of rows above those of the members, and the number below.
    """

    def __init__(self, lattice: Lattice, blocks: Sequence[Sequence[int]], rank: int, comm: Intracomm, tag: int) -> None:
        self.margins = lattice.before, lattice.after
        self._previous, members, self._next = blocks
        self._size = len(members)
        self._place = members.index(rank)
        self._comm = comm
        self._tag = tag
        self._parcels_of = lru_cache(maxsize=CACHED_LENGTHS)(self._plan)

    def start(self, backend: Backend, matrix: Tensor, length: int) -> Callable[[], None]:
        """Start the exchange for a piece of this length, and return a function that waits until the matrix is full."""
        # NCCL pays for each call, and gains nothing from short messages.
        max_length = length * sum(self.margins) if backend.is_nccl else backend.chunk_bytes // matrix.itemsize
        outgoing, incoming = self._parcels_of(length, max_length, backend.unit)
        sent = matrix.new_empty(outgoing.bounds[-1])
        received = matrix.new_empty(incoming.bounds[-1])
        for patch, place in outgoing.views(matrix, sent):
            place.copy_(patch)
        peers = Edges(self._comm, incoming.ranks, outgoing.ranks, self._tag)
        sent_slices = Slices(sent, outgoing.begins, outgoing.lengths)
        wait = backend.start(peers, sent_slices, Slices(received, incoming.begins, incoming.lengths))

        def arrive() -> None:
            wait()
            for patch, place in incoming.views(matrix, received):
                patch.copy_(place)

        return arrive

    def _plan(self, length: int, max_length: int, unit: int = 1) -> tuple[Parcel, Parcel]:
        before, after = self.margins
        end = before + self._size
        # Messages are matched by their order, and both adjacent blocks may be the same one.
        outgoing = self._patches(self._previous, slice(before, before + after), length, unit)
        outgoing += self._patches(self._next, slice(end - before, end), length, unit)
        incoming = self._patches(self._next, slice(end, end + after), length, unit)
        incoming += self._patches(self._previous, slice(0, before), length, unit)
        return parcel_of(outgoing, max_length, unit), parcel_of(incoming, max_length, unit)

    def _patches(self, ranks: Sequence[int], rows: slice, length: int, unit: int) -> list[Patch]:
        """Return a patch for each of another block's ranks whose slice overlaps that of this rank."""
        begin, end = slice_bounds(length, unit, self._size, self._size)[self._place : self._place + 2]
        bounds = slice_bounds(length, unit, len(ranks), len(ranks))
        patches = []
        for place in range(bisect_right(bounds, begin) - 1, len(ranks)):
            first = max(begin, bounds[place])
            last = min(end, bounds[place + 1])
            if first >= end:
                break
            if first < last and rows.start < rows.stop:
                patches.append(Patch(ranks[place], rows, slice(first - begin, last - begin)))
        return patches


def parcel_of(patches: list[Patch], max_length: int, unit: int) -> Parcel:
    """Return the parcel of some patches, which begin at multiples of the unit, in messages of at most this length."""
    parcel = Parcel(patches, [0], [], [], [])
    for rank, rows, columns in patches:
        begin = parcel.bounds[-1]
        size = (rows.stop - rows.start) * (columns.stop - columns.start)
        parcel.bounds.append(begin + size + -size % unit)
        for offset in range(0, size, max_length):
            parcel.ranks.append(rank)
            parcel.begins.append(begin + offset)
            parcel.lengths.append(min(max_length, size - offset))
    return parcel
