"""DecentLaM: decentralized momentum SGD without the bias that momentum adds to D-PSGD.

`g' = (x - W (x - lr g))/lr`

The local optimizer then steps with g' instead of g. For SGD with momentum b, this gives `m <- b m + g'` and
`x <- x - lr m`.

Averaging is part of the gradient, so momentum applies to both. If the learning rate is 0, the gradient is left
unchanged. Requires a symmetric W. On graphs that change, such as `random_ring`, a large momentum drives the replicas
apart at any learning rate, and a warning says so before the first step.

Memory: no extra copies. Communication per rank and step: the model to each out-neighbor.

Source: Yuan et al., DecentLaM: Decentralized Momentum SGD for Large-batch Deep Training (2021), arXiv:2104.11981.
"""

from __future__ import annotations

from hvd_gossip.algorithms.base import Algorithm, LocalOptimizer, State
from hvd_gossip.algorithms.learning_rates import divide_by_rate
from hvd_gossip.algorithms.requirements import Requirements
from hvd_gossip.mixing.base import Buffers, Mixer
from hvd_gossip.mixing.kernels.updates import subtract

__all__ = ["DecentLaM"]


class DecentLaM(Algorithm):
    """Momentum SGD whose gradient includes the averaging step. The local optimizer provides the momentum."""

    name = "decentlam"
    requirements = Requirements(symmetric=True, doubly_stochastic=True)

    def transform_gradient(self, x: Buffers, g: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        rates = local.learning_rates()
        mixed = [b - rate * d for b, d, rate in zip(x, g, rates, strict=True)]
        mixer.mix(mixed)
        for b, d, m, rate in zip(x, g, mixed, rates, strict=True):
            d.copy_(divide_by_rate(subtract(b, m), rate, d))
        return state

    def step(self, x: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        local.update()
        return state
