"""The parameters of a model and the memory in which others average them."""

from __future__ import annotations

from hvd_gossip.comm.transport.pairwise_memory import Learner
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.writes import WriteDetector

__all__ = ["PairwiseParameters"]


class PairwiseParameters:
    """Parameters that are copied from and to a learner's memory in every step, so that the model is the script's alone.

    Args:
        parameters: of the model.
        learner: this rank's memory.
        is_staged: whether writes are found by another copy than the learner's (default: if x is not on the CPU).

    Attributes:
        writes: finds what the script has written.
    """

    def __init__(self, parameters: FlatParameters, learner: Learner, is_staged: bool | None = None) -> None:
        self._x, self._learner = parameters.buffers, learner
        self._is_staged = any(not buffer.is_cpu for buffer in self._x) if is_staged is None else is_staged
        self.writes = WriteDetector(() if self._is_staged else [buffer.pair[0] for buffer in learner.buffers])
        learner.advance(has_met=True)
        self.put()

    def follow(self, meets: bool = False) -> None:
        """Write into the newest values what the script has written into x, before a step or a meeting."""
        if (write := self.writes.find(self._x)) is None:
            return
        learner = self._learner
        with learner.locked(is_owner=True):
            write.apply([learner.newest(i, slice(0, len(buffer.moved))) for i, buffer in enumerate(learner.buffers)])
            self.writes.remember(self._x)
            if write.replaces:
                learner.mark_replaced(meets)
                for buffer, mask in zip(learner.buffers, write.masks, strict=True):
                    if buffer.momentum is not None:
                        buffer.momentum.masked_fill_(mask.cpu(), 0)

    def take(self) -> None:
        """Make the newest values, which are locked, those of the model."""
        self._learner.copy_moved(self._x)

    def put(self) -> None:
        """Make the model's values the newest, which are locked."""
        self.writes.remember(self._x)
        if self._is_staged:
            for own, buffer in zip(self._x, self._learner.buffers, strict=True):
                buffer.pair[0].copy_(own)
        self._learner.adopt()
