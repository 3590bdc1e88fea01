"""Lets all ranks of a Lightning trainer raise `SIGTERMException` after the same batch, once any of them has a SIGTERM.

Lightning's own handler reaches the other ranks only from rank 0, and calls a collective in the middle of a step.
"""

from __future__ import annotations

from typing import Any

import torch
from lightning.pytorch import Callback, Trainer
from lightning.pytorch.utilities.exceptions import SIGTERMException

import hvd_gossip.torch as hvd
from hvd_gossip.torch.stopping import StopVotes
from hvd_gossip.utils.signals import VoteSchedule
from hvd_gossip.utils.torch_internals import replace_sigterm_handling, set_received_sigterm

__all__ = ["RaiseLast", "StopRequest"]


class StopRequest:
    """Notes this rank's SIGTERM, and tells the trainer of it only when all ranks know."""

    def __init__(self) -> None:
        self._step = 0
        self._reset()

    def _reset(self) -> None:
        self._has_signal = False
        self._votes = StopVotes(self._is_received, "lightning_stop")
        self._evaluation = VoteSchedule()

    def _is_received(self) -> bool:
        return self._has_signal

    def take_over(self, trainer: Trainer) -> None:
        """Replace Lightning's handling of SIGTERM, before it installs its handlers."""
        replace_sigterm_handling(trainer, self._note)

    def _note(self, *_: object) -> None:
        self._has_signal = True

    def before_training_batch(self, trainer: Trainer) -> None:
        """Note the number of steps so far."""
        self._step = trainer.global_step

    def after_training_batch(self, trainer: Trainer) -> bool:
        """Vote in the background, and return whether this rank should `join` the others in order to stop."""
        # A checkpoint would lose accumulated gradients.
        return trainer.global_step > self._step and self._votes.after_step()

    def join(self, trainer: Trainer) -> None:
        """Call `hvd.join`, after which the ranks agree even if they have taken different numbers of steps."""
        self._votes.leave()
        hvd.join()
        if self._votes.after_step():
            self._tell(trainer)

    def begin_evaluation(self) -> None:
        """Let all ranks count their batches from here."""
        self._evaluation.restart(0)

    def after_evaluation_batch(self, trainer: Trainer) -> None:
        """Vote about once a second."""
        if self._evaluation.count_step():
            self._vote_in_evaluation(trainer, is_busy=True)

    def end_evaluation(self, trainer: Trainer) -> None:
        """Vote until all ranks have evaluated their batches."""
        while self._vote_in_evaluation(trainer, is_busy=False):
            pass

    def _vote_in_evaluation(self, trainer: Trainer, is_busy: bool) -> bool:
        """Return whether any rank has batches left."""
        ballot = torch.tensor([self._has_signal, is_busy, self._evaluation.milliseconds() * is_busy], device="cpu")
        has_signal, is_any_busy, slowest = hvd.allreduce(ballot, name="lightning_evaluation", op=hvd.Max).tolist()
        if has_signal:
            self._tell(trainer)
            raise SIGTERMException
        self._evaluation.restart(slowest)
        return bool(is_any_busy)

    def _tell(self, trainer: Trainer) -> None:
        set_received_sigterm(trainer)
        # The script may catch the exception, and use the trainer again.
        self._reset()


class RaiseLast(Callback):
    """Stops when all other callbacks have seen the batch.

    Lightning would raise later, after a validation that only the ranks at their last batch would begin.
    """

    def on_train_batch_end(self, trainer: Trainer, *_: Any, **__: Any) -> None:
        if trainer.received_sigterm:
            raise SIGTERMException
