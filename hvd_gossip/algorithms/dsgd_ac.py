"""DSGD-AC, partial mixing: the smaller the learning rate, the less replicas average, so that they keep some distance.

`h = x + u(x, g)`,  `x <- (1 - c) h + c W h`,  `c = (lr/lr_max)^p`

lr_max is the largest rate so far, so c is 1 while the rate warms up. Kept disagreement finds flatter minima. Assumes W
doubly stochastic. Keeps no copy between steps. Sends, for each step and rank, the model once to each out-neighbor.
Source: arXiv:2602.02899.
"""

from __future__ import annotations

from typing import NamedTuple

from hvd_gossip.algorithms.base import Algorithm, LocalOptimizer, copies
from hvd_gossip.algorithms.learning_rates import max_rate
from hvd_gossip.algorithms.requirements import Capabilities
from hvd_gossip.mixing.base import Buffers, Mixer
from hvd_gossip.utils.option_checks import check_range

__all__ = ["DSGDAC"]


class State(NamedTuple):
    """The state of DSGD-AC.

    Attributes:
        max_rate: lr_max.
    """

    max_rate: float


class DSGDAC(Algorithm):
    """D-PSGD that takes only a part of the way to the average.

    Args:
        power: p, from 0 (D-PSGD) up.

    Raises:
        ValueError: power out of bounds.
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
            b.copy_(h.lerp_(b, part))
        return State(highest)
