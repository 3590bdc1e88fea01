"""The transport of packed vectors: a group average in each of the stages of `hvd_gossip.mixing.packed_means`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from hvd_gossip.comm.transport.backend import Backend
from hvd_gossip.comm.transport.base import EAGER_BYTES, Steps
from hvd_gossip.comm.transport.batches import finish
from hvd_gossip.comm.transport.chunks import Edges, Neighbors
from hvd_gossip.comm.transport.dist_graph import DistGraphs, sending_order
from hvd_gossip.comm.transport.group_average import Group, Piece, group_average
from hvd_gossip.graphs.topologies.derived import Partition
from hvd_gossip.mixing.base import Buffers
from hvd_gossip.mixing.kernels.clique_average import WireFormat
from hvd_gossip.mixing.packed_means import Packed, Place, Stage, stages
from hvd_gossip.utils import accelerator

__all__ = ["ALIGNED_BLOCKS", "PackedTransport", "find_teams"]

TAG = 1
"""Keeps these messages apart from those of other averages, which may run in a second thread."""
ALIGNED_BLOCKS = 16
"""So many packed blocks fill a multiple of 16 bytes. NCCL copies other messages byte by byte."""
LONG_SLICE_BYTES = 900_000
"""Over TCP, where MPI sends short chunks. Python's time per piece then hardly counts."""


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
            members = own
            sources = sorted(set(members) - {rank})
            destinations = sending_order(sources, rank)
            places = [list(map(members.index, others)) for others in (sources, destinations)]
            peers = Edges(comm, sources, destinations, TAG) if graph is None else graph
            is_node = begins_in_node and depth == 0
            own_group = Group(len(members), owners, members.index(rank), places[0], places[1], tuple(members), is_node)
            teams.append(Team(own_group, peers, sources, factor))
        holders = [[ranks[group[place]] for group in groups] for ranks in holders for place in range(owners)]
    return teams


class StageMean(WireFormat):
    """The mean of one piece from some stage on. The owner of a slice sums it, and passes the sum to the next stage.

    Args:
        backend: carries the slices.
        teams: this rank's groups from this stage on.
        packed: has the format.
        place: that of the piece.
    """

    def __init__(self, backend: Backend, teams: Sequence[Team], packed: Packed, place: Place) -> None:
        self._backend = backend
        self._team, *self._later_teams = teams
        self._packed = packed
        self._place = place

    def encode(self, values: Tensor) -> Tensor:
        """Return the bytes where the backend can read them, with the same number of blocks for each owner."""
        self._packed.fill(values)
        unit = self._team.group.owners * unit_blocks(self._backend) * self._packed.block_bytes
        values = values.cpu() if self._backend.needs_staging else values
        padding = -values.shape[0] % unit
        return F.pad(values, (0, padding)) if padding else values

    def reduce(self, own: Tensor, parts: Tensor, dtype: torch.dtype) -> Tensor:
        if not own.shape[0]:
            return own
        earlier_blocks = self._team.group.place * own.shape[0] // self._packed.block_bytes
        place = self._place._replace(first_block=self._place.first_block + earlier_blocks)
        parts[self._team.group.place] = own
        total = self._packed.sum(parts, self._team.factor, place)
        if self._later_teams:
            finish(stage_steps(self._backend, self._later_teams, self._packed, [total], [total], [place]))
        return total

    def receiver(self, out: Tensor, results: Tensor, length: int) -> Tensor:
        is_staged = self._backend.needs_staging and accelerator.is_on_device(out)
        return out if out.shape[0] == length and not is_staged else results.new_empty(length)

    def apply(self, out: Tensor, own: Tensor, result: Tensor) -> None:
        if result is not out:
            out.copy_(result[: out.shape[0]])


def unit_blocks(backend: Backend) -> int:
    return ALIGNED_BLOCKS if backend.is_nccl else 1


def cut_pieces(
    backend: Backend, teams: Sequence[Team], packed: Packed, x: Buffers, out: Buffers, places: Sequence[Place]
) -> Iterator[Piece]:
    """Yield the pieces of vectors with these places."""
    is_long = backend.is_mpi and backend.chunk_bytes == EAGER_BYTES
    slice_bytes = LONG_SLICE_BYTES if is_long else backend.chunk_bytes
    unit = unit_blocks(backend)
    blocks = teams[0].group.owners * max(1, slice_bytes // packed.block_bytes // unit) * unit
    for vector, result, (index, first_block) in zip(x, out, places, strict=True):
        for begin in range(0, vector.shape[0] // packed.block_bytes, blocks):
            at = slice(begin * packed.block_bytes, (begin + blocks) * packed.block_bytes)
            place = Place(index, first_block + begin)
            yield Piece(StageMean(backend, teams, packed, place), vector[at], result[at], (0, 0))


def stage_steps(
    backend: Backend,
    teams: Sequence[Team],
    packed: Packed,
    x: Buffers,
    out: Buffers,
    places: Sequence[Place],
    starts_all: bool = False,
) -> Steps:
    """Write the sums over the ranks from one stage on. `out` may be x."""
    pieces = cut_pieces(backend, teams, packed, x, out, places)
    team = teams[0]
    for _ in group_average(backend, team.peers, team.group, [pieces], starts_all):
        yield 0, 0
    return 0


class PackedTransport:
    """Takes the mean of packed vectors over all ranks, one at a time and whatever the graph of the round.

    Args:
        graphs: has the communicators.
        backend: carries the slices.

    Attributes:
        current: the description of the last mean that has begun, and the ranks that this one exchanges with.
    """

    def __init__(self, graphs: DistGraphs, backend: Backend) -> None:
        self._graphs = graphs
        self._backend = backend
        size = graphs.world.size
        # Ranks start these means at different points of a step, where they cannot build communicators together.
        self._teams = find_teams(stages(size), graphs.world.rank, size, graphs, has_graphs=False, begins_in_node=False)
        self.current: tuple[str, list[int]] = "", []

    def steps(self, packed: Packed, out: Buffers, is_enqueued: bool = False) -> Steps:
        """Return the steps that write the mean. Call this in the main thread; any thread may then take the steps."""
        teams = self._teams

        def run() -> Steps:
            self.current = packed.description, [rank for team in teams for rank in team.ranks]
            starts_all = is_enqueued and self._backend.starts_all
            places = [Place(index, 0) for index in range(len(out))]
            return (yield from stage_steps(self._backend, teams, packed, packed.memory, out, places, starts_all))

        return run()
