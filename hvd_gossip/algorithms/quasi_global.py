"""Quasi-global momentum: momentum computed from the actual change of the model, including averaging.

`m = mu v + g`,  `x' = W (x + u(x, g + mu m))` (Nesterov) or `W (x + u(x, m))`,  `v <- a v + (1 - a) (x - x')/lr`

v starts at 0. For SGD without momentum, u is -lr times the given direction, and other optimizers receive the same
direction. If the learning rate is 0, v is left unchanged. The equations are our interpretation of the authors' code,
which uses a = 0.9. That code includes weight decay in m, whereas here the optimizer applies it. Assumes that W is
doubly stochastic.

Memory: one copy of the model. Communication per rank and step: the model to each out-neighbor.

Source: Lin, Karimireddy, Stich and Jaggi, Quasi-Global Momentum: Accelerating Decentralized Deep Learning on
Heterogeneous Data (2021), arXiv:2102.04761.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from hvd_gossip.algorithms.base import Algorithm, LocalOptimizer, copies
from hvd_gossip.algorithms.learning_rates import divide_by_rate
from hvd_gossip.algorithms.requirements import Capabilities
from hvd_gossip.mixing.base import Buffers, Mixer
from hvd_gossip.mixing.kernels.updates import subtract
from hvd_gossip.utils.option_checks import check_flag, check_range

__all__ = ["QuasiGlobal"]


class State(NamedTuple):
    """The state of quasi-global momentum.

    Attributes:
        velocity: v.
    """

    velocity: list[Tensor]


class QuasiGlobal(Algorithm):
    """D-PSGD with a momentum that follows the averaged model.

    Args:
        momentum: the momentum factor mu, from 0 to 1.
        nesterov: whether to use Nesterov momentum.
        decay: the fraction a of v that is kept in each step.

    Raises:
        ValueError: an option is out of range.
    """

    name = "quasi_global"
    capabilities = Capabilities(has_own_momentum=True, mixes_parameters=True, shares_state=True)

    def __init__(self, momentum: float = 0.9, nesterov: bool = True, decay: float = 0.9) -> None:
        self.momentum = check_range("momentum", momentum, 0, 1, algorithm=self.name)
        self.nesterov = check_flag("nesterov", nesterov, algorithm=self.name)
        self.decay = check_range("decay", decay, 0, 1, algorithm=self.name)

    def init(self, x: Buffers) -> State:
        return State([torch.zeros_like(b) for b in x])

    def transform_gradient(self, x: Buffers, g: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        for b, v in zip(g, state.velocity, strict=True):
            m = torch.add(b, v, alpha=self.momentum)
            if self.nesterov:
                b.add_(m, alpha=self.momentum)
            else:
                b.copy_(m)
        return state

    def step(self, x: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        before = copies(x)
        local.update()
        mixer.mix(x)
        for b, old, v, rate in zip(x, before, state.velocity, local.learning_rates(), strict=True):
            v.lerp_(divide_by_rate(subtract(old, b), rate, v), 1 - self.decay)
        return state
