"""Going on after a death: a mixer around any synchronous one, whose exchanges may fail."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.comm.mixers.base import RankMixer
from hvd_gossip.comm.runtime.recovery import Recovery
from hvd_gossip.graphs import Schedule
from hvd_gossip.mixing.base import Average, Buffers, Compressor, DelegatingMixer, IdentityMixer
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.packed_means import Packed
from hvd_gossip.mixing.work import Work

__all__ = ["SurvivingMixer"]


class SurvivingWork(Work):
    """A background average that may fail because a rank has died. This rank then keeps its own values."""

    def __init__(self, work: Work, recovery: Recovery) -> None:
        super().__init__(work.source, work.result, work.is_pending)
        self._work = work
        self._recovery = recovery

    def wait_until(self, buffer: int, length: int) -> bool:
        return self._work.wait_until(buffer, length)

    def _finish(self) -> None:
        # This waits even after a failure, since the thread may still be writing to the result.
        if self._recovery.complete(self._work.wait) is None:
            self.result = self.source

    def _drop(self) -> None:
        self._recovery.complete(self._work.discard)


class SurvivingMixer(DelegatingMixer, RankMixer):
    """`W = I` from the death of a rank until those that are left average again, and else the other mixer's W.

    Args:
        mixer: does the averaging.
        recovery: of its ranks.

    Attributes:
        is_alone: whether this rank takes steps that others have taken before a recovery.
    """

    _mixer: RankMixer

    def __init__(self, mixer: RankMixer, recovery: Recovery) -> None:
        super().__init__(mixer)
        self._recovery = recovery
        self.is_alone = False

    def exchange[T](self, operation: Callable[..., T], *arguments: Any) -> T | None:
        """Return the result of a call that needs other ranks, or None where it is left out or fails."""
        return None if self.is_alone else self._recovery.exchange(partial(operation, *arguments))

    @property
    def schedule(self) -> Schedule:  # type: ignore[override]
        """Round -> graph."""
        return self._mixer.schedule

    def set_schedule(self, schedule: Schedule) -> None:
        self._mixer.set_schedule(schedule)

    def set_round(self, round: int, epoch: int) -> None:
        if not self.is_alone:
            self._mixer.set_round(round, epoch)

    def mix(self, buffers: Buffers) -> None:
        self.exchange(self._mixer.mix, buffers)

    def allreduce_mean(self, buffers: Buffers) -> None:
        self.exchange(self._mixer.allreduce_mean, buffers)

    def mix_compressed(self, buffers: Buffers, compressor: Compressor, seed: int) -> tuple[list[Tensor], list[Tensor]]:
        results = self.exchange(super().mix_compressed, buffers, compressor, seed)
        return results or IdentityMixer(self.size, self.traffic).mix_compressed(buffers, compressor, seed)

    def neighbor_allgather(self, buffers: Buffers) -> list[Tensor]:
        # As with W = I, each neighbor seems to have this rank's own values.
        received = self.exchange(super().neighbor_allgather, buffers)
        return received or [buffer.repeat(len(self.neighbor_weights()), 1) for buffer in buffers]

    def neighbor_alltoall(self, messages: Buffers) -> list[Tensor]:
        return self.exchange(super().neighbor_alltoall, messages) or list(map(torch.zeros_like, messages))

    def neighbor_weights(self) -> Tensor:
        return super().neighbor_weights() * (not self.is_alone)

    def self_weight(self) -> float | Tensor:
        return 1.0 if self.is_alone else super().self_weight()

    def bind(self, parameters: FlatParameters) -> None:
        if not self.is_alone:
            self._mixer.bind(parameters)

    def unbind(self) -> None:
        # Requests that a failure has left behind go on using their memory.
        if not self._recovery.has_failed:
            self._mixer.unbind()

    def why_blocking(self, average: Average) -> str | None:
        # A rank that steps alone exchanges nothing, so there is nothing to warn about.
        return None if self.is_alone else self._mixer.why_blocking(average)

    def start(self, average: Average, out: Buffers | None = None) -> Work:
        work = self.exchange(self._mixer.start, average, out)
        if work is None:
            return IdentityMixer(self.size, self.traffic).start(average, out)
        return SurvivingWork(work, self._recovery)

    def start_packed(self, packed: Packed, in_background: bool = False) -> Work:
        work = self.exchange(self._mixer.start_packed, packed, in_background)
        if work is None:
            return IdentityMixer(self.size, self.traffic).start_packed(packed)
        return SurvivingWork(work, self._recovery)
