"""A mixer whose `start` runs averages in the background."""

from __future__ import annotations

from concurrent.futures import Future
from functools import partial

import torch

from hvd_gossip.comm.mixers.base import MixerAround
from hvd_gossip.comm.mixers.neighbor import NeighborMixer
from hvd_gossip.comm.runtime.progress_thread import BufferProgress, delegated, result_of
from hvd_gossip.comm.transport import allreduce
from hvd_gossip.comm.transport.base import Transport
from hvd_gossip.comm.transport.batches import Enqueued, mean_steps
from hvd_gossip.mixing.base import Average, Buffers, copy_to
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.work import Work
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.profiling import profiled

__all__ = ["OverlapMixer"]


class BackgroundAverage(Work):
    """An average of an `OverlapMixer`.

    Attributes:
        buffers: those that were passed to `start`.
        transport: carries the average; None for the mean of all ranks.
        future: of the number of messages.
        progress: tells how much of the result is ready.
    """

    future: Future | Enqueued
    progress: BufferProgress | Enqueued

    def __init__(
        self, mixer: OverlapMixer, buffers: Buffers, transport: Transport | None, source: Buffers, result: Buffers
    ) -> None:
        super().__init__(source, result, is_pending=True)
        self._mixer = mixer
        self.buffers = buffers
        self.transport = transport

    @profiled("wait")
    def wait_until(self, buffer: int, length: int) -> bool:
        with self._mixer.traffic.timed(), delegated():
            return self.progress.wait(buffer, length)

    @profiled("wait")
    def _finish(self) -> None:
        if self._mixer.take(self):
            with self._mixer.traffic.timed():
                messages = result_of(self.future)
            self._mixer.count(self.buffers, self.transport, messages)

    def _drop(self) -> None:
        if self._mixer.take(self):
            result_of(self.future)


class OverlapMixer(MixerAround):
    """Runs the same code as a blocking average, so overlap does not change a single bit of the result.

    Averages over MPI run in a second thread. Those over NCCL and Gloo are enqueued by the calling thread.

    Args:
        mixer: does the averaging.
    """

    _mixer: NeighborMixer

    def __init__(self, mixer: NeighborMixer) -> None:
        super().__init__(mixer)
        self._running: list[BackgroundAverage] = []
        self._spare: Buffers = ()
        self._sums: allreduce.Sums | None = None
        world = mixer.world
        if mixer.thread and not world.may_lose_ranks:
            # Global averages get their own communicator, because the script may call allreduce in the meantime.
            self._sums = allreduce.Sums(world, world.unique_name("sums"))
            world.register_cleanup(mixer.thread.free)

    def bind(self, parameters: FlatParameters) -> None:
        self._spare = ()
        self._mixer.bind(parameters, overlap=True)

    def unbind(self) -> None:
        self._spare = ()
        self._running = []
        self._mixer.unbind()

    def why_blocking(self, average: Average) -> str | None:
        mixer = self._mixer
        if mixer.bound is None:
            return "no parameters are bound to the mixer"
        if mixer.choice.group:
            return None
        if mixer.thread is None:
            return "MPI was started without MPI_THREAD_MULTIPLE"
        if average.is_global and self._sums is None:
            return "an average over all ranks has to block with on_failure"
        return None

    def start(self, average: Average, out: Buffers | None = None) -> Work:
        if self.why_blocking(average):
            return super().start(average, out)
        mixer = self._mixer
        mixer.join()
        x = average.buffers
        is_bound = x is mixer.bound
        if is_bound and out is None and not any(work.buffers is x for work in self._running):
            # Neighbors read a published copy, so the model can go on using the parameters.
            with self.traffic.timed(), mixer.waiting_for:
                source = mixer.transport.publish(x)
            self._spare = self._spare or [torch.empty_like(buffer) for buffer in x]
            out = self._spare
        elif out is None or (is_bound and out is not x):
            x = source = out = copy_to(out, x)
        else:
            source = x
        transport = None if average.is_global else mixer.transport_of(x)
        work = BackgroundAverage(self, x, transport, source, out)
        self._submit(work)
        self._running.append(work)
        return work

    def _submit(self, work: BackgroundAverage) -> None:
        mixer = self._mixer
        if group := mixer.choice.group:
            if work.transport:
                steps = work.transport.steps(work.source, work.result)
            else:
                steps = mean_steps(group, work.source, work.result)
            with self.traffic.timed():
                work.future = work.progress = Enqueued(group, steps, work.source, mixer.waiting_for)
            return
        assert mixer.thread
        work.progress = progress = BufferProgress()
        if work.transport:
            task = partial(self._average, work.transport, work.source, work.result, progress)
        else:
            task = partial(self._mean, work.source, work.result)
        work.future = mixer.thread.submit(progress.run, accelerator.handed_over(task, work.source))

    @profiled("exchange")
    def _average(self, transport: Transport, x: Buffers, out: Buffers, progress: BufferProgress) -> int:
        with self._mixer.waiting_for:
            return transport.average(x, out, progress)

    @profiled("exchange")
    def _mean(self, x: Buffers, out: Buffers) -> int:
        assert self._sums
        for buffer, mean in zip(x, out, strict=True):
            self._sums.mean_(mean.copy_(buffer))
        return 0

    def take(self, work: BackgroundAverage) -> bool:
        """Stop tracking an average; return False if the mixer has been freed, which has waited for all of them."""
        if work in self._running:
            self._running.remove(work)
        return self._mixer.bound is not None

    def count(self, buffers: Buffers, transport: Transport | None, messages: int) -> None:
        """Add a complete average to the traffic."""
        if transport:
            self._mixer.complete(buffers, transport, messages)
            return
        for buffer in buffers:
            self.traffic.count_allreduce(buffer, self.size)

    def mix(self, buffers: Buffers) -> None:
        self._wait_until_free(self._mixer.transport_of(buffers))
        self._mixer.mix(buffers)

    def allreduce_mean(self, buffers: Buffers) -> None:
        self._wait_until_free(None)
        if self._sums is None or self._mixer.choice.group:
            self._mixer.allreduce_mean(buffers)
            return
        self._mixer.world.check_in_use()
        with self.traffic.timed():
            self._mean(buffers, buffers)
        self.count(buffers, None, 0)

    def _wait_until_free(self, transport: Transport | None) -> None:
        """Wait for the exchanges on a transport, which carries one at a time; their errors are left to `Work.wait`."""
        for work in self._running:
            if work.transport is transport:
                with self.traffic.timed(), delegated():
                    work.future.exception()
