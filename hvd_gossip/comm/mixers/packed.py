"""The means of packed vectors over all ranks, which `NeighborMixer.start_packed` starts."""

from __future__ import annotations

from contextlib import nullcontext

import torch

from hvd_gossip.comm.mixers.background import BackgroundAverage
from hvd_gossip.comm.runtime.failures import create_side_lock
from hvd_gossip.comm.runtime.progress_thread import ProgressThread
from hvd_gossip.comm.runtime.stall import Waiting
from hvd_gossip.comm.transport.batches import BatchBackend, finish
from hvd_gossip.comm.transport.dist_graph import DistGraphs
from hvd_gossip.comm.transport.mpi_backend import ChunkedBackend
from hvd_gossip.comm.transport.packed_means import PackedTransport
from hvd_gossip.comm.transport.torch_group import TorchGroup
from hvd_gossip.mixing.packed_means import Packed
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.mixing.work import Work
from hvd_gossip.utils.profiling import profile_range

__all__ = ["PackedMeans"]


class PackedMeans:
    """Runs packed means one after the other, whatever the graph of the round. Call `use` before the first one.

    Args:
        graphs: has the communicators.
        traffic: the counters to which waiting times are added.
        thread: runs the means in the background over MPI, or None if MPI allows no second thread.
        name: for stall reports.

    Attributes:
        waiting_for: the context of its waits.
    """

    def __init__(self, graphs: DistGraphs, traffic: Traffic, thread: ProgressThread | None, name: str) -> None:
        self._graphs = graphs
        self._traffic = traffic
        self._thread = thread
        self._running: list[BackgroundAverage] = []
        self._count = 0
        self.waiting_for = graphs.world.stall_reporter.context(name, lambda: self._count, self._describe_wait)
        self._side_lock = create_side_lock() if graphs.world.may_lose_ranks else nullcontext()

    def use(self, group: TorchGroup | None, chunk_bytes: int, is_direct: bool) -> None:
        """Send the next means through a group of torch.distributed, or else through MPI with these options."""
        backend = BatchBackend(group) if group else ChunkedBackend(chunk_bytes, self._graphs.world.latency, is_direct)
        self._transport = PackedTransport(self._graphs, backend)
        self._group = group

    def start(self, packed: Packed, in_background: bool) -> Work:
        """Start a mean. It is complete at once unless it shall and can run in the background."""
        if self._graphs.world.size == 1:
            # All other ranks have died.
            return Work(packed.vectors, packed.vectors)
        means = [torch.empty_like(vector) for vector in packed.memory]
        if not (in_background and (self._group or self._thread)):
            for running in self._running:
                running.wait_for_transport()
            self._count += 1
            with profile_range("exchange"), self._traffic.timed(), self.waiting_for:
                finish(self._transport.steps(packed, means))
            return Work(packed.vectors, means)

        self._count += 1
        # This packs all pieces, before the script can change their sources.
        vectors = packed.vectors
        steps = self._transport.steps(packed, means, is_enqueued=bool(self._group))

        def run(_: object) -> int:
            # Open MPI gets an agreement on failed ranks wrong if this thread calls it at the same time. Agreements can
            # wait for packed means, because all ranks start these within the same step.
            with self._side_lock, profile_range("exchange"), self.waiting_for:
                return finish(steps)

        work = BackgroundAverage(vectors, vectors, means, None, self._traffic, self._release, lambda *_: None)
        if self._group:
            work.enqueue(self._group, steps, self.waiting_for)
        elif self._thread:
            work.submit(self._thread, run)
        self._running.append(work)
        return work

    def _release(self, work: BackgroundAverage) -> bool:
        self._running.remove(work)
        return True

    def _describe_wait(self) -> Waiting:
        description, peers = self._transport.current
        return Waiting(peers, f"in the average of {description} (optimizer.step)")
