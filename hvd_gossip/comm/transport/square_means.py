"""The transport of packed squares: a group average in each of the stages of `hvd_gossip.mixing.square_means`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import repeat

import torch
from torch import Tensor

from hvd_gossip.comm.runtime.progress_thread import BufferProgress
from hvd_gossip.comm.transport.backend import Backend
from hvd_gossip.comm.transport.base import Position, Steps, Transport
from hvd_gossip.comm.transport.batches import finish
from hvd_gossip.comm.transport.chunks import Edges
from hvd_gossip.comm.transport.dist_graph import DistGraphs, sending_order
from hvd_gossip.comm.transport.group_average import Group, cut, group_average
from hvd_gossip.graphs import Row, Topology
from hvd_gossip.mixing.base import Buffers
from hvd_gossip.mixing.kernels.clique_average import WireFormat
from hvd_gossip.mixing.kernels.packed_squares import BLOCK_BYTES, packed_sum
from hvd_gossip.mixing.square_means import stage_groups

__all__ = ["SquareTransport"]

TAG = 1
"""Keeps these messages apart from those of other averages, which may run in a second thread."""


class Stage(WireFormat):
    """A rank's group in one stage. The owner of a slice sums it, and passes the sum on to the next stage.

    Args:
        graphs: has the communicator.
        backend: carries the slices.
        ranks: all ranks of this stage, including this one.
        weight: the factor of the sums.

    Attributes:
        peers: the ranks that this one exchanges with in this stage and the later ones.
    """

    def __init__(self, graphs: DistGraphs, backend: Backend, ranks: Sequence[int], weight: float) -> None:
        rank = graphs.world.rank
        groups = [ranks[places.start : places.stop] for places in stage_groups(len(ranks))]
        members = next(group for group in groups if rank in group)
        place = members.index(rank)
        owners = min(map(len, groups))
        sources = [member for member in members if member != rank]
        destinations = sending_order(sources, rank)
        self._backend = backend
        self._weight = weight
        self._edges = Edges(graphs.comm, sources, destinations, TAG)
        places = [list(map(members.index, others)) for others in (sources, destinations)]
        self._group = Group(len(members), owners, place, *places)
        self._next: Stage | None = None
        self.peers = sources
        if len(groups) > 1 and place < owners:
            self._next = Stage(graphs, backend, [group[place] for group in groups], 1.0)
            self.peers = sources + self._next.peers

    def reduce(self, own: Tensor, parts: Tensor, dtype: torch.dtype) -> Tensor:
        if not len(own):
            return own
        parts[self._group.place] = own
        total = packed_sum(parts, self._weight)
        if self._next:
            finish(self._next.steps(total, total))
        return total

    def steps(self, packed: Tensor, out: Tensor, starts_all: bool = False) -> Steps:
        """Write the sum over the ranks of this stage. If an exchange fails, `out` stays as it is."""
        # Slices must consist of whole blocks.
        unit = self._group.owners * BLOCK_BYTES
        device = torch.device("cpu") if self._backend.needs_staging else packed.device
        padded = packed.new_zeros(-(-len(packed) // unit) * unit, device=device)
        padded[: len(packed)] = packed
        pieces = cut(self, 0, padded, padded, repeat(unit * max(1, self._backend.chunk_bytes // BLOCK_BYTES)))
        positions: Iterator[Position] = group_average(self._backend, self._edges, self._group, [pieces], starts_all)
        for _ in positions:
            yield 0, 0
        out.copy_(padded[: len(packed)])
        return 0


class SquareTransport(Transport):
    """Takes the mean of packed squares over all ranks, whatever the graph of the round.

    Args:
        graphs: has the communicator.
        backend: carries the slices.

    Attributes:
        peers: the ranks that this one exchanges with.
    """

    def __init__(self, graphs: DistGraphs, backend: Backend) -> None:
        size = graphs.world.size
        self._backend = backend
        self._stage = Stage(graphs, backend, range(size), 1 / size)
        self.peers = self._stage.peers

    @property
    def waited(self) -> float:
        return self._backend.waited

    def prepare(self, topology: Topology, row: Row) -> None:
        """Do nothing: the groups never change."""

    def average(self, x: Buffers, out: Buffers, progress: BufferProgress | None = None) -> int:
        return finish(self._stage.steps(x[0], out[0]))

    def steps(self, x: Buffers, out: Buffers) -> Steps:
        return self._stage.steps(x[0], out[0], self._backend.starts_all)
