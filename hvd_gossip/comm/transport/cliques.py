"""The transport of graphs that consist of cliques: each clique takes one group average."""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache, partial
from itertools import chain

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.comm.transport.backend import Backend, BackendTransport, Ring
from hvd_gossip.comm.transport.base import Position
from hvd_gossip.comm.transport.chunks import Neighbors
from hvd_gossip.comm.transport.dist_graph import CACHED_GRAPHS, DistGraphs, sending_order
from hvd_gossip.comm.transport.group_average import Group, cut, group_average, slice_bounds
from hvd_gossip.graphs import Row, Topology
from hvd_gossip.graphs.topologies.derived import GroupMeans
from hvd_gossip.mixing.base import Buffers, assign
from hvd_gossip.mixing.dtypes import accumulation_dtype, as_real
from hvd_gossip.mixing.kernels.clique_average import CliqueAverage, MeanInPlace, WireFormat

__all__ = ["CliqueTransport"]

RING_PIECE_LENGTH = 3 << 26
"""Bounds the memory in which 16-bit values are added up."""
RING_UNIT = 8
"""Slices of this many values stay aligned."""


def find_clique(
    rank: int, compression: torch.dtype | None, topology: Topology
) -> tuple[Topology, Row, Group, CliqueAverage]:
    """Return the graph that messages travel on, a rank's row of it, the rank's clique, and its wire format.

    For `GroupMeans`, the members of a clique are the ranks that own the same slice in different groups.
    """
    if isinstance(topology, GroupMeans):
        edges = topology.owners
        replicas = topology.groups
        topology = topology.between
    else:
        edges = topology
        replicas = np.arange(topology.n)
    row = edges.row(rank)
    average = CliqueAverage(topology, int(replicas[rank]), compression)
    size = len(average.members)
    sources = np.searchsorted(average.members, replicas[row.sources]).tolist()
    destinations = np.searchsorted(average.members, replicas[sending_order(row.destinations.tolist(), rank)]).tolist()
    ranks = np.full(size, rank)
    ranks[sources] = row.sources
    return edges, row, Group(size, size, average.place, sources, destinations, tuple(ranks.tolist())), average


class CliqueTransport(BackendTransport):
    """Averages each clique by reduce-scatter and allgather; over MPI, these are neighborhood collectives.

    Args:
        graphs: communicators with all neighbors.
        backend: carries the slices.
        compression: the dtype that exchanged values are rounded to, or None.
    """

    def __init__(self, graphs: DistGraphs, backend: Backend, compression: torch.dtype | None) -> None:
        super().__init__(graphs, backend)
        self._clique_of = lru_cache(maxsize=CACHED_GRAPHS)(partial(find_clique, graphs.world.rank, compression))

    def prepare(self, topology: Topology, row: Row) -> None:
        self._edges, self._row, self._group, self._format = self._clique_of(topology)

    def _format_for(self, buffer: Tensor, result: Tensor) -> WireFormat:
        # A GPU saves the memory for the result. With MPI, a failed exchange has to leave each piece whole.
        is_plain = self._format.returned_dtype(buffer.dtype) == buffer.dtype.to_real()
        if self._backend.is_nccl and result is buffer and is_plain and self._format.weights:
            return MeanInPlace(self._format.weights, self._format.place)
        return self._format

    def _steps(self, peers: Neighbors, x: Buffers, out: Buffers, starts_all: bool = False) -> Iterator[Position]:
        if not self._group.sources:
            assign(out, x)
            return enumerate(map(len, x))
        ring = self._backend.ring_of(self._group._replace(is_node=True))
        if ring and self._is_plain_mean(x, out):
            return self._steps_in_node(ring, x)
        vectors = []
        for index, (buffer, result) in enumerate(zip(x, out, strict=True)):
            # Results are never returned in a narrower dtype than that of the slices.
            itemsize = self._format.returned_dtype(buffer.dtype).itemsize
            lengths = self._backend.piece_lengths(peers, as_real(buffer), itemsize)
            vectors.append(cut(self._format_for(buffer, result), index, buffer, result, lengths))
        runs = vectors if self._backend.is_mpi else [chain(*vectors)]
        return group_average(self._backend, peers, self._group, runs, starts_all)

    def _is_plain_mean(self, x: Buffers, out: Buffers) -> bool:
        """Return whether the members have equal weights, and average uncompressed values in place."""
        if len(set(self._format.weights or ())) != 1:
            return False
        return all(isinstance(self._format_for(*pair), MeanInPlace) for pair in zip(x, out, strict=True))

    def _steps_in_node(self, ring: Ring, buffers: Buffers) -> Iterator[Position]:
        group = self._group
        for index, buffer in enumerate(buffers):
            for values in as_real(buffer).split(RING_PIECE_LENGTH):
                bounds = slice_bounds(len(values), RING_UNIT, group.size, group.size)
                owned = slice(bounds[group.place], bounds[group.place + 1])
                sums = values.to(accumulation_dtype(values.dtype))
                ring.reduce_scatter(sums, bounds)
                torch.div(sums[owned], group.size, out=values[owned])
                ring.allgather(values, bounds)
                self._backend.messages += 2 * (group.size - 1)
            yield index, len(buffer)
