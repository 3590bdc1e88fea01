"""DecentLaM: decentralized momentum SGD without the bias that momentum adds to D-PSGD.

`g' = (x - W (x - lr g))/lr`, then the local optimizer's step with g' in place of g; SGD with momentum b makes of it
`m <- b m + g'`, `x <- x - lr m`

Averaging is part of the gradient, so momentum runs over both. Where the rate is 0 the gradient stays as it is. Needs W
symmetric. Keeps nothing between steps. Sends, for each step and rank, the model once to each out-neighbor.
Source: Yuan et al., DecentLaM: Decentralized Momentum SGD for Large-batch Deep Training (2021), arXiv:2104.11981.
"""

from __future__ import annotations

from hvd_gossip.algorithms.base import Algorithm, LocalOptimizer, State
from hvd_gossip.algorithms.learning_rates import divide_by_rate
from hvd_gossip.algorithms.requirements import Capabilities, Requirements
from hvd_gossip.mixing.base import Buffers, Mixer

__all__ = ["DecentLaM"]


class DecentLaM(Algorithm):
    """Momentum SGD whose gradient includes the average; the momentum is the local optimizer's."""

    name = "decentlam"
    requirements = Requirements(symmetric=True, doubly_stochastic=True)
    capabilities = Capabilities(uses_gradient=True)

    def transform_gradient(self, x: Buffers, g: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        rates = local.learning_rates()
        mixed = [b - rate * d for b, d, rate in zip(x, g, rates, strict=True)]
        mixer.mix(mixed)
        for b, d, m, rate in zip(x, g, mixed, rates, strict=True):
            d.copy_(divide_by_rate(b - m, rate, d))
        return state

    def step(self, x: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        local.update()
        return state
