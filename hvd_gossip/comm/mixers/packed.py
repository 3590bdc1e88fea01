"""The means of packed vectors over all ranks, which `NeighborMixer.start_packed` starts."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext

import torch
from torch import Tensor

from hvd_gossip.comm.mixers.background import BackgroundAverage
from hvd_gossip.comm.runtime.failures import create_side_lock
from hvd_gossip.comm.runtime.progress_thread import ProgressThread
from hvd_gossip.comm.runtime.stall import Waiting
from hvd_gossip.comm.transport.backend import Backend
from hvd_gossip.comm.transport.base import EAGER_BYTES, Steps
from hvd_gossip.comm.transport.batches import BatchBackend, finish
from hvd_gossip.comm.transport.dist_graph import DistGraphs
from hvd_gossip.comm.transport.mpi_backend import ChunkedBackend
from hvd_gossip.comm.transport.staged_mean import StagedMean, StageFormat, Team, find_teams
from hvd_gossip.comm.transport.torch_group import TorchGroup
from hvd_gossip.mixing.packed_means import Packed, Place, stages
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.mixing.work import Buffers, Work
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.profiling import profile_range

__all__ = ["PackedMeans"]

LONG_SLICE_BYTES = 900_000
"""Over TCP, where MPI sends short chunks. Python's time per piece then hardly counts."""


class PackedMean(StagedMean):
    """One mean of packed vectors."""

    def __init__(self, backend: Backend, teams: Sequence[Team], packed: Packed) -> None:
        is_tcp = backend.chunk_bytes == EAGER_BYTES
        super().__init__(backend, teams, LONG_SLICE_BYTES if is_tcp else backend.chunk_bytes)
        self.packed = packed

    def format_of(self, depth: int, dtype: torch.dtype, place: Place) -> PackedBlocks:
        return PackedBlocks(self, depth, place)


class PackedBlocks(StageFormat):
    """One piece of such a mean. The first stage is given the place of the result, and sends the packed vector."""

    def __init__(self, mean: PackedMean, depth: int, place: Place) -> None:
        super().__init__(mean, depth, place)
        self._packed = mean.packed
        self.block_length = self.block_bytes = mean.packed.block_bytes
        self.unit = mean.aligned_blocks * self.block_bytes

    def pack(self, values: Tensor) -> Tensor:
        blocks = values if self._depth else self._packed.read(self._place, values.numel())
        return blocks.cpu() if self._mean.backend.needs_staging else blocks

    def sum(self, own: Tensor, parts: Tensor, place: Place) -> Tensor:
        parts[self._team.group.place] = own
        return self._packed.sum(parts, self._team.factor, place)

    def receiver(self, out: Tensor, results: Tensor, length: int) -> Tensor:
        is_staged = self._mean.backend.needs_staging and accelerator.is_on_device(out)
        return results.new_empty(length) if is_staged else out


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
        size = graphs.world.size
        # Ranks start these means at different points of a step, where they cannot build communicators together.
        self._teams = find_teams(stages(size), graphs.world.rank, size, graphs, has_graphs=False, begins_in_node=False)
        self._running: list[BackgroundAverage] = []
        self._description = ""
        self._count = 0
        self.waiting_for = graphs.world.stall_reporter.context(name, lambda: self._count, self._describe_wait)
        self._side_lock = create_side_lock() if graphs.world.may_lose_ranks else nullcontext()

    def use(self, group: TorchGroup | None, chunk_bytes: int, is_direct: bool) -> None:
        """Send the next means through a group of torch.distributed, or else through MPI with these options."""
        latency = self._graphs.world.latency
        self._backend = BatchBackend(group) if group else ChunkedBackend(chunk_bytes, latency, is_direct)
        self._group = group

    def start(self, packed: Packed, in_background: bool) -> Work:
        """Start a mean. It is complete at once unless it shall and can run in the background."""
        if self._graphs.world.size == 1:
            # All other ranks have died.
            return Work(packed.vectors, packed.vectors)
        means = [torch.empty_like(vector) for vector in packed.memory]
        mean = PackedMean(self._backend, self._teams, packed)
        if not (in_background and (self._group or self._thread)):
            for running in self._running:
                running.wait_for_transport()
            self._count += 1
            with profile_range("exchange"), self._traffic.timed(), self.waiting_for:
                finish(self._steps(mean, means, starts_all=False))
            return Work(packed.vectors, means)

        self._count += 1
        # This packs all pieces, before the script can change their sources.
        vectors = packed.vectors
        steps = self._steps(mean, means, self._backend.starts_all)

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

    def _steps(self, mean: PackedMean, out: Buffers, starts_all: bool) -> Steps:
        self._description = mean.packed.description
        pieces = (piece for index, vector in enumerate(out) for piece in mean.cut(0, vector, Place(index, 0)))
        yield from mean.exchange(0, pieces, starts_all)
        return 0

    def _release(self, work: BackgroundAverage) -> bool:
        self._running.remove(work)
        return True

    def _describe_wait(self) -> Waiting:
        peers = [rank for team in self._teams for rank in team.ranks]
        return Waiting(peers, f"in the average of {self._description} (optimizer.step)")
