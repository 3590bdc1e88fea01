"""DSGD-AC: partial mixing that weakens as the learning rate decays, so that the replicas stay slightly apart.

`h = x + u(x, g)`,  `x <- (1 - c) h + c W h`,  `c = (lr/lr_max)^p`

lr_max is the largest learning rate so far, so c is 1 during warmup. The remaining disagreement steers training toward
flatter minima. Assumes that W is doubly stochastic.

Memory: no extra copies. Communication per rank and step: the model to each out-neighbor.

Source: arXiv:2602.02899.
"""

from __future__ import annotations

from typing import NamedTuple

from hvd_gossip.algorithms.base import Algorithm, LocalOptimizer, copies
from hvd_gossip.algorithms.learning_rates import max_rate
from hvd_gossip.algorithms.requirements import Capabilities
from hvd_gossip.mixing.base import Buffers, Mixer
from hvd_gossip.mixing.kernels.updates import lerp
from hvd_gossip.utils.option_checks import check_range

__all__ = ["DSGDAC"]


class State(NamedTuple):
    """The state of DSGD-AC.

    Attributes:
        max_rate: lr_max.
    """

    max_rate: float


class DSGDAC(Algorithm):
    """D-PSGD that moves only part of the way toward the average.

    Args:
        power: the exponent p, at least 0. A value of 0 gives D-PSGD.

    Raises:
        ValueError: `power` is out of range.
    """

    name = "dsgd_ac"
    capabilities = Capabilities(allows_local_steps=True, shares_state=True)

    def __init__(self, power: float = 1.0) -> None:
        self.power = check_range("power", power, 0, 100, algorithm=self.name)

    def init(self, x: Buffers) -> State:
        return State(0.0)

    def step(self, x: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        rate = max_rate(local.learning_rates())
        highest = max(state.max_rate, rate)
        part = (rate / highest) ** self.power if highest else 1.0
        local.update()
        updated = copies(x)
        mixer.mix(x)
        for b, h in zip(x, updated, strict=True):
            lerp(h, b, part, out=b)
        return State(highest)
