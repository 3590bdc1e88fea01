"""An average that runs in the background: in a second thread over MPI, or enqueued for NCCL and Gloo."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

from hvd_gossip.comm.runtime.progress_thread import BufferProgress, ProgressThread, delegated, result_of
from hvd_gossip.comm.transport.base import Steps, Transport
from hvd_gossip.comm.transport.batches import Enqueued
from hvd_gossip.comm.transport.torch_group import TorchGroup
from hvd_gossip.mixing.base import Buffers
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.mixing.work import Work
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.profiling import profiled

__all__ = ["BackgroundAverage"]


class BackgroundAverage(Work):
    """The handle that `NeighborMixer.start` returns.

    Args:
        buffers: the buffers that were passed to `start`.
        source: the values that are sent, which may be a copy of `buffers`.
        result: where the average is written.
        transport: the transport that carries the average, or None for the mean of all ranks.
        traffic: the counters to which waiting times are added.
        release: tells the mixer that the average is no longer pending. It returns False if there is nothing to wait
            for, because the mixer has been freed.
        complete: tells the mixer that the average has arrived, and how many messages it took.

    Attributes:
        future: returns the number of messages that were sent.
        progress: tells how much of the result is ready.
    """

    future: Future | Enqueued
    progress: BufferProgress | Enqueued

    def __init__(
        self,
        buffers: Buffers,
        source: Buffers,
        result: Buffers,
        transport: Transport | None,
        traffic: Traffic,
        release: Callable[[BackgroundAverage], bool],
        complete: Callable[[BackgroundAverage, int], None],
    ) -> None:
        super().__init__(source, result, is_pending=True)
        self.buffers = buffers
        self.transport = transport
        self._traffic = traffic
        self._release = release
        self._complete = complete

    def enqueue(self, group: TorchGroup, steps: Steps, waiting_for: AbstractContextManager[Any]) -> None:
        """Run the steps of the average without a second thread, which NCCL and Gloo do not allow."""
        with self._traffic.timed():
            self.future = self.progress = Enqueued(group, steps, self.source, waiting_for)

    def submit(self, thread: ProgressThread, run: Callable[[BufferProgress], int]) -> None:
        """Let a thread run the average; `run` reports its progress, and returns the number of messages."""
        self.progress = progress = BufferProgress()
        self.future = thread.submit(progress.run, accelerator.handed_over(partial(run, progress), self.source))

    @profiled("wait")
    def wait_until(self, buffer: int, length: int) -> bool:
        with self._traffic.timed(), delegated():
            return self.progress.wait(buffer, length)

    def wait_for_transport(self) -> None:
        """Wait until the transport is free for another average. An error is raised later, by `wait`."""
        with self._traffic.timed(), delegated():
            self.future.exception()

    @profiled("wait")
    def _finish(self) -> None:
        if self._release(self):
            with self._traffic.timed():
                messages = result_of(self.future)
            self._complete(self, messages)

    def _drop(self) -> None:
        if self._release(self):
            result_of(self.future)
