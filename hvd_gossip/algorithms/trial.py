"""Steps of a user's algorithm on random numbers, and the checks that they allow.

A checkpoint holds the state that `step` returns, but not the algorithm's attributes. So one check replaces the
algorithm with a new copy in the middle of a small trial. Caches, constants and statistics on `self` leave the result
as it is, unlike values that a later step depends on. Another check gives the algorithm wrong averages, which have to
change something.
"""

from __future__ import annotations

import copy
import math
import random
import warnings
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.algorithms.base import Algorithm, LocalOptimizer, State
from hvd_gossip.algorithms.momentum_correction import MomentumCorrection
from hvd_gossip.algorithms.quantities import Quantities
from hvd_gossip.algorithms.requirements import Capabilities, Requirements
from hvd_gossip.algorithms.step_checks import take_step, transform_gradient
from hvd_gossip.algorithms.step_context import Phase, StepContext
from hvd_gossip.compression import Compressor
from hvd_gossip.graphs import schedule
from hvd_gossip.mixing.base import Buffers, DelegatingMixer, Mixer
from hvd_gossip.mixing.layout import Layout
from hvd_gossip.mixing.matrix import MatrixMixer
from hvd_gossip.utils.seeding import seeded

__all__ = ["check_algorithm", "take_trial_step"]

RATE = 0.1
REPLICAS = 4
LENGTH = 64
SHAPES = ((6, 8), (16,))
"""The parameters, which fill a buffer of this length."""
STEPS = range(12)
RESUMED_STEP = 7
"""A prime, so that a counter with a short period is not at its start."""
WITH_LATE_STEPS = (*STEPS, 3_599_999, 3_600_000)
"""The last two come after any warmup, and end or begin most periods."""
FACTORS = (math.nan, 1e6, 1.001)
"""Wrong averages are inputs times these. NaN survives a weight of 0, and the others lie on both sides of thresholds."""
GENERATORS = (torch.Generator, random.Random, np.random.Generator, np.random.RandomState)


class TrialMixer(DelegatingMixer):
    """Mixes on a ring, also for an asynchronous algorithm.

    Args:
        factor: if given, averages in place only multiply their inputs by it.

    Attributes:
        has_averaged_model: whether it has averaged a buffer like x in place.
    """

    def __init__(self, factor: float | None = None) -> None:
        super().__init__(MatrixMixer(schedule("ring", REPLICAS)))
        self._factor = factor
        self.has_averaged_model = False

    def mix(self, buffers: Buffers) -> None:
        if not self._falsify(buffers):
            super().mix(buffers)

    def allreduce_mean(self, buffers: Buffers) -> None:
        if not self._falsify(buffers):
            super().allreduce_mean(buffers)

    def _falsify(self, buffers: Buffers) -> bool:
        """Give the buffers a wrong average if there is a factor, and return whether there is."""
        self.has_averaged_model |= any(buffer.shape == (REPLICAS, LENGTH) for buffer in buffers)
        if self._factor is None:
            return False
        for buffer in buffers:
            buffer.mul_(self._factor)
        return True

    def newest(self, buffers: Buffers) -> AbstractContextManager[None]:
        """Do nothing, since no exchange runs in the background."""
        return nullcontext()


def take_trial_step(
    algorithm: Algorithm, x: Buffers, g: Buffers, mixer: Mixer, state: State, context: StepContext
) -> State:
    """Take a step with plain SGD as the local optimizer, and return the new state."""

    def update() -> None:
        torch._foreach_add_(list(x), list(g), alpha=-RATE)

    local = LocalOptimizer(
        update=update,
        step_index=context.step,
        learning_rates=lambda: [RATE] * len(x),
        correction=MomentumCorrection(),
        gradients=lambda: list(g),
        context=context,
    )
    mixer.set_round(algorithm.round_of(context.step), 0)
    state = transform_gradient(algorithm, x, g, local, mixer, state)
    return take_step(algorithm, x, local, mixer, state)


def check_algorithm(algorithm: Algorithm) -> None:
    """Raise a ValueError if a trial shows a mistake that training would not."""
    for check in (find_lost_values, find_lost_averages, find_undeclared_graph):
        mistake = None
        # An algorithm may need the real model or graph, which proves nothing. Its real errors appear in the first step.
        with suppress(Exception), warnings.catch_warnings(action="ignore"):
            mistake = check(algorithm) if is_self_contained(algorithm) else None
        if mistake:
            raise ValueError(f"Algorithm {algorithm.name!r} {mistake}")


def find_lost_values(algorithm: Algorithm) -> str | None:
    """Return a message if the steps of an algorithm depend on what they have left on `self`."""

    def final_parameters(resumes: bool) -> Tensor:
        return run_trial(algorithm, TrialMixer(), STEPS, resumes)[0]

    expected = final_parameters(resumes=False)
    if torch.equal(final_parameters(resumes=True), expected):
        return None
    if not torch.equal(final_parameters(resumes=False), expected):
        return None
    return (
        "would not resume exactly, because its steps depend on values that it keeps on `self`, which checkpoints do "
        "not hold. Keep them in the state that `init` and `step` return, and use local.draw for random numbers."
    )


def find_lost_averages(algorithm: Algorithm) -> str | None:
    """Return a message if an algorithm averages a buffer like x, but nothing depends on its averages."""
    mixer = TrialMixer(factor=1.0)
    expected = run_trial(algorithm, mixer, WITH_LATE_STEPS)
    if not mixer.has_averaged_model:
        return None
    for factor in FACTORS:
        results = run_trial(algorithm, TrialMixer(factor), WITH_LATE_STEPS)
        if len(results) != len(expected) or not all(map(torch.equal, results, expected)):
            return None
    return (
        "averages copies and never uses the result, as after `x = [buffer.clone() for buffer in x]`. Pass x itself to "
        "the mixer, or write the result back with `x[i].copy_(new)`."
    )


def find_undeclared_graph(algorithm: Algorithm) -> str | None:
    """Return a message if an algorithm that declares to use no graph exchanges with neighbors."""
    if algorithm.capabilities.uses_graph or algorithm.centralized:
        return None
    mixer = TrialMixer()
    run_trial(algorithm, mixer, WITH_LATE_STEPS)
    if not (mixer.traffic.neighbors or algorithm.asynchronous):
        return None
    return "declares uses_graph=False, but exchanges with neighbors. Remove that, or use only mixer.allreduce_mean."


def leaves(value: object) -> Iterator[object]:
    """Yield the values inside nested containers, algorithms and compressors."""
    if isinstance(value, Algorithm | Compressor):
        value = vars(value)
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, tuple | list | set | frozenset):
        for part in value:
            yield from leaves(part)
    else:
        yield value


def is_self_contained(algorithm: Algorithm) -> bool:
    """Return whether an algorithm is cheap to copy, and refers to none of the script's objects, such as its model."""

    def is_plain(value: object) -> bool:
        if isinstance(value, Tensor):
            return value.is_cpu and value.numel() <= REPLICAS * LENGTH
        plain = int | float | str | range | torch.dtype | Capabilities | Requirements | None
        return isinstance(value, (plain, *GENERATORS))

    return all(map(is_plain, leaves(algorithm)))


@torch.no_grad()
def run_trial(original: Algorithm, mixer: TrialMixer, steps: Sequence[int], resumes: bool = False) -> list[Tensor]:
    """Let a copy of an algorithm take some steps. With `resumes`, a new copy replaces it in the middle.

    Returns:
        The parameters, and then the numbers in the state, in the attributes and in the recorded quantities.
    """
    # An asynchronous algorithm sees a single replica even in the simulator.
    replicas = 0 if original.asynchronous else tuple(range(REPLICAS))
    shape = (LENGTH,) if original.asynchronous else (REPLICAS, LENGTH)
    quantities = Quantities()
    with seeded(0), torch.device("cpu"):
        x = [torch.randn(shape, device="cpu")]
        gradients = torch.randn(len(steps), *shape, device="cpu")
        layout = Layout([torch.empty(parameter, device="cpu") for parameter in SHAPES])
        algorithm, state = start_copy(original, x)
        for step, gradient in zip(steps, gradients, strict=True):
            if resumes and step == RESUMED_STEP:
                algorithm, _ = start_copy(original, x)
            context = StepContext(layout, replicas, None, step, Phase.STEP, quantities)
            state = take_trial_step(algorithm, x, [gradient], mixer, state, context)
        results = leaves([x, state, algorithm, quantities.state_dict()])
        return [torch.as_tensor(value, device="cpu") for value in results if isinstance(value, Tensor | int | float)]


def start_copy(original: Algorithm, x: Buffers) -> tuple[Algorithm, State]:
    """Return a copy of an algorithm and its first state. Random constants are the same each time."""
    algorithm = copy.deepcopy(original)
    with seeded(1):
        return algorithm, algorithm.init(x)
