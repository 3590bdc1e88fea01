"""The recipe of a task for n replicas, which share the samples: each epoch has fewer steps, at a higher rate."""

from __future__ import annotations

import dataclasses
import itertools
import math
import warnings

from hvd_gossip.tasks import Recipe, Task
from hvd_gossip.train import lr_schedule
from hvd_gossip.train.options import TrainConfig

__all__ = ["fit", "warn_of_limits"]

MIN_STEPS = 40
"""Steps that a fitted recipe takes at least."""
SMALL_BATCH = 1 / 4
"""Part of the recipe's batch, below which gradients and BatchNorm's statistics are too noisy for its rate."""
SAFE_SCALE = 8
"""Factor of the rate, and number of replicas, up to which no recipe is doubted."""
WARMUP_STEPS = 100
"""Steps of a warm-up after which a higher factor is not doubted either."""


def fit(config: TrainConfig, task: Task, n: int) -> Recipe:
    """Return the task's recipe for n replicas; one without `max_lr` stays as it is.

    The scaled rate is at most `max_lr`, the last batch of an epoch is no small one, and there are enough steps.
    """
    recipe = task.recipe
    if recipe.max_lr is None or config.fit_recipe is False:
        return recipe
    shard = math.ceil(len(task.train) / n)
    batch_size = config.data.batch_size or next(
        size
        for size in itertools.count(recipe.batch_size)
        if size >= shard or not 0 < shard % size < SMALL_BATCH * recipe.batch_size
    )
    return dataclasses.replace(
        recipe,
        batch_size=batch_size,
        epochs=max(recipe.epochs, math.ceil(MIN_STEPS / math.ceil(shard / batch_size))),
        lr=min(recipe.lr, recipe.max_lr / lr_schedule.scale(config.lr, n)),
    )


def warn_of_limits(given: TrainConfig, config: TrainConfig, task: Task) -> None:
    """Say before a run what to change, where the values that it takes from the recipe may not learn.

    Args:
        given: as the user gave it.
        config: with the recipe filled in.
        task: with its data.
    """
    assert config.n and config.epochs and config.lr.base and config.data.batch_size
    if config.n <= SAFE_SCALE:
        return
    recipe, scale = task.recipe, lr_schedule.scale(config.lr, config.n)
    shard = math.ceil(len(task.train) / config.n)
    steps = math.ceil(shard / config.data.batch_size)
    rate, limit = config.lr.base * scale, recipe.max_lr or SAFE_SCALE * recipe.lr
    doubts = []
    if (
        given.lr.base is None
        and config.lr.base > limit / scale
        and (config.lr.warmup_epochs or 0) * steps < WARMUP_STEPS
    ):
        doubts.append(f"the learning rate soon rises to {rate:.3g} (give --lr.base {limit / scale:.2g})")
    if given.epochs is None and config.epochs * steps < MIN_STEPS:
        doubts.append(f"it ends after step {config.epochs * steps} (give --epochs {math.ceil(MIN_STEPS / steps)})")
    if given.data.batch_size is None and shard < (needed := SMALL_BATCH * recipe.batch_size):
        most = max(1, int(len(task.train) / needed))
        doubts.append(f"a batch has the size {shard} (take at most {most:,} replicas, or a task with more samples)")
    if doubts:
        text = f"the recipe of task {task.name!r} may not learn on {config.n:,} replicas: {'; '.join(doubts)}"
        warnings.warn(text, stacklevel=2)
