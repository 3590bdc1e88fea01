"""Replaces the factor by which a script has clipped its own gradient with the one that clips the mean gradient."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import repeat
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.algorithms.feedback import clipping
from hvd_gossip.algorithms.feedback.statistics import real_length
from hvd_gossip.comm.runtime import stall
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.background_means import Guard, Mean, RankMeans
from hvd_gossip.mixing.base import Mixer
from hvd_gossip.mixing.dtypes import accumulation_dtype
from hvd_gossip.mixing.kernels.tensor_lists import real
from hvd_gossip.torch.engine.gradient_probe import Clip, GradientProbe

__all__ = ["CommonClipping", "own_factor"]

POLL_STEPS = 32
"""After the first step, the ranks tell each other this often whether they clip, and read the answer the next time."""
ADVICE = " The ranks clip their gradients by a common factor, so each step waits for all of them."


class CommonClipping:
    """Averages the sketches of the gradients in each step, once any rank has clipped.

    A rank without data never clips, so the ranks have to agree on the number of calls. They do so in the first step,
    and later in the background. The steps of a script that does not clip therefore wait only for the neighbors.

    Args:
        world: the ranks, which create it together.
        guard: is given every call that needs other ranks.
        probe: has the calls of this rank.
    """

    def __init__(self, world: World, guard: Guard, probe: GradientProbe) -> None:
        self._means = RankMeans(world, guard)
        self._probe = probe
        self._calls = 0
        self._most_own_calls = 0
        self._steps = 0
        self._poll: Mean | None = None

    def apply(self, mixer: Mixer, skips: bool = False) -> Tensor | None:
        """Rescale the gradients, on all ranks together. Return the common factors, or None if no rank clips.

        Args:
            mixer: averages the sketches.
            skips: whether this rank takes no step, because its gradients have overflowed.
        """
        self._agree(len(self._probe.clips))
        parameters = self._probe.clipped_together()
        if not self._calls or not parameters:
            return None
        clips = [] if skips else self._probe.clips[: self._calls]
        like = parameters[0].new_zeros((), dtype=accumulation_dtype(parameters[0].dtype.to_real()))
        reports = like.new_zeros(self._calls, clipping.REPORT_LENGTH)
        own = []
        for row, clip in enumerate(clips):
            norm = self._probe.whole_norm(clip).to(like)
            own.append(clipping.clip_factor(norm, clip.limit))
            sums = clipping.sketch(matrices_of(parameters, clip, like), like.dtype) / own[-1]
            reports[row] = clipping.report(sums, norm.view(1), clip.limit)[0]
        with stall.advising(ADVICE):
            mixer.allreduce_mean([reports.view(-1)])
        factors = clipping.common_factors(reports, self._probe.add_shards)
        for row, clip in enumerate(clips):
            # A gradient that is not finite stays as PyTorch has left it.
            ratio = (factors[row] / own[row]).nan_to_num(1.0, 1.0)
            scale([gradient for gradient in gradients_of(parameters, clip) if gradient is not None], ratio)
        return factors

    def _agree(self, own_calls: int) -> None:
        """Count a step, and raise the common number of calls if an answer is due."""
        self._most_own_calls = max(self._most_own_calls, own_calls)
        if self._steps % POLL_STEPS == 0:
            answer = self._poll
            self._poll = self._means.start(np.array([self._most_own_calls, self._most_own_calls > 0], float).copy)
            calls, part = (answer or self._poll).wait()
            if math.isnan(part):
                # A rank has died, or this one is making up for steps that the others have taken.
                self._poll = None
                return
            self._calls = max(self._calls, math.ceil(calls / part - 1e-9) if part else 0)
        self._steps += 1
        self._means.progress()


def gradients_of(parameters: Sequence[Tensor], clip: Clip) -> list[Tensor | None]:
    """Return the gradient of each parameter that a call has clipped, and None for the others."""
    pairs = zip(parameters, map(id, parameters), strict=True)
    return [parameter.grad if key in clip.ids else None for parameter, key in pairs]


def matrices_of(parameters: Sequence[Tensor], clip: Clip, like: Tensor) -> list[Tensor]:
    """Return the gradients of a call as rows. Zeros keep the places of the others, so that all ranks' values align."""
    device = like.device
    gradients: list[Any] = gradients_of(parameters, clip)
    for index, gradient in enumerate(gradients):
        if gradient is None:
            gradients[index] = like.expand(1, real_length(parameters[index]))
        elif gradient.dtype.is_complex or gradient.device != device:
            gradients[index] = real(gradient).to(device)
    return list(map(Tensor.reshape, gradients, repeat(1), repeat(-1)))


def scale(gradients: Sequence[Tensor], factor: Tensor) -> None:
    """Multiply gradients on any devices by a factor."""
    for device in {gradient.device for gradient in gradients}:
        torch._foreach_mul_([gradient for gradient in gradients if gradient.device == device], factor.to(device))


def own_factor(probe: GradientProbe) -> Tensor | None:
    """Return the factor by which the script has first clipped this step's gradient, or None if it has not."""
    if not probe.clips:
        return None
    return clipping.clip_factor(probe.whole_norm(probe.clips[0]), probe.clips[0].limit)
