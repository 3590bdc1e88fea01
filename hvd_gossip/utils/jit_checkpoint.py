"""Lets the ranks of a Trainer of transformers agree on the step in which `enable_jit_checkpoint` saves and stops.

After SIGTERM, the Trainer sets a flag by a timer on each rank, and each rank saves at its next event. Ranks that see
the flag at different events would wait for each other in different collectives.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch

from hvd_gossip.utils.replaced_attributes import replacing

__all__ = ["save_in_same_step"]

StartVote = Callable[[bool], Callable[[], bool]]
"""Takes this rank's request, and returns a function that waits for the vote and says whether any rank had one."""


def save_in_same_step(trainer: Any, start_vote: StartVote | None = None) -> None:
    """Take over the events of the Trainer's callback for `enable_jit_checkpoint`, if it has one.

    Args:
        trainer: The Trainer.
        start_vote: Starts a vote in the background, which is read a step later. By default, each step waits for a vote
            in the Trainer's process group.
    """
    if trainer.args.world_size == 1:
        return
    for callback in trainer.callback_handler.callbacks:
        if manager := getattr(callback, "jit_manager", None):
            votes = CheckpointVotes(trainer, manager, start_vote)
            callback.on_train_begin = votes.on_train_begin
            callback.on_step_end = votes.on_step_end
            callback.on_epoch_end = votes.on_epoch_end
            # Inside a step, the gradients or a part of the batches would be lost.
            callback.on_step_begin = ignore_event
            callback.on_pre_optimizer_step = ignore_event


class CheckpointVotes:
    """Saves and stops on all ranks at the end of a step, once any rank has been asked to."""

    def __init__(self, trainer: Any, manager: Any, start_vote: StartVote | None) -> None:
        self._trainer = trainer
        self._manager = manager
        self._start_vote = start_vote
        self._pending: Callable[[], bool] | None = None
        self._has_saved = False

    def on_train_begin(self, *arguments: Any, **options: Any) -> None:
        self._has_saved = False

    def on_step_end(self, args: Any, state: Any, control: Any, **options: Any) -> None:
        if self._start_vote is None:
            if self._vote_now():
                self._save_and_stop(control)
        elif self._read_pending():
            self._save_and_stop(control)
        else:
            self._pending = self._start_vote(self._manager.is_checkpoint_requested)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **options: Any) -> None:
        # Every run ends with this event, so no vote stays open.
        if not self._has_saved and (self._read_pending() or self._vote_now()):
            self._save_and_stop(control)

    def _read_pending(self) -> bool:
        pending = self._pending
        self._pending = None
        return pending is not None and pending()

    def _vote_now(self) -> bool:
        request = torch.tensor([int(self._manager.is_checkpoint_requested)], device=self._trainer.args.device)
        return bool(self._trainer.accelerator.gather(request).any())

    def _save_and_stop(self, control: Any) -> None:
        trainer = self._trainer
        control.should_save = False
        control.should_training_stop = True
        self._has_saved = True
        self._manager.is_checkpoint_requested = False
        save = partial(self._save_and_wait, trainer._save_checkpoint)
        if not trainer.args.should_save:
            save(trainer.model, trial=None)
            return
        # The manager marks the folder as incomplete. Only one rank may remove the mark, after all have written.
        with replacing(trainer, "_save_checkpoint", save):
            self._manager.execute_jit_checkpoint()

    def _save_and_wait(self, save: Callable[..., None], *arguments: Any, **options: Any) -> None:
        save(*arguments, **options)
        self._trainer.accelerator.wait_for_everyone()


def ignore_event(*arguments: Any, **options: Any) -> None:
    """Do nothing."""
