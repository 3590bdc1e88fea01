"""Centralized data-parallel training: every replica updates its model with the mean gradient.

`g <- 11^T/n g`,  `x <- x + u(x, g)`

Replicas that start out equal stay equal. Requires a mixer with W = 11ᵀ/n.

Memory: no extra copies. Communication per rank and step: `2 (n - 1)/n` times the model size.

Source: Sergeev and Del Balso, Horovod: fast and easy distributed deep learning in TensorFlow (2018), arXiv:1802.05799.
"""

from __future__ import annotations

from typing import ClassVar

from hvd_gossip.algorithms.base import Algorithm, LocalOptimizer, State
from hvd_gossip.algorithms.requirements import Capabilities
from hvd_gossip.mixing.base import Buffers, Mixer

__all__ = ["Allreduce"]


class Allreduce(Algorithm):
    """Data-parallel SGD, which averages the gradients and then applies the local update."""

    name = "allreduce"
    centralized: ClassVar[bool] = True
    capabilities = Capabilities(uses_gradient=True)

    def transform_gradient(self, x: Buffers, g: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        mixer.mix(g)
        return state

    def step(self, x: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        local.update()
        return state
