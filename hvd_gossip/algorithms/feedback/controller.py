"""The controller turns measurements of the excess loss into a plan for each step."""

from __future__ import annotations

import copy
import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields
from typing import Any, NamedTuple

from hvd_gossip.algorithms.feedback.delays import ALARM, DELAY_WEIGHT
from hvd_gossip.algorithms.feedback.gain import PROGRESS_DECAY
from hvd_gossip.algorithms.feedback.ladders import BitLadder, Ladder

__all__ = ["Controller", "Groups", "Plan"]

WINDOW = 4
"""Measurements that a decision is based on."""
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
LAG = 2
"""Steps from a measurement to its use."""
DELAYED_LAG = 4
"""The same where ranks may be more than a step apart, since the sum advances only inside MPI."""
BLOCKING_ROUNDS = 30
"""After so many few-bit averages, one step weighs little in a second moment, and blocking steps delay their squares.
Until then, replicas that share squares delay nothing: Adam's first steps are its least stable ones."""


class Groups(NamedTuple):
    """The groups of one average.

    Attributes:
        round: the number of earlier averages.
        level: selects the size of the groups in `GroupCycle.partition`.
        size: the number of ranks in the largest group.
    """

    round: int
    level: int
    size: int


class Plan(NamedTuple):
    """What all replicas do in one step.

    Attributes:
        arriving: the groups of the average that the last step has left to this one, or None.
        groups: those of the next average.
        period: the number of steps from one average to the next.
        bits: of each value in the next average, or None if it is exact.
        averages: whether this step starts the next average.
        is_delayed: whether it leaves that average to the next step.
        delays_squares: whether it leaves the mean of its squared gradients to the next step, if the optimizer allows.
        ends_run: whether its gradient is the last of a run of delays, where the replicas are furthest apart.
    """

    arriving: Groups | None
    groups: Groups
    period: int
    bits: int | None
    averages: bool
    is_delayed: bool
    delays_squares: bool
    ends_run: bool

    @property
    def averages_now(self) -> bool:
        """Whether this step ends with an average that is not delayed."""
        return self.averages and not self.is_delayed


@dataclass
class ControllerState:
    """What a controller remembers; it is the same on all ranks.

    Attributes:
        level: the rung of the ladder, under the name that checkpoints have for it.
        round: the number of averages so far.
        local_steps: the number of steps since the last average.
        window: the measured excess losses since the last decision.
        progress: the recent decrease of the loss.
        loss_scale: the largest progress so far.
        delayed: the round and the group level of the average that the last step has left to the next one, or None.
        loss: the recent magnitude of the loss, or 0 if it is not known.
    """

    level: int = 0
    round: int = 0
    local_steps: int = 0
    window: list[float] = field(default_factory=list)
    progress: float = 0.0
    loss_scale: float = 0.0
    delayed: tuple[int, int] | None = None
    loss: float = 0.0


class Controller:
    """Keeps the excess loss between half of a limit and the limit.

    The limit is the tolerance, which is meant for a cross-entropy. As long as the loss has never fallen by as much as
    that usually does, the limit is smaller in proportion. This protects losses of a small scale. Where the
    loss itself is known, the limit also shrinks with it, which protects losses that end far below their start.

    Args:
        ladder: the settings to choose from, with the policy for delays.
        tolerance: in units of the loss.
        nodes: the node of each replica, or nothing if each replica counts as a node.

    Attributes:
        plan: for the current step.

    Example:
        >>> from hvd_gossip.algorithms.feedback.delays import Delays
        >>> from hvd_gossip.algorithms.feedback.ladders import GroupLadder
        >>> controller = Controller(GroupLadder([2, 4, 8], 1, Delays(False)), tolerance=0.01)
        >>> controller.count_step()
        >>> for _ in range(4):
        ...     controller.observe(rung=0, excess=0.015, decrease=5.0, steps=1)
        >>> controller.plan.groups
        Groups(round=1, level=1, size=4)
    """

    def __init__(self, ladder: Ladder, tolerance: float, nodes: tuple[int, ...] = ()) -> None:
        self.delays = ladder.delays
        self.rounds = isinstance(ladder, BitLadder)
        self.state = ControllerState()
        self._ladder = ladder
        self._tolerance = tolerance
        self.resize(ladder.sizes, nodes)

    def resize(self, sizes: Sequence[int], nodes: tuple[int, ...]) -> None:
        """Go on with other replicas, which can form groups of these sizes."""
        self._ladder.sizes = sizes
        # Only few-bit averages take the mean of each node first.
        self.nodes = nodes if self.rounds else ()
        self._make_plan()

    @property
    def rung(self) -> int:
        """The rung of this step. A loaded state may come from a job that had another ladder."""
        ladder = self._ladder
        if not self.state.round:
            # The first average includes all replicas, since a script may start them from different parameters.
            return ladder.highest
        return min(max(self.state.level, ladder.lowest), ladder.highest)

    def _make_plan(self) -> None:
        state = self.state
        setting = self._ladder.setting(self.rung)
        averages = state.local_steps + 1 >= setting.period
        is_delayed = averages and self.delays.includes_next
        arriving = None
        if state.delayed:
            arriving = Groups(*state.delayed, self._ladder.setting(state.delayed[1]).group_size)
        has_settled = self.rounds and self.delays.is_allowed and state.round >= BLOCKING_ROUNDS
        self.plan = Plan(
            arriving=arriving,
            groups=Groups(state.round, setting.group_level, setting.group_size),
            period=setting.period,
            bits=setting.bits,
            averages=averages,
            is_delayed=is_delayed,
            delays_squares=is_delayed or has_settled,
            ends_run=averages and not is_delayed and self.delays.run > 0,
        )

    @property
    def lag(self) -> int:
        """The number of steps from a measurement to its use."""
        lets_ranks_drift = self.delays.are_unlimited if self.rounds else self.delays.is_allowed
        return DELAYED_LAG if lets_ranks_drift else LAG

    @property
    def unaveraged_steps(self) -> int:
        """The most steps that no average has followed yet."""
        return self._ladder.max_period if self.state.delayed else self.state.local_steps

    def require_precision(self) -> None:
        """Let later plans take at least 4 bits, because the replicas share their second moments or clip."""
        self._ladder.has_squares = True

    def end_delay(self) -> None:
        """Note that the delayed average has been applied, so that a step which fails later does not apply it again."""
        self.state.delayed = None
        self.plan = self.plan._replace(arriving=None)

    def count_step(self) -> None:
        """Advance to the next step."""
        state = self.state
        groups = self.plan.groups
        # Checkpoints hold plain tuples.
        state.delayed = (groups.round, groups.level) if self.plan.is_delayed else None
        if self.plan.averages:
            self.delays.count_average()
            state.round += 1
            state.local_steps = 0
        else:
            state.local_steps += 1
        self._make_plan()

    def observe(self, rung: int, excess: float, decrease: float, steps: int, run: int = 0, loss: float = 0.0) -> None:
        """Take a measurement into account, and change the plan if it calls for that.

        Args:
            rung: of the step that was measured.
            excess: the excess loss in that step.
            decrease: of the loss of the mean model in that step, to first order.
            steps: the number of steps that the measurement stands for.
            run: the number of delayed averages that preceded that step.
            loss: the mean magnitude of the replicas' losses in that step, or 0 if it is not known.
        """
        limit = self._update_limit(decrease, steps, loss)
        delays = self.delays
        had_delays = delays.have_begun
        ratio = ratio_of([excess], limit)
        if had_delays and not delays.are_unlimited:
            delays.adjust(run, ratio)
        elif rung == self.rung and bool(run) == had_delays:
            self.state.window.append(excess)
            ratio = ratio_of(self.state.window, limit)
            self._decide(ratio)
        if had_delays and not delays.have_begun:
            delays.back_off(ratio, self.state.round)
        self._make_plan()

    def _update_limit(self, decrease: float, steps: int, loss: float) -> float:
        state = self.state
        state.progress = PROGRESS_DECAY**steps * state.progress + steps * decrease
        state.loss_scale = max(state.loss_scale, abs(state.progress))
        limit = self._tolerance * min(1.0, state.loss_scale / USUAL_PROGRESS)
        if not loss:
            return limit
        state.loss += (loss - state.loss) * (1 - LOSS_DECAY**steps if state.loss else 1.0)
        return min(limit, self._tolerance * (state.loss / USUAL_LOSS) ** LOSS_EXPONENT)

    def _decide(self, ratio: float) -> None:
        """Change the delays or the rung, once the window is full or its excess loss is alarming."""
        state = self.state
        ladder = self._ladder
        alarm = ALARM * (DELAY_WEIGHT if self.delays.have_begun else 1)
        is_full = len(state.window) >= WINDOW * math.ceil(self.plan.period / WINDOW)
        if not is_full and ratio * len(state.window) <= alarm:
            return
        state.window = []
        ladder.observe(self.rung, ratio)
        with_delays = ladder.predict_delays(self.rung, ratio)
        is_early = self.rounds and ladder.has_squares and state.round < BLOCKING_ROUNDS and not self.delays.have_begun
        if with_delays is not None and not is_early and self.delays.switch(with_delays):
            state.level = ladder.delayed_rung
        else:
            state.level = ladder.next_rung(self.rung, ratio)

    def state_dict(self) -> dict[str, Any]:
        """Return the state."""
        state = asdict(self.state) | self.delays.state_dict() | {"has_one_bit": self._ladder.has_one_bit}
        return state | ({"rounds": True, "has_squares": self._ladder.has_squares} if self.rounds else {})

    def continues(self, state: Mapping[str, Any] | None) -> bool:
        """Return whether a state was saved before the first average, or with the same kind of averages."""
        return not state or not state["round"] or state.get("rounds", False) == self.rounds

    def load_state_dict(self, state: Mapping[str, Any] | None) -> None:
        """Continue where `state_dict` was taken. After the other kind of averages, begin on the highest rung."""
        state = state or {}
        names = state.keys() & {entry.name for entry in fields(ControllerState)}
        self.state = ControllerState(**{name: copy.deepcopy(state[name]) for name in names})
        self.delays.load_state_dict(state)
        self._ladder.has_one_bit = state.get("has_one_bit", False)
        self._ladder.has_squares = state.get("has_squares", False)
        if not self.continues(state):
            self.state.level = self._ladder.highest
            self.state.window = []
        self._make_plan()


def ratio_of(excesses: Sequence[float], limit: float) -> float:
    """Return the magnitude of the mean excess loss, as a multiple of the limit."""
    total = max(sum(excesses), -DRIFT_WEIGHT * sum(excesses))
    return total / len(excesses) / limit if limit else 0.0
