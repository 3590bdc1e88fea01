"""Going on after a death: a mixer around any synchronous one, whose exchanges may fail."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, TypeVar

from torch import Tensor

from hvd_gossip.comm.mixers.base import MixerAround, RankMixer
from hvd_gossip.comm.runtime.recovery import Recovery
from hvd_gossip.mixing.base import Average, Buffers, Compressor, IdentityMixer
from hvd_gossip.mixing.flat_buffers import FlatParameters

__all__ = ["SurvivingMixer"]

T = TypeVar("T")


class SurvivingMixer(MixerAround):
    """`W = I` from the death of a rank until those that are left average again, and else the other mixer's W.

    Args:
        mixer: does the averaging.
        recovery: of its ranks.

    Attributes:
        is_alone: whether this rank takes steps that others have taken before a recovery.
    """

    def __init__(self, mixer: RankMixer, recovery: Recovery) -> None:
        super().__init__(mixer)
        self._recovery, self.is_alone = recovery, False

    def exchange(self, operation: Callable[..., T], *arguments: Any) -> T | None:
        """Return the result of a call that needs other ranks, or None where it is left out or fails."""
        return None if self.is_alone else self._recovery.exchange(partial(operation, *arguments))

    def set_round(self, round: int, epoch: int) -> None:
        if not self.is_alone:
            self._mixer.set_round(round, epoch)

    def mix(self, buffers: Buffers) -> None:
        self.exchange(self._mixer.mix, buffers)
        if self._recovery.has_failed:
            self.cancel()

    def allreduce_mean(self, buffers: Buffers) -> None:
        self.exchange(self._mixer.allreduce_mean, buffers)

    def mix_compressed(self, buffers: Buffers, compressor: Compressor, seed: int) -> tuple[list[Tensor], list[Tensor]]:
        results = self.exchange(super().mix_compressed, buffers, compressor, seed)
        return results or IdentityMixer(self.size, self.traffic).mix_compressed(buffers, compressor, seed)

    def self_weight(self) -> float | Tensor:
        return 1.0 if self.is_alone else super().self_weight()

    def bind(self, parameters: FlatParameters) -> None:
        if not self.is_alone:
            self.cancel()
            self._mixer.bind(parameters)

    def unbind(self) -> None:
        # Requests that a failure has left behind go on using their memory.
        if not self._recovery.has_failed:
            self._mixer.unbind()

    def start_mix(self, buffers: Buffers, in_place: bool = False) -> None:
        self.exchange(self._mixer.start_mix, buffers, in_place)

    def start_averages(self, averages: Sequence[Average]) -> None:
        self.exchange(self._mixer.start_averages, averages)

    @property
    def is_pending(self) -> bool:
        return self._mixer.is_pending

    def wait_ready(self, buffer: int, length: int) -> bool:
        return self._mixer.wait_ready(buffer, length)

    def cancel(self) -> None:
        # After a failure too: the thread may still write to the parameters.
        self._recovery.complete(self._mixer.cancel)
