"""Adaptive periodic averaging: average all models often at first, and less often once they stay close together.

Every step computes `x <- x + u(x, g)`. After p steps, the replicas measure `S = mean_i |x_i - mean|^2`, average with
`x <- 11^T/n x`, and adapt the period, which is always at least 1:

`p <- p + 1` if `S < low lr C`, and `p <- p - 1` if `S > high lr C`

C is the mean of S/lr over the averages in the first `initial` steps, during which p is fixed. This rule is our
interpretation of the paper. W is not used.

Memory: no extra copies. Communication per rank and average: `2 (n - 1)/n` times the model size.

Source: Jiang and Agrawal, Adaptive Periodic Averaging: A Practical Approach to Reducing Communication in Distributed
Learning (2020), arXiv:2007.06134.
"""

from __future__ import annotations

from typing import NamedTuple

from hvd_gossip.algorithms.base import Algorithm, LocalOptimizer, copies
from hvd_gossip.algorithms.learning_rates import max_rate
from hvd_gossip.algorithms.requirements import Capabilities
from hvd_gossip.mixing.base import Buffers, Mixer, mean_scalar
from hvd_gossip.mixing.kernels.updates import subtract
from hvd_gossip.utils.option_checks import check_integer, check_range

__all__ = ["AdaptivePeriod"]


class State(NamedTuple):
    """The state of adaptive periodic averaging.

    Attributes:
        period: p.
        steps_since_average: local steps since the last average.
        ratio_sum: the sum of S/lr over the averages that C is the mean of.
        ratio_count: the number of these averages.
    """

    period: int
    steps_since_average: int
    ratio_sum: float
    ratio_count: int


class AdaptivePeriod(Algorithm):
    """Local SGD whose period adapts to the distance between the replicas.

    Args:
        period: the initial period p, in steps.
        initial: the number of steps before p starts to adapt.
        low: p grows if S is below `low lr C`.
        high: p shrinks if S is above `high lr C`.

    Raises:
        ValueError: an option is out of range.
    """

    name = "adaptive_period"
    capabilities = Capabilities(
        mixes_parameters=True,
        shares_state=True,
        has_state_per_parameter=True,
        supports_shards=False,
    )
    averages_globally = True

    def __init__(self, period: int = 4, initial: int = 100, low: float = 0.7, high: float = 1.3) -> None:
        self.period = check_integer("period", period, algorithm=self.name)
        self.initial = check_integer("initial", initial, algorithm=self.name)
        self.low = check_range("low", low, 0, 1, algorithm=self.name)
        self.high = check_range("high", high, 1, 1e6, algorithm=self.name)

    def averaged_steps(self, step_count: int, state: State) -> int:
        return step_count - state.steps_since_average

    def init(self, x: Buffers) -> State:
        return State(self.period, 0, 0.0, 0)

    def step(self, x: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        local.update()
        if state.steps_since_average + 1 < state.period:
            return state._replace(steps_since_average=state.steps_since_average + 1)
        before = copies(x)
        mixer.allreduce_mean(x)
        changes = [subtract(b, old, out=old) for b, old in zip(x, before, strict=True)]
        distance = mean_scalar(mixer, local.dot(changes, changes).squeeze(-1))
        rate = max_rate(local.learning_rates())
        return self._adapt(state._replace(steps_since_average=0), distance, rate, local.step_index)

    def _adapt(self, state: State, distance: float, rate: float, step_index: int) -> State:
        """Return the state with the next period, given S at an average."""
        if step_index < self.initial:
            if not rate:
                return state
            return state._replace(ratio_sum=state.ratio_sum + distance / rate, ratio_count=state.ratio_count + 1)
        expected = rate * state.ratio_sum / max(1, state.ratio_count)
        grows, shrinks = distance < self.low * expected, distance > self.high * expected
        return state._replace(period=max(1, state.period + grows - shrinks))
