"""Algorithms that use random numbers, the index of a replica, the shapes of tensors and quantities of their own."""

from __future__ import annotations

import random
from typing import NamedTuple

import numpy as np
import torch

from hvd_gossip.algorithms import Algorithm, Capabilities
from hvd_gossip.algorithms.adpsgd import ADPSGD


class Drawing(Algorithm):
    """Adds noise of its own to each matrix, and averages the values that a shared mask selects."""

    name = "drawing"

    def transform_gradient(self, x, g, local, mixer, state):
        g[0].mul_(local.draw(torch.rand, 1, dtype=g[0].dtype))

    def step(self, x, local, mixer, state):
        local.update()
        rows = x[0].dim() - 1
        for tensor in local.unflatten(x):
            if tensor.dim() - rows == 2:
                tensor += 0.01 * local.draw(torch.randn, tensor.shape[rows:])
        x[0] += 0.01 * local.replica_index
        mask = local.draw(torch.rand, x[0].shape[-1], shared=True) < 0.5
        part = x[0][..., mask]
        mixer.mix([part])
        x[0][..., mask] = part


class GlobalNoise(Algorithm):
    """Draws from all global generators, also for a constant."""

    name = "global_noise"

    def init(self, x):
        self.direction = torch.randn_like(x[0])

    def step(self, x, local, mixer, state):
        local.update()
        scale = 0.01 * random.random() * np.random.rand()  # noqa: NPY002
        x[0].add_(torch.randn_like(x[0]) + self.direction, alpha=scale)
        mixer.mix(x)


class Count(NamedTuple):
    steps: int


class WarmUp(ADPSGD):
    """An asynchronous algorithm with a state, which also transforms its gradient."""

    name = "warm_up"

    def init(self, x):
        return Count(0)

    def transform_gradient(self, x, g, local, mixer, state):
        g[0].mul_(min(1, state.steps / 10))
        return state

    def step(self, x, local, mixer, state):
        local.record("steps", state.steps)
        super().step(x, local, mixer, state)
        return Count(state.steps + 1)


class Attacked(Algorithm):
    """Replica 0 gets the value `poison`. The others train alone."""

    name = "attacked"
    capabilities = Capabilities(uses_graph=False)
    unscored = (0,)

    def __init__(self, poison=1.0):
        self.poison = poison

    def step(self, x, local, mixer, state):
        local.update()
        x[0].masked_fill_(local.replica_index == 0, self.poison)
        local.record("index", local.replica_index)
        local.record("step", local.step_index)


class AttackedAsynchronously(WarmUp):
    unscored = (0,)
