"""How n replicas learn: the learning rate over the run, and the recipe of a task fitted to n.

Replicas share the samples: each epoch has fewer steps, at a higher rate.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
import warnings
from collections.abc import Callable
from typing import Any

from torch.optim.lr_scheduler import LambdaLR

from hvd_gossip.migrations.runs import EARLIER_SCHEDULE, earlier_recipe
from hvd_gossip.tasks import Recipe, Task
from hvd_gossip.train.options import OWN, LRScheduleConfig, TrainConfig
from hvd_gossip.utils.torch_internals import mark_step_as_called

__all__ = [
    "SCALING",
    "VERSION",
    "FactorScheduler",
    "check_rate",
    "factor",
    "fit",
    "fit_rate",
    "optimizer_name",
    "peak_of",
    "peak_rate",
    "recipe_of",
    "scale",
    "warn_of_limits",
]

VERSION = 3
"""The `recipe_version` of a new run."""

SCALED_OPTIMIZERS = ("sgd", "asgd")
"""Their steps are proportional to the gradient. All others normalize it, so their learning rate is not scaled."""
SCALING: dict[str, Callable[[float], float]] = {
    "effective": float,
    "linear": float,
    "sqrt": math.sqrt,
    "none": lambda n: 1.0,
    "neighbors": float,
}
MIN_STEPS = 40
"""Steps that a fitted recipe takes at least."""
SMALL_BATCH = 1 / 4
"""Part of the recipe's batch, below which gradients and BatchNorm's statistics are too noisy for its rate."""
MAX_SHRINKING = 16
"""The largest factor by which `max_global_batch` reduces a batch."""
SHORT_EPOCH = 64
LAST_BATCH = 2 / 3
"""With `max_global_batch`, the last batch of an epoch of fewer steps has at least this part of the batch size."""
SAFE_SCALE = 8
"""Factor of the rate, and number of replicas, up to which no recipe is doubted."""
WARMUP_STEPS = 100
"""Steps of a warm-up after which a higher factor is not doubted either."""


def scale(config: LRScheduleConfig, n: float) -> float:
    """Return the factor of the base rate for n replicas that average with each other.

    Sources: Goyal et al., Accurate, Large Minibatch SGD: Training ImageNet in 1 Hour (2017), arXiv:1706.02677 (linear);
    Krizhevsky, One weird trick for parallelizing convolutional neural networks (2014), arXiv:1404.5997 (sqrt).
    """
    return SCALING[config.scaling](n)


def factor(
    config: LRScheduleConfig,
    n: int,
    steps_per_epoch: int,
    steps: int,
    count: Callable[[], int] | None = None,
    averaged: Callable[[int], float] | None = None,
) -> Callable[[int], float]:
    """Return the function of the step that gives the rate over the scaled rate, for torch's LambdaLR.

    Warm-up over w steps: `1/s + (1 - 1/s) t/w` with s the scale, or `(t + 1)/(w + 1)` from zero; then the cosine
    `(1 + cos(pi p))/2`, or the factor to the power of milestones passed; p is the part of the steps after the warm-up
    that is done.

    Args:
        config: of the learning rate.
        n: the number of replicas at the start.
        steps_per_epoch: of n replicas.
        steps: of the whole run.
        count: return the number of replicas that are left, which counts if `on_failure` is "rescale".
        averaged: return the neighbors in some step, as the scaling "effective" or "neighbors" counts them.
    """
    warmup = warmup_steps(config, steps_per_epoch, steps)
    scaled = scale(config, n)
    is_effective = config.scaling == "effective"
    most = averaged(0) if averaged and is_effective else n

    def shape(step: int, gain: float) -> float:
        if step < warmup and config.warmup_from == "zero":
            return (step + 1) / (warmup + 1)
        if step < warmup:
            return 1 / gain + (1 - 1 / gain) * step / warmup
        if config.decay in ("auto", "cosine"):
            return 0.5 * (1 + math.cos(math.pi * min(1.0, (step - warmup) / max(1, steps - warmup))))
        if config.decay == "step":
            return config.factor ** sum(step >= milestone * steps for milestone in config.milestones)
        return 1.0

    def at(step: int) -> float:
        replicas = min(most, count()) if count and config.on_failure == "rescale" else most
        if averaged and config.scaling == "neighbors":
            replicas = min(replicas, averaged(step))
        gain = scale(config, replicas)
        value = gain / scaled * shape(step, gain)
        # A graph that thins out only limits the rate, since the decay has often lowered it enough.
        return min(value, averaged(step) / scaled) if averaged and is_effective else value

    return at


class FactorScheduler(LambdaLR):
    """Sets the learning rate of any step by the result of `factor`."""

    def advance(self, position: int) -> None:
        """Set the learning rates of the step that follows this many steps."""
        # PyTorch would warn if a scheduler steps before its optimizer, as it does in a run that keeps earlier epochs.
        mark_step_as_called(self.optimizer)
        self.last_epoch = position - 1
        self.step()

    def rate_of(self, step: int) -> float:
        """Return the learning rate of the first group in a step."""
        return float(self.base_lrs[0]) * self.lr_lambdas[0](step)


def warmup_steps(config: LRScheduleConfig, steps_per_epoch: int, steps: int) -> int:
    """Return the length of the warm-up in a run of this many steps."""
    return round(min((config.warmup_epochs or 0.0) * steps_per_epoch, steps))


def peak_rate(
    config: TrainConfig, recipe: Recipe, steps_per_epoch: int, averaged: Callable[[int], float] | None
) -> tuple[float, str]:
    """Return the learning rate at the end of the warm-up and the reason for it; see `factor` for `averaged`."""
    assert config.n and config.epochs and config.lr.base
    base = config.lr.base
    scaling = config.lr.scaling
    end = warmup_steps(config.lr, steps_per_epoch, config.epochs * steps_per_epoch)
    replicas = averaged(end) if averaged else config.n
    first = averaged(0) if averaged and scaling == "effective" else config.n
    gain = scale(config.lr, min(first, replicas))
    if scaling == "effective":
        reason = f"{base:.3g} times an effective number of neighbors of {gain:g}"
    elif scaling == "none" and config.optimizer.name == OWN:
        reason = "not scaled, because the task builds its optimizer"
    elif scaling == "none" and config.optimizer.name not in SCALED_OPTIMIZERS:
        reason = f"not scaled, because {config.optimizer.name} normalizes its steps"
    else:
        reason = f"{base:.3g} times {gain:.4g}, by lr.scaling {scaling}"
    if recipe.max_lr and base < recipe.lr and math.isclose(base * scale(config.lr, first), recipe.max_lr):
        reason += f", within the recipe's limit of {recipe.max_lr:g}"
    return base * gain, reason


def peak_of(schedule: LRScheduleConfig, n: int) -> float:
    """Return the learning rate that an optimizer of n replicas is created with. `factor` is relative to it."""
    return (schedule.base or 0.0) * scale(schedule, n)


def recipe_of(config: TrainConfig, task: Task) -> Recipe:
    """Return the task's recipe for the model of a run, in the version that the run uses."""
    if config.recipe_version in (None, VERSION):
        return task.recipe.for_model(config.model or task.model)
    return Recipe(**earlier_recipe(vars(task.recipe), config.recipe_version))


def optimizer_name(config: TrainConfig, task: Task) -> str:
    """Return the optimizer that the options name, or else the one that the task's learning rate is meant for."""
    return config.optimizer.name or (OWN if task.optimizer else task.recipe.optimizer)


def fit(config: TrainConfig, task: Task, n: int) -> Recipe:
    """Return the task's recipe for n replicas; one without `max_lr` and `max_global_batch` stays as it is.

    The last batch of an epoch is no small one, and there are enough steps.
    """
    recipe = recipe_of(config, task)
    if not (recipe.max_lr or recipe.max_global_batch) or config.fit_recipe is False:
        return recipe
    if recipe.steps_per_epoch if config.steps_per_epoch is None else config.steps_per_epoch:
        # Such a run has a stated length, and no short batches.
        return recipe
    accumulation = config.data.accumulation or recipe.accumulation
    shard = math.ceil(len(task.train) / (n * accumulation))
    batch_size = config.data.batch_size or fit_batch_size(recipe, n * accumulation, shard, task.min_batch_size)
    return dataclasses.replace(
        recipe,
        batch_size=batch_size,
        epochs=max(recipe.epochs, math.ceil(MIN_STEPS / math.ceil(shard / batch_size))),
    )


def fit_rate(config: TrainConfig, task: Task, n: int, neighbors: float) -> LRScheduleConfig:
    """Return the learning rate schedule of a run, with its scaling chosen and the recipe's values filled in.

    Args:
        config: The options as the user gave them.
        task: The task with its recipe.
        n: The number of replicas.
        neighbors: Their effective number of neighbors in the first step.
    """
    recipe = recipe_of(config, task)
    lr = config.lr
    if config.recipe_version not in (None, VERSION):
        earlier: dict[str, Any] = {key: value for key, value in EARLIER_SCHEDULE.items() if getattr(lr, key) == "auto"}
        lr = dataclasses.replace(lr, **earlier)
    if lr.scaling == "auto":
        is_scaled = optimizer_name(config, task) in SCALED_OPTIMIZERS
        lr = dataclasses.replace(lr, scaling="effective" if is_scaled else "none")
    gain = scale(lr, neighbors if lr.scaling == "effective" else n)
    if lr.warmup_from == "auto":
        lr = dataclasses.replace(lr, warmup_from="base" if gain > 1 else "zero")
    base = recipe.lr
    if recipe.max_lr and config.fit_recipe is not False:
        base = min(base, recipe.max_lr / gain)
    if lr.decay == "auto":
        lr = dataclasses.replace(lr, decay=OWN if task.scheduler else "cosine")
    warmup = lr.warmup_epochs
    if warmup is None:
        warmup = 0.0 if lr.decay == OWN else recipe.warmup_epochs
    return dataclasses.replace(lr, base=lr.base or base, warmup_epochs=warmup)


def check_rate(config: TrainConfig, task: Task) -> None:
    """Check that a run takes the recipe's learning rate only for the optimizer that it was chosen for.

    Raises:
        ValueError: The run has another optimizer, and no learning rate of its own.
    """
    name = config.optimizer.name
    recipe = recipe_of(config, task)
    meant = OWN if task.optimizer else recipe.optimizer
    if config.lr.base is None and name not in (None, meant) and config.recipe_version in (None, VERSION):
        raise ValueError(
            f"The learning rate {recipe.lr:g} of task {task.name!r} is meant for "
            f"{'its own optimizer' if task.optimizer else meant}, but the optimizer is {name}. Set --lr.base, or "
            "learning_rates in an experiment."
        )


def fit_batch_size(recipe: Recipe, n: int, shard: int, minimum: int) -> int:
    """Return the batch size of n replicas that have `shard` samples each."""
    wanted = recipe.batch_size
    if recipe.max_global_batch:
        # BatchNorm may need two samples.
        minimum = min(wanted, max(2, minimum))
        wanted = min(wanted, max(minimum, wanted // MAX_SHRINKING, recipe.max_global_batch // n))
    if recipe.max_global_batch and wanted < shard < SHORT_EPOCH * wanted:
        even = (size for size in range(shard, minimum - 1, -1) if not 0 < shard % size < int(LAST_BATCH * size))
        return min(even, key=lambda size: abs(size - wanted))
    sizes = itertools.count(wanted)
    return next(size for size in sizes if size >= shard or not 0 < shard % size < SMALL_BATCH * wanted)


def warn_of_limits(given: TrainConfig, config: TrainConfig, task: Task, neighbors: float) -> None:
    """Say before a run what to change, where the values that it takes from the recipe may not learn.

    Args:
        given: as the user gave it.
        config: with the recipe filled in.
        task: with its data.
        neighbors: the effective number of neighbors in the first step.
    """
    assert config.n and config.epochs and config.lr.base and config.data.batch_size
    if config.n <= SAFE_SCALE:
        return
    recipe = task.recipe
    scaled = scale(config.lr, neighbors if config.lr.scaling == "effective" else config.n)
    shard = math.ceil(len(task.train) / config.n)
    steps = config.steps_per_epoch or math.ceil(shard / config.data.step_samples)
    rate, limit = config.lr.base * scaled, recipe.max_lr or SAFE_SCALE * recipe.lr
    doubts = []
    if (
        given.lr.base is None
        and config.lr.base > limit / scaled
        and (config.lr.warmup_epochs or 0) * steps < WARMUP_STEPS
    ):
        doubts.append(f"the learning rate quickly rises to {rate:.3g} (use --lr.base {limit / scaled:.2g})")
    has_shrunk = given.data.batch_size is None and 2 * config.data.batch_size <= recipe.batch_size
    if has_shrunk and recipe.max_lr and rate > 2 * recipe.max_lr:
        doubts.append(f"batches shrink to {config.data.batch_size} at learning rate {rate:.3g} (set --data.batch_size)")
    if given.epochs is None and not config.steps_per_epoch and config.epochs * steps < MIN_STEPS:
        doubts.append(f"training ends after step {config.epochs * steps} (use --epochs {math.ceil(MIN_STEPS / steps)})")
    if given.data.batch_size is None and shard < (needed := SMALL_BATCH * recipe.batch_size):
        most = max(1, int(len(task.train) / needed))
        doubts.append(f"the batch size is only {shard} (use at most {most:,} replicas, or a task with more samples)")
    if doubts:
        text = f"The recipe of task {task.name!r} may not converge on {config.n:,} replicas: {'; '.join(doubts)}."
        warnings.warn(text, stacklevel=2)
