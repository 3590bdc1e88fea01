"""The size of the groups, the period between averages and their delay, as a function of the excess loss.

A delayed average leaves the replicas a whole local step apart. Along sharp directions of the loss, that distance can
grow several times in each step, faster than a measurement comes back. So delays begin like TCP's slow start: a blocking
average ends each *run* of delayed ones, and runs get longer only while the excess loss at their end is small.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, NamedTuple

from hvd_gossip.mixing.kernels import packed_squares

__all__ = ["Controller", "ControllerState", "Groups"]

WINDOW = 4
"""Measurements that a decision is based on."""
ALARM = 4.0
"""A single measurement of this many times the limit enlarges the groups without waiting for the others."""
DRIFT_WEIGHT = 4.0
"""With non-IID data each replica fits its own shard, which subtracts from the estimate of the excess loss. A negative
estimate is what remains after that drift has hidden all of the excess, so its magnitude counts this many times."""
USUAL_PROGRESS = 3.0
"""The decrease that the samples show, to first order, of a cross-entropy that is trained from scratch."""
USUAL_LOSS = 1.5
"""At this loss, the default tolerance is 1 % of the loss. Below it, the limit shrinks."""
LOSS_EXPONENT = 1.5
"""The limit shrinks faster than the loss, because regressions with small losses have proved the most sensitive."""
LOSS_DECAY = 0.8
"""Per step, of the running mean of the loss."""
PROGRESS_DECAY = 0.995
"""Per step. The decrease of the loss is summed over about 200 steps, so that gradient noise cannot add up forever."""
DELAY_WEIGHT = 4.0
"""Averages stay delayed up to this many times the limit, since a blocking step costs far more than a larger group."""
DELAY_SPREAD = 0.7
"""What a delay adds to the excess loss, where pairs without a delay have 1."""
UNLIMITED_RUN = 16
"""Once runs may be this long, no blocking average ends them."""
REACTION_STEPS = 12
"""The most steps that an unlimited run goes on before a rise of the excess loss is measured and acted on."""
SHORT_RUN = 4
"""The length of runs after an unlimited one has slightly exceeded its limit."""


class Groups(NamedTuple):
    """The groups of one average, as the arguments of `GroupCycle.partition`."""

    round: int
    level: int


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
        delayed: the round and the level of the average that the last step has left to the next one, or None.
        run: the number of delayed averages since the last blocking one.
        max_run: the most that may be delayed in a row.
        first_ratio: the last excess loss after a single delayed average, as a multiple of the limit.
        loss: the recent magnitude of the loss, or 0 if it is not known.
        has_one_bit: whether the few-bit averages of an unlimited run send a single bit.
    """

    level: int = 0
    round: int = 0
    local_steps: int = 0
    window: list[float] = field(default_factory=list)
    progress: float = 0.0
    loss_scale: float = 0.0
    delayed: tuple[int, int] | None = None
    run: int = 0
    max_run: int = 0
    first_ratio: float = 0.0
    loss: float = 0.0
    has_one_bit: bool = False


class Controller:
    """Keeps the excess loss between half of a limit and the limit.

    The limit is the tolerance, which is meant for a cross-entropy. As long as the loss has never fallen by as much as
    that usually does, the limit is smaller in proportion. This protects losses of a small scale. Where the
    loss itself is known, the limit also shrinks with it, which protects losses that end far below their start.

    Args:
        sizes: the group size of each level from 0 on.
        tolerance: in units of the loss.
        max_period: the most steps from one average to the next.
        may_delay: whether an average may arrive after the next gradient has been computed.

    Attributes:
        rounds: whether the averages are few-bit averages.
        nodes: for those, the node of each replica, or nothing if each replica counts as a node.

    Example:
        >>> controller = Controller([2, 4, 8], tolerance=0.01)
        >>> controller.count_step()
        >>> for _ in range(4):
        ...     controller.observe(level=0, excess=0.015, decrease=5.0, steps=1)
        >>> controller.state.level
        1
    """

    rounds = False
    nodes: tuple[int, ...] = ()

    def __init__(self, sizes: Sequence[int], tolerance: float, max_period: int = 1, may_delay: bool = False) -> None:
        self.sizes = sizes
        self.may_delay = may_delay
        self._tolerance = tolerance
        self._max_period = max_period
        self._lowest = -(max_period - 1).bit_length()
        self.state = ControllerState()

    @property
    def _highest(self) -> int:
        return len(self.sizes) - 1

    @property
    def bits(self) -> int | None:
        """The number of bits of this step's average, or None if it is no few-bit average."""
        return None

    @property
    def square_bits(self) -> int:
        """The number of bits of this step's squared gradients."""
        return packed_squares.BITS

    @property
    def delays_squares(self) -> bool:
        """Whether this step leaves the mean of its squared gradients to the next step, if the optimizer allows it."""
        return self.delays

    @property
    def level(self) -> int:
        """The level of this step; a loaded state may come from a job that had other levels."""
        highest = self._highest
        # The first average includes all replicas, since a script may start them from different parameters.
        return min(max(self.state.level, self._lowest), highest) if self.state.round else highest

    @property
    def group_size(self) -> int:
        """The number of ranks in the largest group."""
        return self.size_of(self.level)

    def size_of(self, level: int) -> int:
        """Return the number of ranks in the largest group of a level."""
        return self.sizes[min(max(0, level), len(self.sizes) - 1)]

    @property
    def period(self) -> int:
        """The number of steps from one average to the next."""
        return self._period_of(self.level)

    def _period_of(self, level: int) -> int:
        return min(self._max_period, 1 << max(0, -level))

    def _spread(self, level: int) -> float:
        """Return a number that the excess loss of a level is roughly proportional to."""
        return self._period_of(level) / max(1, self.size_of(level) - 1) + DELAY_SPREAD * bool(self._max_run)

    @property
    def averages(self) -> bool:
        """Whether this step ends with an average."""
        return self.state.local_steps + 1 >= self.period

    @property
    def _max_run(self) -> int:
        # A loaded state may come from a job that delayed its averages.
        return self.state.max_run if self.may_delay else 0

    @property
    def lets_ranks_drift(self) -> bool:
        """Whether ranks may be more than a step apart, so that measurements need longer to arrive."""
        return self.may_delay

    @property
    def delays(self) -> bool:
        """Whether this step leaves its average to the next step."""
        return self.averages and (self.state.run < self._max_run or self._max_run >= UNLIMITED_RUN)

    @property
    def averages_now(self) -> bool:
        """Whether this step ends with an average that is not delayed."""
        return self.averages and not self.delays

    @property
    def ends_run(self) -> bool:
        """Whether this step's gradient is the last of a run, where the replicas are furthest apart."""
        return self.state.run > 0 and self.averages_now

    @property
    def groups(self) -> Groups:
        """The groups of this step's average."""
        return Groups(self.state.round, max(0, self.level))

    @property
    def delayed_groups(self) -> Groups | None:
        """The groups of the average that the last step has left to this one, or None."""
        return Groups(*self.state.delayed) if self.state.delayed else None

    def end_delay(self) -> None:
        """Note that the delayed average has been applied."""
        self.state.delayed = None

    @property
    def unaveraged_steps(self) -> int:
        """The most steps that no average has followed yet."""
        return self._max_period if self.state.delayed else self.state.local_steps

    def count_step(self) -> None:
        """Advance to the next step."""
        # Checkpoints hold plain tuples.
        self.state.delayed = (*self.groups,) if self.delays else None
        if self.averages:
            self.state.run = self.state.run + 1 if self.state.delayed else 0
            self.state.round += 1
            self.state.local_steps = 0
        else:
            self.state.local_steps += 1

    def observe(self, level: int, excess: float, decrease: float, steps: int, run: int = 0, loss: float = 0.0) -> None:
        """Take a measurement into account, and change the level if it calls for that.

        Args:
            level: of the step that was measured.
            excess: the excess loss in that step.
            decrease: of the loss of the mean model in that step, to first order.
            steps: the number of steps that the measurement stands for.
            run: the number of delayed averages that preceded that step.
            loss: the mean magnitude of the replicas' losses in that step, or 0 if it is not known.
        """
        state = self.state
        state.progress = PROGRESS_DECAY**steps * state.progress + steps * decrease
        state.loss_scale = max(state.loss_scale, abs(state.progress))
        limit = self._tolerance * min(1.0, state.loss_scale / USUAL_PROGRESS)
        if loss:
            state.loss += (loss - state.loss) * (1 - LOSS_DECAY**steps if state.loss else 1.0)
            limit = min(limit, self._tolerance * (state.loss / USUAL_LOSS) ** LOSS_EXPONENT)
        if 0 < self._max_run < UNLIMITED_RUN:
            self._adjust_run(run, ratio_of([excess], limit))
            return
        if level != self.level or bool(run) != bool(self._max_run):
            return
        state.window.append(excess)
        ratio = ratio_of(state.window, limit)
        alarm = ALARM * (DELAY_WEIGHT if self._max_run else 1)
        if len(state.window) < WINDOW * math.ceil(self.period / WINDOW) and ratio * len(state.window) <= alarm:
            return
        state.window = []
        if not (self.may_delay and self._switch_delay(ratio)):
            self._adjust_level(ratio)

    def _adjust_level(self, ratio: float) -> None:
        """Choose the next level, given the excess loss over the limit."""
        level = self.level
        if ratio > 1:
            highest = self._highest
            enough = (up for up in range(level + 1, highest) if ratio * self._spread(up) <= self._spread(level))
            self.state.level = next(enough, highest)
        elif ratio < 0.5:
            self.state.level = max(self._lowest, level - 1)

    def _switch_delay(self, ratio: float) -> bool:
        """Begin with delays, or end an unlimited run, if the excess loss calls for it; return whether it does."""
        highest = self._highest
        if self._max_run:
            with_all_ranks = ratio * self._spread(highest) / self._spread(self.level)
            if with_all_ranks <= DELAY_WEIGHT:
                return False
            self.state.max_run = SHORT_RUN if with_all_ranks < 2 * DELAY_WEIGHT else 0
        else:
            # A single group has no excess loss from which that of a delay could be predicted.
            is_predicted = self.level < highest or not highest
            if not is_predicted or ratio * DELAY_SPREAD > DELAY_WEIGHT * self._spread(self.level):
                return False
            self.state.max_run = 1
        self.state.level = highest
        return True

    def _adjust_run(self, run: int, ratio: float) -> None:
        """Let runs be longer than a measured one whose excess loss was small, and else make them shorter."""
        state = self.state
        if not run:
            return
        if run == 1:
            state.first_ratio = ratio
        if ratio > DELAY_WEIGHT:
            state.max_run = min(state.max_run, run - 1 if ratio < 2 * DELAY_WEIGHT else 0)
            return
        longer = run + 1 + run // 2
        added = longer - run if longer < UNLIMITED_RUN else REACTION_STEPS
        # With little gradient noise, the excess loss can be tiny and yet grow exponentially along a run.
        growth = ratio / state.first_ratio if state.first_ratio else 1.0
        if ratio * min(growth, 1e12) ** (added / max(1, run - 1)) <= ALARM * DELAY_WEIGHT:
            state.max_run = max(state.max_run, longer)

    def state_dict(self) -> dict[str, Any]:
        """Return the state."""
        return asdict(self.state) | ({"rounds": True} if self.rounds else {})

    def continues(self, state: Mapping[str, Any] | None) -> bool:
        """Return whether a state was saved before the first average, or by this kind of controller."""
        return not state or not state["round"] or state.get("rounds", False) == self.rounds

    def load_state_dict(self, state: Mapping[str, Any] | None) -> None:
        """Continue where `state_dict` was taken. After another kind of controller, begin at the highest level."""
        self.state = ControllerState(**{k: copy.deepcopy(v) for k, v in (state or {}).items() if k != "rounds"})
        if not self.continues(state):
            self.state.level = self._highest
            self.state.window = []


def ratio_of(excesses: Sequence[float], limit: float) -> float:
    """Return the magnitude of the mean excess loss, as a multiple of the limit."""
    total = max(sum(excesses), -DRIFT_WEIGHT * sum(excesses))
    return total / len(excesses) / limit if limit else 0.0
