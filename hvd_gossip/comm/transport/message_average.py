"""The average of bound parameters where some neighbors are remote."""

from __future__ import annotations

from functools import partial

from hvd_gossip.comm.runtime.progress_thread import BufferProgress
from hvd_gossip.comm.transport.bound_average import BoundAverage
from hvd_gossip.comm.transport.dist_graph import DistGraphs
from hvd_gossip.comm.transport.neighbor import NeighborAverage
from hvd_gossip.comm.transport.shared_average import fingerprint_of
from hvd_gossip.comm.transport.shared_memory import SharedBuffers
from hvd_gossip.graphs import Row, Topology
from hvd_gossip.mixing.flat_buffers import FlatParameters

__all__ = ["MessageAverage"]


class MessageAverage(BoundAverage):
    """The average where some neighbors are remote: messages for them, shared memory, if there is any, for the others.

    Args:
        graphs: communicators with the neighbors that `memory` does not reach.
        parameters: x.
        memory: shared by the ranks of this node, or None.
        average: how vectors are averaged.
    """

    def __init__(
        self, graphs: DistGraphs, parameters: FlatParameters, memory: SharedBuffers | None, average: NeighborAverage
    ) -> None:
        super().__init__(parameters, memory)
        self.graphs = self._graphs = graphs
        self._average = average
        self._topology: Topology
        self._row: Row
        self._sources: list[int] = []
        self._destinations: list[int] = []
        self._peers = memory.peers((), ()) if memory else None

    def prepare(self, topology: Topology, row: Row) -> None:
        near = self._memory.segments if self._memory else {}
        self._topology, self._row = topology, row
        self._sources = [rank for rank in row.sources.tolist() if rank in near]
        self._destinations = [rank for rank in row.destinations.tolist() if rank in near]
        if self._memory:
            self._peers = self._memory.peers(self._sources, self._destinations)

    def mix(self, progress: BufferProgress | None = None, aside: bool = False) -> int:
        # Building a communicator is collective: it waits until a round that really mixes.
        graph, memory = self._graphs[self._topology], self._memory
        if memory and self._peers:
            self.publish() if self._destinations and not aside else memory.wait()
            memory.post_and_start(self._peers, fingerprint_of(self._topology))
        chunks = 0
        for index, (own, out) in enumerate(self._operands(aside)):
            shared = {rank: memory.segments[rank].vectors[index] for rank in self._sources} if memory else {}
            on_progress = partial(progress.report, index) if progress else lambda length: None
            chunks += self._average.average(graph, self._row, own, out, shared, on_progress)
            on_progress(len(own))
        if memory:
            memory.complete()
        return chunks * (len(self._row.destinations) - len(self._destinations))
