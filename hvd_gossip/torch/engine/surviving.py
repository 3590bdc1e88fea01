"""The steps of a distributed optimizer whose ranks go on when others die."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from hvd_gossip.comm.collectives.joined_steps import announce_step, tentative_step
from hvd_gossip.comm.mixers.base import RankMixer
from hvd_gossip.comm.mixers.surviving import SurvivingMixer
from hvd_gossip.comm.transport.background_means import Guard
from hvd_gossip.torch.engine.equal_replicas import copy_replica
from hvd_gossip.torch.engine.runner import OptimizerRunner

__all__ = ["SurvivingRunner"]


class SurvivingRunner(OptimizerRunner):
    """Recovers after a step in which an exchange has failed; see `OptimizerRunner` for the arguments.

    The ranks that are left average from the first step on that none of them has taken. A replica that is behind takes
    its missing steps alone. All make the algorithm's state anew when they meet, so that what it says of their sum holds
    again.
    """

    mixer: SurvivingMixer

    def _needs_all_ranks(self) -> bool:
        # Both a recovery and `join` rely on step counts that mean the same on all ranks.
        return self._world.size > 1

    def start(self) -> None:
        # A rank that has joined cannot take part in an operation while it waits in a step.
        with tentative_step(self._number, self.step_count + 1):
            super().start()

    def synchronize(self, scale: float | None = None) -> None:
        with tentative_step(self._number, self.step_count + 1):
            super().synchronize(scale)

    def step(self, update: Callable[[], None]) -> None:
        announce_step(self._number, self.step_count + 1)
        recovery = self._world.recovery
        assert recovery is not None
        if self.shares_gradients and self.step_count < self.rejoin_step:
            # This replica is the most advanced one already.
            self.step_count += 1
            return
        # A gradient that was not averaged everywhere would let equal replicas part.
        super().step(lambda: None if recovery.has_failed and self.shares_gradients else update())
        recovery.repair()

    def begin_step(self) -> None:
        self.mixer.is_alone = self.step_count < self.rejoin_step
        if self.rejoin_step and not self.mixer.is_alone:
            self.rejoin_step = 0
            self.reset_state()
        super().begin_step()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        has_caught_up = self.step_count >= self.rejoin_step
        super().load_state_dict(state)
        if has_caught_up:
            # After a rollback, the steps before the failure are not this rank's to make up for.
            self.rejoin_step = min(self.rejoin_step, self.step_count)

    @property
    def _guard(self) -> Guard:
        return self.mixer.exchange

    def _is_replaced(self) -> bool:
        return bool(self.mixer.exchange(super()._is_replaced))

    def recover(self, mixer: RankMixer) -> None:
        """Go on with the mixer of the ranks that are left, which all call this."""
        # An average that was under way is dropped, on all ranks alike.
        self.pending.use(mixer)
        self._state.writes.disconnect()
        self._mean.forget()
        steps = self._world.allgather(self.step_count)
        self.rejoin_step = max(steps)
        if self.shares_gradients:
            copy_replica(self._world, self.optimizer, self.parameters.tensors, steps.index(max(steps)))
        self.replace_mixer(mixer)
        self._flatten(self.parameters.find_trained())
        self._follow_method()
        if self._rank_feedback:
            with self.resources.collect():
                self._rank_feedback.recover(self._guard)
