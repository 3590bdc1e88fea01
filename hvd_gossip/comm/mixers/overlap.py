"""Overlap: a mixer around that of a graph, whose averages run in the background.

An average is started *ahead* of the step that will ask for it, and may be dropped; or a step leaves it for *later*, and
its result belongs to the state of the algorithm.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import NamedTuple

import torch

from hvd_gossip.comm.mixers.base import MixerAround
from hvd_gossip.comm.mixers.neighbor import NeighborMixer
from hvd_gossip.comm.runtime.progress_thread import BufferProgress, delegated, result_of
from hvd_gossip.comm.transport import allreduce
from hvd_gossip.comm.transport.base import Transport
from hvd_gossip.comm.transport.batches import Enqueued, mean_steps
from hvd_gossip.mixing.base import Average, Buffers, assign, copies
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.writes import WriteDetector
from hvd_gossip.utils import accelerator

__all__ = ["OverlapMixer"]


class Task(NamedTuple):
    """An average in the background.

    Attributes:
        buffers: what is averaged.
        out: where the result is written.
        transport: what carries it; None for the mean of all ranks.
        future: of the number of messages.
    """

    buffers: Buffers
    out: Buffers
    transport: Transport | None
    future: Future | Enqueued


class OverlapMixer(MixerAround):
    """`x <- W x` from `start_mix` to `mix`: in place; or aside, from a published copy, while the model computes with x.

    Both run the code of a plain `mix`: overlap changes no bit of the result. MPI's averages run in a second
    thread, those of NCCL and Gloo are enqueued. Where MPI allows no such thread, `mix` does everything; and so does
    `allreduce_mean` where ranks go on without others.

    Args:
        mixer: does the averaging.
    """

    _mixer: NeighborMixer

    def __init__(self, mixer: NeighborMixer) -> None:
        super().__init__(mixer)
        self._ahead: list[Task] = []
        self._later: list[tuple[Task, Callable[[Buffers], None]]] = []
        self._progress: BufferProgress | Enqueued = BufferProgress()
        self._round = 0, 0
        self._writes = WriteDetector()
        self._aside: Buffers = ()
        world, self._sums = mixer.world, None
        if mixer.thread and not world.may_lose_ranks:
            # The script may take sums of its own meanwhile.
            self._sums = allreduce.Sums(world, world.unique_name("sums"))
            world.register_cleanup(mixer.thread.free)

    @property
    def is_pending(self) -> bool:
        # A mixer that was freed has waited for its thread.
        return bool(self._ahead) and self._mixer.bound is not None

    def bind(self, parameters: FlatParameters) -> None:
        self.cancel()
        self._writes = WriteDetector(slots=parameters.slots_of(parameters.parameters))
        self._aside = ()
        self._mixer.bind(parameters, overlap=True)

    def unbind(self) -> None:
        if not self.is_pending:
            self._writes, self._aside = WriteDetector(), ()
            self._mixer.unbind()

    def set_round(self, round: int, epoch: int) -> None:
        """Make W(t) the mixing matrix of this round.

        Raises:
            ValueError: an exchange of another round or epoch is under way.
        """
        if self._later and any(task.transport for task, _ in self._later):
            if self._round == (round, epoch):
                return
            self.finish_later()
        if not self._ahead:
            self._round = round, epoch
            self._mixer.set_round(round, epoch)
        elif self._round != (round, epoch):
            raise ValueError(
                f"the exchange of round {self._round[0]} in epoch {self._round[1]} is under way, got round {round} in "
                f"epoch {epoch}: set the epoch, and load states, before the forward pass that follows"
            )

    def start_mix(self, buffers: Buffers, in_place: bool = False) -> None:
        if buffers is self._mixer.bound and not self._ahead and self._can_start(Average(buffers)):
            self._ahead.append(self._start(Average(buffers), in_place))

    def start_averages(self, averages: Sequence[Average]) -> None:
        self._ahead += map(self._start, filter(self._can_start, averages))

    def average_later(self, average: Average, then: Callable[[Buffers], None]) -> bool:
        if not self._can_start(average):
            return False
        is_bound = average.buffers is self._mixer.bound and not average.is_global
        task = self._start(average if is_bound else average._replace(buffers=copies(average.buffers)), not is_bound)
        self._later.append((task, then))
        return True

    def _can_start(self, average: Average) -> bool:
        mixer = self._mixer
        has_way = mixer.choice.group or (mixer.thread and (self._sums or not average.is_global))
        return bool(has_way and mixer.bound is not None)

    def _start(self, average: Average, in_place: bool = False) -> Task:
        """Start an average in place or aside; of other vectors than the parameters, which nobody writes, no copy."""
        mixer, x, out = self._mixer, average.buffers, average.buffers
        mixer.join()
        transport, is_bound = mixer.transport_of(x), x is mixer.bound
        if is_bound and not in_place:
            out = self._aside = self._aside or [torch.empty_like(buffer) for buffer in x]
            with self.traffic.timed(), mixer.waiting_for:
                # One copy serves all transports that the rounds of a schedule take.
                x = mixer.transport.publish(x)
            self._writes.watch(x)
        elif not in_place:
            out = [torch.empty_like(buffer) for buffer in x]
        carrier = None if average.is_global else transport
        future, progress = self._submit(carrier, x, out)
        if is_bound and carrier:
            self._progress = progress
        return Task(average.buffers, out, carrier, future)

    def _submit(
        self, transport: Transport | None, x: Buffers, out: Buffers
    ) -> tuple[Future, BufferProgress] | tuple[Enqueued, Enqueued]:
        """Start `out <- W x`, or without a transport the mean of all; return its future and its progress."""
        mixer, progress = self._mixer, BufferProgress()
        if group := mixer.choice.group:
            steps = transport.steps(x, out) if transport else mean_steps(group, x, out)
            with self.traffic.timed():
                enqueued = Enqueued(group, steps, x, mixer.waiting_for)
            return enqueued, enqueued
        assert mixer.thread
        work = partial(self._average, transport, x, out, progress) if transport else partial(self._mean, x, out)
        return mixer.thread.submit(progress.run, accelerator.handed_over(work, x)), progress

    def _average(self, transport: Transport, x: Buffers, out: Buffers, progress: BufferProgress) -> int:
        with self._mixer.waiting_for:
            return transport.average(x, out, progress)

    def _mean(self, x: Buffers, out: Buffers) -> int:
        assert self._sums
        for buffer, mean in zip(x, out, strict=True):
            self._sums.mean_(mean.copy_(buffer))
        return 0

    def wait_ready(self, buffer: int, length: int) -> bool:
        with self.traffic.timed(), delegated():
            return bool(self._ahead) and self._progress.wait(buffer, length)

    def mix(self, buffers: Buffers) -> None:
        if not self._take(buffers, self._mixer.transport_of(buffers)):
            self._mixer.mix(buffers)

    def allreduce_mean(self, buffers: Buffers) -> None:
        if self._take(buffers, None):
            return
        if self._sums is None or self._mixer.choice.group:
            self._mixer.allreduce_mean(buffers)
        else:
            self._mixer.world.check_in_use()
            with self.traffic.timed():
                self._mean(buffers, buffers)
            self._count_mean(buffers)

    def _take(self, x: Buffers, transport: Transport | None) -> bool:
        """Make x its average if that was started ahead; else return False once the transport is free."""
        found = next((task for task in self._ahead if task.buffers is x and task.transport is transport), None)
        if found is None:
            with self.traffic.timed(), delegated():
                for task in (*self._ahead, *(task for task, _ in self._later)):
                    if task.transport is transport:
                        task.future.exception()
            return False
        self._ahead = [task for task in self._ahead if task is not found]
        with self.traffic.timed():
            # Before the wait, so that a slow link hides the search too.
            write = self._writes.find(x) if found.out is not x and x is self._mixer.bound else None
        self._finish(found)
        if found.out is not x:
            with self.traffic.timed():
                # What has been written into the parameters meanwhile counts as written after the average.
                if write:
                    write.apply(found.out)
                assign(x, found.out)
        return True

    def _finish(self, task: Task) -> None:
        """Wait for a task, and count it."""
        with self.traffic.timed():
            messages = result_of(task.future)
        if task.transport:
            self._mixer.complete(task.buffers, task.transport, messages)
        else:
            self._count_mean(task.buffers)

    def _count_mean(self, buffers: Buffers) -> None:
        for buffer in buffers:
            self.traffic.count_allreduce(buffer, self.size)

    def finish_later(self) -> None:
        while self._later:
            task, then = self._later.pop(0)
            self._finish(task)
            then(task.out)

    def cancel(self) -> None:
        futures, self._ahead = [task.future for task in self._ahead], []
        # All of them, also where the first one has failed: the thread may still write.
        with delegated():
            for future in futures:
                future.exception()
        for future in futures:
            future.result()
        self.finish_later()
