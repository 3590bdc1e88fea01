"""Steps of a user's algorithm on random numbers, and the check that it would resume exactly.

A checkpoint holds the state that `step` returns, but not the algorithm's attributes. So the check replaces the
algorithm with a new copy in the middle of a small trial. Caches, constants and statistics on `self` leave the result
as it is, unlike values that a later step depends on.
"""

from __future__ import annotations

import copy
import warnings
from contextlib import suppress

import torch
from torch import Tensor

from hvd_gossip.algorithms.base import Algorithm, LocalOptimizer, State
from hvd_gossip.algorithms.momentum_correction import MomentumCorrection
from hvd_gossip.algorithms.requirements import Capabilities, Requirements
from hvd_gossip.algorithms.step_checks import take_step, transform_gradient
from hvd_gossip.algorithms.step_context import Phase, StepContext
from hvd_gossip.compression import Compressor
from hvd_gossip.graphs import schedule
from hvd_gossip.mixing.base import Buffers, Mixer
from hvd_gossip.mixing.layout import Layout
from hvd_gossip.mixing.matrix import MatrixMixer
from hvd_gossip.utils.seeding import seeded

__all__ = ["check_resumption", "take_trial_step"]

RATE = 0.1
REPLICAS = 4
LENGTH = 64
SHAPES = ((6, 8), (16,))
"""The parameters, which fill a buffer of this length."""
STEPS = 12
RESUMED_STEP = 7
"""A prime, so that a counter with a short period is not at its start."""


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


def check_resumption(algorithm: Algorithm) -> None:
    """Raise a ValueError if a trial shows that the steps of an algorithm depend on what they have left on `self`."""
    loses_values = False
    # An algorithm may need the real model or graph, which proves nothing. Its real errors appear in the first step.
    with suppress(Exception), warnings.catch_warnings(action="ignore"):
        if is_self_contained(algorithm):
            expected = run_trial(algorithm)
            differs = not torch.equal(run_trial(algorithm, resumes=True), expected)
            loses_values = differs and torch.equal(run_trial(algorithm), expected)
    if loses_values:
        raise ValueError(
            f"Algorithm {algorithm.name!r} would not resume exactly, because its steps depend on values that it keeps "
            "on `self`, which checkpoints do not hold. Keep them in the state that `init` and `step` return."
        )


def is_self_contained(value: object) -> bool:
    """Return whether a value is cheap to copy, and refers to none of the script's objects, such as its model."""
    if isinstance(value, Algorithm | Compressor):
        value = vars(value)
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, tuple | list):
        return all(map(is_self_contained, value))
    if isinstance(value, Tensor):
        return value.is_cpu and value.numel() <= REPLICAS * LENGTH
    return isinstance(value, int | float | str | torch.dtype | Capabilities | Requirements | None)


@torch.no_grad()
def run_trial(original: Algorithm, resumes: bool = False) -> Tensor:
    """Return the parameters after some steps of a copy of an algorithm, which a new copy replaces if it `resumes`."""
    with seeded(0), torch.device("cpu"):
        x = [torch.randn(REPLICAS, LENGTH, device="cpu")]
        gradients = torch.randn(STEPS, REPLICAS, LENGTH, device="cpu")
        layout = Layout([torch.empty(shape) for shape in SHAPES])
        mixer = MatrixMixer(schedule("ring", REPLICAS))
        algorithm, state = start_copy(original, x)
        for step, gradient in enumerate(gradients):
            if resumes and step == RESUMED_STEP:
                algorithm, _ = start_copy(original, x)
            context = StepContext(layout, tuple(range(REPLICAS)), None, step, Phase.STEP)
            state = take_trial_step(algorithm, x, [gradient], mixer, state, context)
    return x[0]


def start_copy(original: Algorithm, x: Buffers) -> tuple[Algorithm, State]:
    """Return a copy of an algorithm and its first state. Random constants are the same each time."""
    algorithm = copy.deepcopy(original)
    with seeded(1):
        return algorithm, algorithm.init(x)
