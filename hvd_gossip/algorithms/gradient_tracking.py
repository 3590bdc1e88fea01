"""Gradient tracking: each replica tracks the mean gradient, which removes the bias caused by non-IID data.

`y <- W y + g(t) - g(t-1)`, starting from y = g(0)

The update then uses y instead of the gradient: `x <- W x + u(W x, y)` for awc, or `x <- W (x + u(x, y))` for atc.

The mean of y always equals the mean of g. For plain SGD, awc is `X <- W X - lr Y`. Requires a doubly stochastic W,
which may vary over time.

Memory: two copies of the gradient. Communication per rank and step: twice the model size to each out-neighbor.

Source: Nedić, Olshevsky and Shi, Achieving Geometric Convergence for Distributed Optimization over Time-Varying Graphs
(2016), arXiv:1607.03218.
"""

from __future__ import annotations

import dataclasses
from typing import NamedTuple

import torch
from torch import Tensor

from hvd_gossip.algorithms.base import Algorithm, LocalOptimizer, assign
from hvd_gossip.algorithms.dpsgd import ORDERS
from hvd_gossip.algorithms.requirements import Capabilities, Requirements
from hvd_gossip.mixing.base import Average, Buffers, Mixer, mix_last
from hvd_gossip.utils import spec_string

__all__ = ["GradientTracking", "State"]


class State(NamedTuple):
    """The state of gradient tracking.

    Attributes:
        tracked: y, the estimate of the mean gradient.
        last_gradient: g(t-1).
    """

    tracked: list[Tensor]
    last_gradient: list[Tensor]


class GradientTracking(Algorithm):
    """D-PSGD that follows a running estimate of the mean gradient.

    Args:
        order: "awc" (mix, then update) or "atc" (update, then mix).

    Raises:
        ValueError: `order` is neither "awc" nor "atc".
    """

    name = "gradient_tracking"
    requirements = Requirements(doubly_stochastic=True)
    capabilities = Capabilities(overlaps_backward=True, mixes_parameters=True)

    def __init__(self, order: str = "awc") -> None:
        spec_string.check_choice("order", order, ORDERS)
        self.order = order
        self.capabilities = dataclasses.replace(self.capabilities, overlaps_forward=order == "atc")

    def init(self, x: Buffers) -> State:
        return State([torch.zeros_like(b) for b in x], [torch.zeros_like(b) for b in x])

    def first_averages(self, x: Buffers, state: State) -> list[Average]:
        return [Average(state.tracked), Average(x)] if self.order == "awc" else [Average(state.tracked)]

    def transform_gradient(self, x: Buffers, g: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        mixer.mix(state.tracked)
        for y, new, last in zip(state.tracked, g, state.last_gradient, strict=True):
            y.add_(new).sub_(last)
        assign(state.last_gradient, g)
        assign(g, state.tracked)
        return state

    def step(self, x: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        if self.order == "awc":
            mixer.mix(x)
            local.update()
        else:
            local.update()
            mix_last(mixer, x)
        return state
