"""Everything that changes in a run, as checkpoints hold it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

from hvd_gossip.graphs import Schedule
from hvd_gossip.graphs.adaptive import needs_feedback
from hvd_gossip.train import recipe
from hvd_gossip.train.backends.base import Backend
from hvd_gossip.train.own_recipe import OwnScheduler
from hvd_gossip.train.records.entries import EpochState

__all__ = ["TrainState"]


@dataclass
class TrainState:
    """The state of a run on one process.

    Attributes:
        replicas: models, optimizers, algorithm state and random numbers.
        lr_scheduler: sets the learning rate of each step.
        schedule: the graph of each round; one that follows measurements has a state too.
        optimizer_settings: the hyperparameters with which a task has built its own optimizer.
        epoch: epochs that are done.
        current: of the epoch that is not done yet.
    """

    replicas: Backend
    lr_scheduler: recipe.FactorScheduler | OwnScheduler
    schedule: Schedule
    optimizer_settings: dict[str, Any] = field(default_factory=dict)
    epoch: int = 0
    current: EpochState = field(default_factory=EpochState)

    def begin_epoch(self, epoch: int, current: EpochState | None = None) -> None:
        """Go on at the beginning of an epoch, or after what other replicas have done of it."""
        self.epoch = epoch
        self.current = current or EpochState()
        self.replicas.quantities.clear()
        self.replicas.stepper.step_count = steps = epoch * self.replicas.steps_per_epoch + self.current.step
        self.lr_scheduler.advance(steps)

    def state_dict(self) -> dict[str, Any]:
        """Return the state as values that `torch.load` reads with `weights_only`."""
        state = {
            "replicas": self.replicas.state_dict(),
            "optimizer_layout": list(self.replicas.optimizer_layout),
            "optimizer_settings": self.optimizer_settings,
            "lr_scheduler": self.lr_scheduler.state_dict(),
            "schedule": self.schedule.state_dict() if needs_feedback(self.schedule) else None,
            "current": asdict(self.current),
        }
        if quantities := self.replicas.quantities.state_dict():
            state["quantities"] = quantities
        if self.replicas.unscored:
            # Readers of the mean replica may not have the code of the algorithm.
            state["unscored"] = self.replicas.unscored
        return state

    def load_state_dict(self, state: Mapping[str, Any], epoch: int) -> None:
        """Continue bit for bit where `state_dict` was taken.

        Args:
            state: what `state_dict` returned.
            epoch: the epochs that were done then.
        """
        self.replicas.load_state_dict(state["replicas"])
        self.replicas.quantities.load_state_dict(state.get("quantities", ()))
        self.optimizer_settings = state["optimizer_settings"]
        self.lr_scheduler.load_state_dict(state["lr_scheduler"])
        if needs_feedback(self.schedule):
            self.schedule.load_state_dict(state["schedule"])
        self.epoch = epoch
        self.current = EpochState.read(state["current"])
