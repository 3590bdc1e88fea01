"""Overlap: a mixer around that of a graph, whose average of the parameters runs in the background."""

from __future__ import annotations

from concurrent.futures import Future

import torch

from hvd_gossip.comm.mixers.base import MixerAround
from hvd_gossip.comm.mixers.neighbor import NeighborMixer
from hvd_gossip.comm.runtime.progress_thread import BufferProgress, delegated, result_of
from hvd_gossip.mixing.base import Buffers
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.writes import WriteDetector

__all__ = ["OverlapMixer"]


class OverlapMixer(MixerAround):
    """`x <- W x` from `start_mix` to `mix`: in place; or aside, from a published copy, while the model computes with x.

    Both run the code of a plain `mix`: overlap changes no bit of the result. Of other buffers than the bound ones, or
    where MPI may not be called from a second thread, `mix` does everything.

    Args:
        mixer: does the averaging.
    """

    _mixer: NeighborMixer

    def __init__(self, mixer: NeighborMixer) -> None:
        super().__init__(mixer)
        self._pending: Future | None = None
        self._progress, self._round = BufferProgress(), (0, 0)
        self._writes, self._is_aside = WriteDetector(), False
        self._aside: Buffers = ()

    @property
    def is_pending(self) -> bool:
        # A mixer that was freed has waited for its thread.
        return self._pending is not None and self._mixer.bound is not None

    def bind(self, parameters: FlatParameters) -> None:
        self.cancel()
        self._writes, self._aside = WriteDetector(), ()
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
        if self._pending is None:
            self._round = round, epoch
            self._mixer.set_round(round, epoch)
        elif self._round != (round, epoch):
            raise ValueError(
                f"the exchange of round {self._round[0]} in epoch {self._round[1]} is under way, got round {round} in "
                f"epoch {epoch}: set the epoch, and load states, before the forward pass that follows"
            )

    def start_mix(self, buffers: Buffers, in_place: bool = False) -> None:
        mixer, x, out = self._mixer, buffers, buffers
        if self._pending is not None or buffers is not mixer.bound or mixer.thread is None:
            return
        mixer.join()
        if not in_place:
            with self.traffic.timed(), mixer.waiting_for:
                x = mixer.transport.publish(buffers)
            self._writes.watch(x)
            out = self._aside = self._aside or [torch.empty_like(buffer) for buffer in buffers]
        self._progress, self._is_aside = BufferProgress(), not in_place
        self._pending = mixer.thread.submit(self._progress.run, self._average, x, out)

    def _average(self, x: Buffers, out: Buffers) -> int:
        with self._mixer.waiting_for:
            return self._mixer.transport.average(x, out, self._progress)

    def wait_ready(self, buffer: int, length: int) -> bool:
        with self.traffic.timed(), delegated():
            return self._pending is not None and self._progress.wait(buffer, length)

    def mix(self, buffers: Buffers) -> None:
        if self._pending is None or buffers is not self._mixer.bound:
            self._mixer.mix(buffers)
            return
        with self.traffic.timed():
            self._mixer.join()
            pending, self._pending = self._pending, None
            messages = result_of(pending)
            if self._is_aside:
                self._take(buffers)
        self._mixer.complete(buffers, self._mixer.transport, messages)

    def _take(self, x: Buffers) -> None:
        """Make x the average that was written aside, with what has been written into x meanwhile."""
        if write := self._writes.find(x):
            write.apply(self._aside)
        for buffer, average in zip(x, self._aside, strict=True):
            buffer.copy_(average)

    def cancel(self) -> None:
        pending, self._pending = self._pending, None
        if pending is not None:
            result_of(pending)
