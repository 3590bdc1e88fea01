"""The size of the groups, and the period between averages, as a function of the excess loss."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field

__all__ = ["Controller", "ControllerState"]

WINDOW = 4
"""Measurements that a decision is based on."""
ALARM = 4.0
"""A single measurement of this many times the limit enlarges the groups without waiting for the others."""
DRIFT_WEIGHT = 4.0
"""With non-IID data each replica fits its own shard, which subtracts from the estimate of the excess loss. A negative
estimate is what remains after that drift has hidden all of the excess, so its magnitude counts this many times."""
USUAL_PROGRESS = 3.0
"""The decrease that the samples show, to first order, of a cross-entropy that is trained from scratch."""
PROGRESS_DECAY = 0.995
"""Per step. The decrease of the loss is summed over about 200 steps, so that gradient noise cannot add up forever."""


@dataclass
class ControllerState:
    """What a controller remembers; it is the same on all ranks.

    Attributes:
        level: 0 for pairs, and one more for each doubling of the groups; -1, -2, … for each doubling of the period.
        round: the number of averages so far.
        local_steps: the number of steps since the last average.
        window: the measured excess losses since the last decision.
        progress: the recent decrease of the loss.
        loss_scale: the largest progress so far.
    """

    level: int = 0
    round: int = 0
    local_steps: int = 0
    window: list[float] = field(default_factory=list)
    progress: float = 0.0
    loss_scale: float = 0.0


class Controller:
    """Keeps the excess loss between half of a limit and the limit.

    The limit is the tolerance, which is meant for a cross-entropy. As long as the loss has never fallen by as much as
    that usually does, the limit is smaller in proportion. This protects losses of a small scale.

    Args:
        sizes: the group size of each level from 0 on.
        tolerance: in units of the loss.
        max_period: the most steps from one average to the next.

    Example:
        >>> controller = Controller([2, 4, 8], tolerance=0.01)
        >>> controller.count_step()
        >>> for _ in range(4):
        ...     controller.observe(level=0, excess=0.015, decrease=5.0, steps=1)
        >>> controller.state.level
        1
    """

    def __init__(self, sizes: Sequence[int], tolerance: float, max_period: int = 1) -> None:
        self.sizes = sizes
        self._tolerance = tolerance
        self._max_period = max_period
        self._lowest = -(max_period - 1).bit_length()
        self.state = ControllerState()

    @property
    def level(self) -> int:
        """The level of this step; a loaded state may come from a job that had other levels."""
        highest = len(self.sizes) - 1
        # The first average includes all replicas, since a script may start them from different parameters.
        return min(max(self.state.level, self._lowest), highest) if self.state.round else highest

    @property
    def group_size(self) -> int:
        """The number of ranks in the largest group."""
        return self.sizes[max(0, self.level)]

    @property
    def period(self) -> int:
        """The number of steps from one average to the next."""
        return self._period_of(self.level)

    def _period_of(self, level: int) -> int:
        return min(self._max_period, 1 << max(0, -level))

    def _spread(self, level: int) -> float:
        """Return a number that the excess loss of a level is roughly proportional to."""
        return self._period_of(level) / max(1, self.sizes[max(0, level)] - 1)

    @property
    def averages(self) -> bool:
        """Whether this step ends with an average."""
        return self.state.local_steps + 1 >= self.period

    def count_step(self) -> None:
        """Advance to the next step."""
        if self.averages:
            self.state.round += 1
            self.state.local_steps = 0
        else:
            self.state.local_steps += 1

    def observe(self, level: int, excess: float, decrease: float, steps: int) -> None:
        """Take a measurement into account, and change the level if it calls for that.

        Args:
            level: of the step that was measured.
            excess: the excess loss in that step.
            decrease: of the loss of the mean model in that step, to first order.
            steps: the number of steps that the measurement stands for.
        """
        state = self.state
        state.progress = PROGRESS_DECAY**steps * state.progress + steps * decrease
        state.loss_scale = max(state.loss_scale, abs(state.progress))
        if level != self.level:
            return
        state.window.append(excess)
        limit = self._tolerance * min(1.0, state.loss_scale / USUAL_PROGRESS)
        total = max(sum(state.window), -DRIFT_WEIGHT * sum(state.window))
        if len(state.window) < WINDOW * math.ceil(self.period / WINDOW) and total <= ALARM * limit:
            return
        ratio = total / len(state.window) / limit if limit else 0.0
        state.window = []
        if ratio > 1:
            highest = len(self.sizes) - 1
            enough = (up for up in range(level + 1, highest) if ratio * self._spread(up) <= self._spread(level))
            state.level = next(enough, highest)
        elif ratio < 0.5:
            state.level = max(self._lowest, level - 1)
