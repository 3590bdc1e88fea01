"""Push-DIGing: gradient tracking with push-sum, exact on any strongly connected directed or time-varying graph.

`y <- P y + g(t) - g(t-1)`, starting from y = g(0)

`z <- P (z + u(x, y))`, `w <- P w`, `x = z/w`, starting from w = 1

P is the column-stochastic matrix of push-sum, so the sum of y always equals the sum of g. The update uses y instead of
the gradient. For plain SGD, it is `z <- P (z - lr y)`.

Memory: two copies of the gradient. Communication per rank and step: twice the model size plus 8 bytes to each
out-neighbor.

Source: Nedić, Olshevsky and Shi, Achieving Geometric Convergence for Distributed Optimization over Time-Varying Graphs
(2016), arXiv:1607.03218 (algorithm 2).
"""

from __future__ import annotations

from typing import NamedTuple

from hvd_gossip.algorithms import gradient_tracking, push_sum
from hvd_gossip.algorithms.base import Algorithm, LocalOptimizer
from hvd_gossip.algorithms.requirements import Capabilities
from hvd_gossip.graphs import Schedule
from hvd_gossip.mixing.base import Buffers, Mixer

__all__ = ["PushDIGing"]


class State(NamedTuple):
    """The state of Push-DIGing.

    Attributes:
        tracking: y and the last gradient.
        pushing: push-sum's weight w.
    """

    tracking: gradient_tracking.State
    pushing: push_sum.State


class PushDIGing(Algorithm):
    """Stochastic gradient push with gradient tracking."""

    name = "push_diging"
    capabilities = Capabilities(allows_compression=False)

    def __init__(self) -> None:
        self._tracking, self._push_sum = gradient_tracking.GradientTracking(), push_sum.PushSum()

    def prepare(self, schedule: Schedule) -> Schedule:
        """Return the schedule with column-stochastic weights on its edges."""
        return self._push_sum.prepare(schedule)

    def init(self, x: Buffers) -> State:
        return State(self._tracking.init(x), self._push_sum.init(x))

    def transform_gradient(self, x: Buffers, g: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        return state._replace(tracking=self._tracking.transform_gradient(x, g, local, mixer, state.tracking))

    def step(self, x: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        return state._replace(pushing=self._push_sum.step(x, local, mixer, state.pushing))
