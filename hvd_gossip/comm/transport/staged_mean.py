"""The mean over all ranks in the stages of `hvd_gossip.mixing.packed_means`, with a group average in each stage.

The owner of a slice sums it, averages that sum in the later stages, and returns the result to its group. Every value of
the result is thus computed by one rank and copied to the others, so all ranks get the same bits.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.comm.transport.backend import Backend
from hvd_gossip.comm.transport.base import Position
from hvd_gossip.comm.transport.chunks import Edges, Neighbors
from hvd_gossip.comm.transport.dist_graph import DistGraphs, sending_order
from hvd_gossip.comm.transport.group_average import Group, Piece, group_average
from hvd_gossip.graphs.topologies.derived import Partition
from hvd_gossip.mixing.kernels.clique_average import WireFormat
from hvd_gossip.mixing.packed_means import Place, Stage

__all__ = ["StageFormat", "StagedMean", "Team", "find_teams"]

TAG = 1
"""Keeps these messages apart from those of other averages, which may run in a second thread."""
ALIGNED_BLOCKS = 16
"""So many packed blocks fill a multiple of 16 bytes. NCCL copies other messages byte by byte."""


class Team(NamedTuple):
    """The ranks that form a rank's group in one stage.

    Attributes:
        group: their places.
        peers: the way to them.
        ranks: the other members.
        factor: of their sum.
    """

    group: Group
    peers: Neighbors
    ranks: Sequence[int]
    factor: float


def find_teams(
    plan: Sequence[Stage], rank: int, size: int, graphs: DistGraphs | None, has_graphs: bool, begins_in_node: bool
) -> list[Team]:
    """Return the groups of one of so many ranks, up to the first in which it owns no slice.

    With `has_graphs`, all ranks build the graph communicator of each stage together. Without `graphs`, MPI is not used.
    With `begins_in_node`, the first stage is within each node.
    """
    comm = graphs.comm if graphs else None
    teams = []
    # Each list has the ranks that hold one slice of all inputs of the stage.
    holders = [list(range(size))]
    for depth, (groups, factor) in enumerate(plan):
        owners = min(map(len, groups))
        labels = np.arange(size)
        own = None
        for ranks in holders:
            for group in groups:
                members = [ranks[member] for member in group]
                labels[members] = members[0]
                if rank in members:
                    own = members
        graph = None
        if graphs and has_graphs:
            graph = graphs[Partition(f"stage {depth} of a packed mean", np.unique(labels, return_inverse=True)[1])]
        if own:
            sources = sorted(set(own) - {rank})
            destinations = sending_order(sources, rank)
            places = [list(map(own.index, others)) for others in (sources, destinations)]
            peers = Edges(comm, sources, destinations, TAG) if graph is None else graph
            is_node = begins_in_node and depth == 0
            own_group = Group(len(own), owners, own.index(rank), places[0], places[1], tuple(own), is_node)
            teams.append(Team(own_group, peers, sources, factor))
        holders = [[ranks[group[place]] for group in groups] for ranks in holders for place in range(owners)]
    return teams


class StagedMean(ABC):
    """Averages vectors over all ranks. A subclass chooses the format of each stage.

    Args:
        backend: carries the slices.
        teams: this rank's group in each stage. The index of a stage is its *depth*.
        mpi_slice_bytes: what an owner gets of a piece over MPI. Other backends take one chunk.

    Attributes:
        aligned_blocks: pieces and slices of packed blocks begin at multiples of this many.
    """

    def __init__(self, backend: Backend, teams: Sequence[Team], mpi_slice_bytes: int) -> None:
        self.backend = backend
        self.teams = teams
        self.aligned_blocks = 1 if backend.is_mpi else ALIGNED_BLOCKS
        self._slice_bytes = mpi_slice_bytes if backend.is_mpi else backend.chunk_bytes

    @abstractmethod
    def format_of(self, depth: int, dtype: torch.dtype, place: Place) -> StageFormat:
        """Return the format of one piece of a stage's input."""

    def count(self, depth: int, sent: Tensor, own: Tensor) -> None:  # noqa: B027
        """Add a piece to the traffic, given all that this rank has encoded and the slice that it owns."""

    def average(self, depth: int, vector: Tensor, place: Place) -> None:
        """Replace a vector by its mean over the groups of this stage and of all later ones."""
        if depth < len(self.teams):
            for _ in self.exchange(depth, self.cut(depth, vector, place)):
                pass

    def exchange(self, depth: int, pieces: Iterable[Piece], starts_all: bool = False) -> Iterator[Position]:
        """Return the steps of `average` for some pieces. `starts_all` is that of `group_average`."""
        team = self.teams[depth]
        return group_average(self.backend, team.peers, team.group, [pieces], starts_all)

    def cut(self, depth: int, vector: Tensor, place: Place) -> Iterator[Piece]:
        """Yield the pieces of a vector. One travels while the next one is computed."""
        group = self.teams[depth].group
        begin = 0
        while begin < vector.numel():
            wire_format = self.format_of(depth, vector.dtype, place)
            units = max(1, self._slice_bytes // wire_format.block_bytes // self.aligned_blocks)
            blocks = group.owners * units * self.aligned_blocks
            # The stages between nodes run inside a piece, and have to see a rank's whole slice.
            end = vector.numel() if group.is_node else begin + blocks * wire_format.block_length
            values = vector if begin == 0 and end >= vector.numel() else vector[begin:end]
            yield Piece(wire_format, values, values, (0, 0))
            begin = end
            place = place.after(blocks)


class StageFormat(WireFormat):
    """One piece in one stage of a mean.

    Attributes:
        block_length: the number of entries of the stage's input that form a block.
        block_bytes: the size of an encoded block.
    """

    block_length: int
    block_bytes: int

    def __init__(self, mean: StagedMean, depth: int, place: Place) -> None:
        self._mean = mean
        self._depth = depth
        self._place = place
        self._team = mean.teams[depth]

    @abstractmethod
    def pack(self, values: Tensor) -> Tensor:
        """Return the blocks that this rank sends."""

    @abstractmethod
    def sum(self, own: Tensor, parts: Tensor, place: Place) -> Tensor:
        """Return the sum of a slice times the team's factor. `own` and `parts` are those of `reduce`."""

    def encode(self, values: Tensor) -> Tensor:
        self._sent = self.pack(values)
        return self._sent

    def reduce(self, own: Tensor, parts: Tensor, dtype: torch.dtype) -> Tensor:
        self._mean.count(self._depth, self._sent, own)
        if not own.numel():
            return own
        earlier_bytes = int(own.storage_offset() - self._sent.storage_offset()) * own.itemsize
        place = self._place.after(earlier_bytes // self.block_bytes)
        total = self.sum(own, parts, place)
        self._mean.average(self._depth + 1, total, place)
        return own.copy_(total) if self.is_in_place and total is not own else total
