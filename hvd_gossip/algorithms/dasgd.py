"""DaSGD: local SGD with delayed averaging, which overlaps communication with computation.

Every step computes `x <- x + u(x, g)`. Every `period` steps, the replicas start to compute the average m of all models.
They apply it `delay` steps later, after that step's update:

`x <- xi x + (1 - xi) m`

With delay = 0 and xi = 0, this is local SGD. W is not used.

Memory: one copy of the model. Communication per rank and period: `2 (n - 1)/n` times the model size.

Source: Zhou et al., DaSGD: Squeezing SGD Parallelization Performance in Distributed Training Using Delayed Averaging
(2020), arXiv:2006.00441 (period 4, delay 1, xi = 0.25 in the authors' script).
"""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

from torch import Tensor

from hvd_gossip.algorithms.base import Algorithm, LocalOptimizer, assign, copies
from hvd_gossip.algorithms.requirements import Capabilities
from hvd_gossip.mixing.base import Average, Buffers, Mixer, average_later, finish_later
from hvd_gossip.mixing.kernels.updates import lerp
from hvd_gossip.mixing.writes import Write
from hvd_gossip.utils.option_checks import check_integer, check_range

__all__ = ["DaSGD", "LateGlobalAverage", "State"]


class State(NamedTuple):
    """The state of a `LateGlobalAverage`.

    Attributes:
        pending_average: the mean of all models until it is applied, else nothing.
    """

    pending_average: list[Tensor]


class LateGlobalAverage(Algorithm):
    """An algorithm whose only state is a mean of all models, which a later step applies."""

    averages_globally = True

    def init(self, x: Buffers) -> State:
        return State([])

    def keeps_parameters(self, state: State) -> bool:
        return bool(state.pending_average)

    def follow(self, write: Write, state: State) -> None:
        write.apply(state.pending_average)


class DaSGD(LateGlobalAverage):
    """Local SGD with delayed averaging.

    Args:
        period: the number of steps between averages.
        delay: the number of steps between starting an average and applying it. Must be less than `period`.
        xi: the weight of a replica's own model when the average is applied.

    Raises:
        ValueError: an option is out of range.
    """

    name = "dasgd"
    capabilities = Capabilities(averages_later=True, shares_state=True, has_state_per_parameter=True)

    def __init__(self, period: int = 4, delay: int = 1, xi: float = 0.25) -> None:
        self.period = check_integer("period", period, algorithm=self.name)
        self.delay = check_integer("delay", delay, minimum=0, algorithm=self.name)
        self.xi = check_range("xi", xi, 0, 1, algorithm=self.name)
        if self.delay >= self.period:
            raise ValueError(
                f"algorithm 'dasgd': delay must be less than period, but got delay = {delay} and period = {period}."
            )

    def averaged_steps(self, step_count: int, state: State) -> int:
        return max(0, step_count - self.delay) // self.period * self.period

    def step(self, x: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        local.update()
        steps = local.step_index + 1
        if steps % self.period == 0:
            state = State(copies(x))
            average_later(mixer, Average(state.pending_average, is_global=True), partial(assign, state.pending_average))
        if state.pending_average and steps % self.period == self.delay:
            finish_later(mixer)
            for b, m in zip(x, state.pending_average, strict=True):
                lerp(b, m, 1 - self.xi, out=b)
            state = State([])
        return state
