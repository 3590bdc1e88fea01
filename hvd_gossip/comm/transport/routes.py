"""Which transport averages the graph of a round: that of its edges, or one that needs fewer bytes for its shape."""

from __future__ import annotations

from functools import partial

from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.backend import Backend
from hvd_gossip.comm.transport.base import Transport
from hvd_gossip.comm.transport.batches import BatchBackend
from hvd_gossip.comm.transport.cliques import CliqueTransport
from hvd_gossip.comm.transport.dist_graph import DistGraphs
from hvd_gossip.comm.transport.groups import GroupTransport
from hvd_gossip.comm.transport.messages import MessageTransport, NeighborAverage
from hvd_gossip.comm.transport.mpi_backend import MpiBackend
from hvd_gossip.comm.transport.torch_group import TorchGroup
from hvd_gossip.graphs import Topology
from hvd_gossip.graphs.topologies.derived import GroupMeans, is_sliced

__all__ = ["Routes", "direct_transport"]


def create_backend(world: World, chunk_bytes: int, group: TorchGroup | None, is_direct: bool = False) -> Backend:
    """Return a backend for a group of torch.distributed, or for MPI if there is no group."""
    return BatchBackend(group) if group else MpiBackend(chunk_bytes, world.latency, is_direct)


def direct_transport(graphs: DistGraphs, average: NeighborAverage, group: TorchGroup | None) -> Transport:
    """Return a transport that exchanges whole vectors along the edges of any graph; see `Routes` for the arguments."""
    backend = create_backend(graphs.world, average.chunk_bytes, group, average.is_direct)
    return MessageTransport(graphs, backend, average.compression)


class Routes:
    """The transports of slices, and of groups on a graph. All ranks create them together.

    Args:
        graphs: communicators with all neighbors, which these transports use in turn.
        average: has the size of chunks, the compression, and whether MPI is given the memory of a device.
        group: carries the averages, or None for MPI.

    Attributes:
        graphs: the communicators.
        groups: the transport of `GroupMeans`.
    """

    def __init__(self, graphs: DistGraphs, average: NeighborAverage, group: TorchGroup | None) -> None:
        self.graphs = graphs
        self._is_compressed = average.compression is not None
        new_backend = partial(create_backend, graphs.world, average.chunk_bytes, group)
        self._cliques = CliqueTransport(graphs, new_backend(average.is_direct), average.compression)
        # Over MPI, groups always stage the vectors of a device in main memory.
        self.groups = GroupTransport(graphs, new_backend, average.compression)

    def find(self, topology: Topology, direct: Transport) -> Transport:
        """Return the transport of a graph, alike on all ranks; `direct` exchanges whole vectors along its edges."""
        if isinstance(topology, GroupMeans):
            return self.groups
        if is_sliced(topology, self._is_compressed) and not direct.keeps_cliques(topology):
            return self._cliques
        return direct
