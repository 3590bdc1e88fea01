"""Algorithms and compressors with typical mistakes, and correct ones that resemble them."""

from __future__ import annotations

import random

import torch

from hvd_gossip.algorithms import Algorithm, Capabilities
from hvd_gossip.algorithms.adpsgd import ADPSGD
from hvd_gossip.compression import Compressor


class Plain(Algorithm):
    def step(self, x, local, mixer, state):
        local.update()
        mixer.mix(x)
        return state


class Rebinding(Algorithm):
    def step(self, x, local, mixer, state):
        local.update()
        x[0] = x[0].clone()
        mixer.mix(x)


class RebindingGradient(Plain):
    def transform_gradient(self, x, g, local, mixer, state):
        g[0] = 2 * g[0]


class NoUpdate(Algorithm):
    def step(self, x, local, mixer, state):
        mixer.mix(x)


class Twice(Plain):
    def step(self, x, local, mixer, state):
        local.update()
        super().step(x, local, mixer, state)


class Aliasing(Plain):
    def step(self, x, local, mixer, state):
        super().step(x, local, mixer, state)
        return [x[0][..., 1:]]


class OnSelf(Plain):
    def init(self, x):
        self.average = torch.zeros_like(x[0])

    def step(self, x, local, mixer, state):
        super().step(x, local, mixer, state)
        x[0].lerp_(self.average.lerp_(x[0], 0.5), 0.1)


class Counting(Plain):
    count = 0

    def step(self, x, local, mixer, state):
        local.update()
        self.count += 1
        if self.count % 3 == 0:
            mixer.mix(x)


class CountingAsynchronously(ADPSGD):
    count = 0

    def step(self, x, local, mixer, state):
        self.count += 1
        with mixer.newest(x):
            local.update()
            x[0].mul_(1 - 0.01 / self.count)


class OwnGenerator(Plain):
    def __init__(self):
        self.generator = torch.Generator()

    def step(self, x, local, mixer, state):
        super().step(x, local, mixer, state)
        x[0].add_(torch.rand(1, generator=self.generator))


class Cloning(Algorithm):
    def __init__(self, period=1):
        self.period = period

    def step(self, x, local, mixer, state):
        local.update()
        x = [buffer.clone() for buffer in x]
        if (local.step_index + 1) % self.period == 0:
            mixer.mix(x)
        x[0].mul_(0.9)


class HidingItsGraph(Plain):
    capabilities = Capabilities(uses_graph=False)


class UsingCopies(Algorithm):
    """Averages copies, and uses them in ways that a short trial could overlook."""

    def __init__(self, use):
        self.use = use

    def step(self, x, local, mixer, state):
        local.update()
        mixed = x[0].clone()
        mixer.mix([mixed])
        distance = local.norm([mixed - x[0]])
        match self.use:
            case "weight 0":
                x[0].lerp_(mixed, 0.0)
            case "after a warmup" if local.step_index > 500:
                x[0].copy_(mixed)
            case "if near":
                x[0].copy_(mixed.where(distance < 0.1, x[0]))
            case "if far":
                x[0].copy_(mixed.where(distance > 1000, x[0]))
            case "recorded":
                local.record("distance", distance)
            case "on self":
                self.distance = distance
            case "in the state":
                return [mixed]
        return state


class Caching(Algorithm):
    """`Plain` with a cache, a scratch buffer and a statistic on `self`, and with an augmented assignment."""

    def __init__(self):
        self.scratch = {}
        self.steps = 0

    def step(self, x, local, mixer, state):
        local.update()
        if x[0].shape not in self.scratch:
            self.scratch[x[0].shape] = torch.empty_like(x[0])
        mixed = self.scratch[x[0].shape].copy_(x[0])
        mixer.mix([mixed])
        x[0] *= 0
        x[0] += mixed
        self.steps += 1


class Noisy(Plain):
    def step(self, x, local, mixer, state):
        x[0].add_(torch.randn_like(x[0]), alpha=random.random())
        super().step(x, local, mixer, state)


class FirstHalf(Compressor):
    def _nbytes(self, length, dtype):
        return length // 2 * dtype.itemsize

    def _encode(self, x, seed):
        return x[: len(x) // 2].clone().view(torch.uint8)

    def _decode(self, payload, out, seed):
        out.zero_()
        out[: len(out) // 2] = payload.clone().view(out.dtype)


class Unfilled(FirstHalf):
    def _decode(self, payload, out, seed):
        out[: len(out) // 2] = payload.clone().view(out.dtype)


class WrongSize(FirstHalf):
    def _nbytes(self, length, dtype):
        return length // 2


class Compressing(Algorithm):
    def __init__(self, compressor):
        self.compressor = compressor

    def step(self, x, local, mixer, state):
        local.update()
        own, mixed = mixer.mix_compressed(x, self.compressor, local.step_index)
        x[0] += mixed[0] - own[0]


MISTAKES = {
    "rebind": (Rebinding, r"x\[i\] = new"),
    "rebind gradient": (RebindingGradient, r"g\[i\] = new"),
    "no update": (NoUpdate, r"did not call local\.update"),
    "twice": (Twice, r"local\.update\(\) twice"),
    "alias": (Aliasing, "shares memory with x"),
    "on self": (OnSelf, "keeps on `self`"),
    "counter": (Counting, "keeps on `self`"),
    "asynchronous counter": (CountingAsynchronously, "keeps on `self`"),
    "generator": (OwnGenerator, r"use local\.draw"),
    "clones": (Cloning, "averages copies"),
    "clones now and then": (lambda: Cloning(period=100), "averages copies"),
    "unfilled": (lambda: Compressing(Unfilled()), "`_decode` of compressor Unfilled does not fill"),
    "wrong size": (lambda: Compressing(WrongSize()), "`_nbytes` of compressor WrongSize"),
}
"""What builds each algorithm, and a part of its error."""
