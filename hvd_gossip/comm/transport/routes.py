"""Which transport averages the graph of a round: that of its edges, or one that needs fewer bytes for its shape."""

from __future__ import annotations

from functools import partial

from hvd_gossip.comm.runtime.progress_thread import BufferProgress
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.allreduce import Sums
from hvd_gossip.comm.transport.backend import Backend
from hvd_gossip.comm.transport.base import Steps, Transport
from hvd_gossip.comm.transport.batches import BatchBackend, finish, mean_steps
from hvd_gossip.comm.transport.cliques import CliqueTransport
from hvd_gossip.comm.transport.dist_graph import DistGraphs
from hvd_gossip.comm.transport.groups import GroupTransport
from hvd_gossip.comm.transport.messages import MessageTransport, NeighborAverage
from hvd_gossip.comm.transport.mpi_backend import MpiBackend
from hvd_gossip.comm.transport.torch_group import TorchGroup
from hvd_gossip.graphs import Row, Topology
from hvd_gossip.graphs.topologies import derived
from hvd_gossip.graphs.topologies.derived import GroupMeans, is_single_group, is_sliced
from hvd_gossip.mixing.base import Buffers

__all__ = ["Routes", "direct_transport"]


def create_backend(world: World, chunk_bytes: int, group: TorchGroup | None, is_direct: bool = False) -> Backend:
    """Return a backend for a group of torch.distributed, or for MPI if there is no group."""
    return BatchBackend(group) if group else MpiBackend(chunk_bytes, world.latency, is_direct)


def direct_transport(graphs: DistGraphs, average: NeighborAverage, group: TorchGroup | None) -> Transport:
    """Return a transport that exchanges whole vectors along the edges of any graph; see `Routes` for the arguments."""
    backend = create_backend(graphs.world, average.chunk_bytes, group, average.is_direct)
    return MessageTransport(graphs, backend, average.compression)


class Routes:
    """The transports of slices, of groups on a graph, and of a large group of all ranks; ranks create them together.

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
        needs_mean = graphs.world.size > derived.MAX_CLIQUE
        # NCCL's own allreduce knows the links between GPUs.
        self._prefers_mean = group is not None and not group.blocks_host and not self._is_compressed
        needs_mean |= self._prefers_mean
        self._mean = MeanTransport(graphs.world, group) if needs_mean else None

    def find(self, topology: Topology, direct: Transport) -> Transport:
        """Return the transport of a graph, alike on all ranks; `direct` exchanges whole vectors along its edges."""
        if self._mean and (topology.is_allreduce or (self._prefers_mean and is_single_group(topology))):
            return self._mean
        if isinstance(topology, GroupMeans):
            return self.groups
        if is_sliced(topology, self._is_compressed) and not direct.keeps_cliques(topology):
            return self._cliques
        return direct


class MeanTransport(Transport):
    """The mean of all ranks by an allreduce, for which a rank connects to few others.

    Args:
        world: the ranks.
        group: takes the sums, or None for MPI.
    """

    def __init__(self, world: World, group: TorchGroup | None) -> None:
        self._carrier = group or Sums(world, world.unique_name("sums"))
        self._messages = 2 * (world.size - 1)

    def prepare(self, topology: Topology, row: Row) -> None:
        """Do nothing: there is only one such graph."""

    def average(self, x: Buffers, out: Buffers, progress: BufferProgress | None = None) -> int:
        if isinstance(self._carrier, TorchGroup):
            return finish(self.steps(x, out))
        for index, (buffer, result) in enumerate(zip(x, out, strict=True)):
            self._carrier.mean_(result.copy_(buffer))
            if progress:
                progress.report(index, len(buffer))
        return self._messages * len(x)

    def steps(self, x: Buffers, out: Buffers) -> Steps:
        assert isinstance(self._carrier, TorchGroup)
        yield from mean_steps(self._carrier, x, out)
        return self._messages * len(x)
