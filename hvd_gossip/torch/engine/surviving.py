"""The steps of a distributed optimizer whose ranks go on when others die."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hvd_gossip.comm.collectives.joined_steps import announce_step, tentative_step
from hvd_gossip.mean_gradients.votes import Call
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.torch.engine.base import Closure, Update
from hvd_gossip.torch.engine.gradient_probe import Clip
from hvd_gossip.torch.engine.loaded_state import leader_of
from hvd_gossip.torch.engine.replica_copy import copy_replica
from hvd_gossip.torch.engine.runner import OptimizerRunner

__all__ = ["SurvivingRunner"]


class SurvivingRunner(OptimizerRunner):
    """Recovers after a step in which an exchange has failed; see `OptimizerRunner` for the arguments.

    The ranks that are left average from the first step on that none of them has taken. A replica that is behind takes
    its missing steps alone. All make the algorithm's state anew when they meet, so that what it says of their sum holds
    again.
    """

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        # Both a recovery and `join` rely on step counts that mean the same on all ranks.
        self.awaits_first_step = self._world.size > 1
        self._lost_traffic = Traffic()

    def _synchronize_in_step(self) -> None:
        # A rank that has joined cannot take part in an operation while it waits in a step.
        with tentative_step(self._number, self.step_count + 1):
            super()._synchronize_in_step()

    def _meet(self, call: Call) -> None:
        if self.step_count >= self.rejoin_step:
            super()._meet(call)

    def clip_together(self, clip: Clip) -> None:
        if self.step_count >= self.rejoin_step:
            super().clip_together(clip)

    def _take_step(self, update: Update, closure: Closure | None) -> Any:
        announce_step(self._number, self.step_count + 1)
        recovery = self._world.recovery
        assert recovery is not None
        shares_gradients = self.shares_gradients or self.algorithm.centralized
        if shares_gradients and self.step_count < self.rejoin_step:
            # This replica is the most advanced one already.
            self.step_count += 1
            return None

        def update_unless_failed(*arguments: Closure) -> Any:
            # A gradient that was not averaged everywhere would let equal replicas part.
            return None if recovery.has_failed and shares_gradients else update(*arguments)

        result = super()._take_step(update_unless_failed, closure)
        recovery.repair()
        return result

    def _follow_script(self) -> None:
        self.mixer.is_alone = self.step_count < self.rejoin_step
        if self.rejoin_step and not self.mixer.is_alone:
            self.rejoin_step = 0
            self.engine.reset_state()
        super()._follow_script()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        has_caught_up = self.step_count >= self.rejoin_step
        super().load_state_dict(state)
        if has_caught_up:
            # After a rollback, the steps before the failure are not this rank's to make up for.
            self.rejoin_step = min(self.rejoin_step, self.step_count)

    @property
    def traffic(self) -> Traffic:
        return self.methods.traffic.plus(self._lost_traffic)

    def recover(self) -> None:
        """Continue with the ranks that are left, which all call this."""
        steps = self._world.allgather(self.step_count)
        self.rejoin_step = max(steps)
        if self.methods.running.algorithm.centralized:
            self.engine.show_common_model()
            copy_replica(self._world, self.optimizer, self.parameters.tensors, leader_of(steps))
        traffic = self.traffic
        self.methods.drop_closed_engines()
        try:
            self.engine.recover()
            self._connect_monitor()
        finally:
            self._lost_traffic = traffic.since(self.engine.traffic)
