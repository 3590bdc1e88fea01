"""Checks that the learning rate scheduler of a task fits the length of the run, which counts steps."""

from __future__ import annotations

import math
from collections.abc import Iterator
from functools import partial
from typing import Any, NamedTuple

from torch.optim import lr_scheduler as schedulers
from torch.optim.lr_scheduler import LRScheduler

from hvd_gossip.tasks.user_module import explained
from hvd_gossip.utils.torch_internals import inner_schedulers, mark_step_as_called, sequence_milestones

__all__ = ["check_rates", "find_wrong_length"]

EARLY_PART = 1 / 5
"""A schedule that is over within this part of the run probably counts epochs."""
DECAY_PART = 4 / 5
"""A complete decay has to cover this part of its steps. The rest allows for a warm-up that runs beside it."""
MAX_LENGTH = 1.5
"""No length may exceed this multiple of the run. One that was computed for a single replica is at least 2."""
NEGLIGIBLE = 0.01
MIN_LATE_STEPS = 8
TRIED_STEPS = 20_000
"""A schedule is tried for at most this many steps, which take about a quarter of a second."""


class Length(NamedTuple):
    """A length that a scheduler was given.

    Attributes:
        argument: The name of the scheduler's argument.
        steps: Its value.
        min_part: The part of the scheduler's steps that it has to cover. Warm-ups and cycles may be short.
    """

    argument: str
    steps: float
    min_part: float = 0.0


def find_wrong_length(scheduler: LRScheduler, steps: int) -> str | None:
    """Return a message if a new scheduler, or one inside it, has a length that contradicts that of the run.

    Example:
        >>> import torch
        >>> optimizer = torch.optim.SGD([torch.zeros(1)], lr=0.1)
        >>> find_wrong_length(schedulers.CosineAnnealingLR(optimizer, 5), 500).partition(". ")[0]
        'CosineAnnealingLR has T_max=5, but takes 500 steps'
    """
    for part, own_steps in parts_of(scheduler, steps):
        for length in lengths_of(part):
            given = f"{type(part).__name__} has {length.argument}={length.steps:.0f}"
            # Rounding down lets `steps - 1` pass in a run of very few steps.
            if length.steps < math.floor(length.min_part * own_steps):
                return (
                    f"{given}, but takes {own_steps:,} steps. It steps after each step of the optimizer, not after "
                    "each epoch, so compute its lengths from the argument `steps` of scheduler(optimizer, steps)."
                )
            if length.steps > MAX_LENGTH * steps + 1:
                return (
                    f"{given}, but the run has only {steps:,} steps. Their number depends on the replicas, so compute "
                    "its lengths from the argument `steps` of scheduler(optimizer, steps)."
                )
    return None


def parts_of(scheduler: LRScheduler, steps: int) -> Iterator[tuple[LRScheduler, int]]:
    """Yield a scheduler and all those inside it, each with the number of steps that it takes."""
    yield scheduler, steps
    if behaves_like(scheduler, schedulers.ChainedScheduler):
        for inner in inner_schedulers(scheduler):
            yield from parts_of(inner, steps)
    elif behaves_like(scheduler, schedulers.SequentialLR):
        milestones = [min(milestone, steps) for milestone in sequence_milestones(scheduler)]
        for inner, start, end in zip(inner_schedulers(scheduler), [0, *milestones], [*milestones, steps], strict=True):
            yield from parts_of(inner, end - start)


def lengths_of(scheduler: Any) -> Iterator[Length]:
    """Yield the lengths that a scheduler declares, without those of the schedulers inside it."""
    if behaves_like(scheduler, schedulers.CosineAnnealingLR):
        yield Length("T_max", scheduler.T_max, DECAY_PART)
    elif behaves_like(scheduler, schedulers.PolynomialLR):
        yield Length("total_iters", scheduler.total_iters, DECAY_PART)
    elif behaves_like(scheduler, schedulers.OneCycleLR):
        yield Length("total_steps", scheduler.total_steps, 1.0)
    elif behaves_like(scheduler, schedulers.LinearLR) and scheduler.end_factor > scheduler.start_factor:
        yield Length("total_iters", scheduler.total_iters)
    elif behaves_like(scheduler, schedulers.LinearLR) and scheduler.end_factor < scheduler.start_factor:
        # Training can go on at a final learning rate above 0.
        yield Length("total_iters", scheduler.total_iters, EARLY_PART if scheduler.end_factor else DECAY_PART)
    elif behaves_like(scheduler, schedulers.MultiStepLR) and scheduler.milestones and scheduler.gamma < 1:
        yield Length("milestones[-1]", max(scheduler.milestones), EARLY_PART)
    elif behaves_like(scheduler, schedulers.StepLR) and scheduler.gamma < 1:
        yield Length("step_size", scheduler.step_size)
    elif behaves_like(scheduler, schedulers.CosineAnnealingWarmRestarts):
        yield Length("T_0", scheduler.T_0)
    elif behaves_like(scheduler, schedulers.CyclicLR):
        yield Length("step_size_up", scheduler.step_ratio * scheduler.total_size)
    elif behaves_like(scheduler, schedulers.SequentialLR):
        yield Length("milestones[-1]", max(sequence_milestones(scheduler), default=0))
    elif behaves_like(scheduler, schedulers.LambdaLR):
        # The schedules of Transformers are partial functions.
        for function in scheduler.lr_lambdas:
            if isinstance(function, partial) and function.keywords.get("num_training_steps"):
                yield Length("num_training_steps", function.keywords["num_training_steps"], DECAY_PART)


def behaves_like(scheduler: LRScheduler, kind: type[LRScheduler]) -> bool:
    """Return whether a scheduler has the methods of a class. A subclass with its own may count in any unit."""
    own = type(scheduler)
    return isinstance(scheduler, kind) and own.step is kind.step and own.get_lr is kind.get_lr


def check_rates(name: str, scheduler: LRScheduler, steps: int) -> None:
    """Step a new scheduler, and check that its learning rate is not negligible after the first fifth of a run.

    Raises:
        ValueError: The later rates add up to almost nothing, or stay at a tiny part of the peak.
    """
    if isinstance(scheduler, schedulers.ReduceLROnPlateau):
        return
    mark_step_as_called(scheduler.optimizer)
    rates: list[float] = []
    for step in range(min(steps, TRIED_STEPS)):
        if step:
            with explained(f"the scheduler of task {name} failed after {step} of {steps} steps"):
                scheduler.step()
        rates.append(sum(float(group["lr"]) for group in scheduler.optimizer.param_groups))
    start = math.ceil(len(rates) / 5)
    early = rates[:start]
    late = rates[start:]
    if len(late) < MIN_LATE_STEPS:
        return
    is_stuck = min(late) == max(late) <= 1.001 * NEGLIGIBLE * max(early)
    if is_stuck or sum(late) <= NEGLIGIBLE * sum(early):
        raise ValueError(
            f"task {name}: the scheduler makes the learning rate negligible within {start:,} of {steps:,} steps. It "
            "steps after each step of the optimizer, so give its lengths in steps instead of epochs."
        )
