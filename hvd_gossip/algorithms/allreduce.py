"""Centralized data-parallel training: every replica updates its model with the mean gradient.

`g <- 11^T/n g`,  `x <- x + u(x, g)`

Replicas that start out equal stay equal. Requires a mixer with W = 11ᵀ/n.

Memory: no extra copies. Communication per rank and step: `2 (n - 1)/n` times the model size.

Source: Sergeev and Del Balso, Horovod: fast and easy distributed deep learning in TensorFlow (2018), arXiv:1802.05799.
"""

from __future__ import annotations

from typing import ClassVar

import torch

from hvd_gossip.algorithms.base import Algorithm, LocalOptimizer, State
from hvd_gossip.mixing.base import Buffers, Mixer
from hvd_gossip.mixing.dtypes import INT4, real_rows, sent_dtype

__all__ = ["Allreduce", "MeanGradients"]


class Allreduce(Algorithm):
    """Data-parallel SGD, which averages the gradients and then applies the local update."""

    name = "allreduce"
    centralized: ClassVar[bool] = True

    def transform_gradient(self, x: Buffers, g: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        mixer.mix(g)
        return state

    def step(self, x: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        local.update()
        return state


class MeanGradients(Allreduce):
    """The default of a script. On ranks, `hvd_gossip.mean_gradients` takes the mean, so Horovod is not needed.

    Attributes:
        compression: the format of the gradients, or None.
    """

    name = "mean_gradients"
    compression: torch.dtype | None = None

    def transform_gradient(self, x: Buffers, g: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        """Take the mean in the simulator."""
        if self.compression is INT4:
            return super().transform_gradient(x, g, local, mixer, state)
        values = list(map(real_rows, g))
        sent = [real.to(sent_dtype(real.dtype, self.compression)) for real in values]
        mixer.allreduce_mean(sent)
        for real, mean in zip(values, sent, strict=True):
            if mean is not real:
                real.copy_(mean)
        return state
