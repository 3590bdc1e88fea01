"""Equal budgets: the epochs after which two runs have taken as many steps or seconds, or sent as many bytes."""

from __future__ import annotations

import bisect
import dataclasses
from functools import lru_cache
from typing import Any

import torch

from hvd_gossip import tasks
from hvd_gossip.dbench.step_costs import step_costs
from hvd_gossip.migrations.runs import Conventions
from hvd_gossip.tasks import Task
from hvd_gossip.train import adaptive_graph, config as configuration, setup
from hvd_gossip.train.backends.sampling import Batches
from hvd_gossip.train.backends.task_model import model_of
from hvd_gossip.train.optimizers import closest_builtin
from hvd_gossip.train.options import OWN, ClockConfig, OptimizerConfig, TrainConfig
from hvd_gossip.train.own_recipe import local_optimizer, parameters_of

__all__ = [
    "ada_graph",
    "epochs_of_equal_bytes",
    "epochs_of_equal_steps",
    "epochs_of_equal_time",
    "load_task",
    "resolved",
]

MAX_EPOCH_FACTOR = 100
"""An implementation that costs very little trains for at most this many times the epochs of the reference."""

load_once = lru_cache(maxsize=1)(tasks.load)


def load_task(config: TrainConfig) -> Task:
    """Return the task of a run, which is loaded again only if the previous call asked for other data."""
    return load_once(config.task, config.data.folder, **configuration.folder_options(vars(config.data)))


def resolved(config: TrainConfig, n: int, task: Task | None = None) -> tuple[TrainConfig, Task]:
    """Return the options of a run of n replicas with the recipe filled in, and its samples, unless they are given.

    Raises:
        ValueError: data is missing.
    """
    task = task or setup.select_samples(load_task(config), config)
    return configuration.resolve(setup.choose_algorithm(config, n), task, n), task


def ada_graph(config: TrainConfig, n: int, rule: adaptive_graph.AdaRule) -> str:
    """Return the spec string that `ada` without options stands for in a run with this rule."""
    filled, task = resolved(config, n)
    steps = setup.count_steps(filled, task, n)
    return adaptive_graph.fit_to_length(filled, setup.method_of(config), steps, rule)


def epochs_of_equal_steps(config: TrainConfig, n: int, reference: TrainConfig, reference_n: int) -> int:
    """Return the number of whole epochs whose steps come closest to those of the reference, at least 1."""
    assert reference.epochs is not None
    steps = reference.epochs * steps_per_epoch(reference, reference_n)
    return max(1, round(steps / steps_per_epoch(config, n)))


def epochs_of_equal_bytes(config: TrainConfig, n: int, reference: TrainConfig) -> int:
    """Return the largest number of whole epochs that send no more than the reference does, at least 1.

    Raises:
        ValueError: the implementation sends nothing, or its traffic is known only after training.
    """
    spending = Spending(config, n, "bytes")
    if not spending.within(1):
        raise ValueError("this implementation sends nothing")
    return max(1, spending.most_epochs(Spending(reference, n, "bytes")))


def epochs_of_equal_time(config: TrainConfig, n: int, reference: TrainConfig) -> int:
    """Return the number of whole epochs whose modelled time comes closest to that of the reference, at least 1.

    Raises:
        ValueError: no machine is described, or the traffic is known only after training.
    """
    if config.clock == ClockConfig():
        raise ValueError("no machine is described. Set at least one of the `clock` options.")
    spending, limit = Spending(config, n, "seconds"), Spending(reference, n, "seconds")
    fewer, budget = max(1, spending.most_epochs(limit)), limit.within(limit.epochs)
    candidates = (fewer, min(fewer + 1, MAX_EPOCH_FACTOR * limit.epochs))
    return min(candidates, key=lambda epochs: abs(spending.within(epochs) - budget))


class Spending:
    """What runs of any length cost; Ada without options thins out over that length.

    Args:
        config: the options of the run.
        n: number of its replicas.
        quantity: "bytes" or "seconds".

    Attributes:
        epochs: those of the options, or of the recipe.
    """

    def __init__(self, config: TrainConfig, n: int, quantity: str) -> None:
        self._config, self._quantity, self._method = resolved(config, n)[0], quantity, setup.method_of(config)
        self._steps = steps_per_epoch(config, n)
        options = configuration.folder_options(vars(config.data))
        is_own = self._config.optimizer.name == OWN
        self._parameters, name = measure_model(config.task, config.data.folder, self._config.model, is_own, **options)
        self._config.optimizer.name = name or self._config.optimizer.name
        self._ada_rule = adaptive_graph.choose_rule(self._config, n)
        self.epochs = self._config.epochs or 1

    def within(self, epochs: int) -> float:
        """Return what a run of so many epochs costs."""
        config = dataclasses.replace(self._config, epochs=epochs)
        config.graph = adaptive_graph.fit_to_length(config, self._method, epochs * self._steps, self._ada_rule)
        costs = step_costs(config, self._parameters, self._steps)
        steps = self._steps * epochs / len(costs)
        if self._quantity == "bytes":
            return self._parameters * steps * sum(cost.bytes for cost in costs)
        return steps * sum(cost.seconds for cost in costs)

    def most_epochs(self, reference: Spending) -> int:
        """Return the largest number of epochs that cost no more than those of the reference."""
        budget = reference.within(reference.epochs) * (1 + 1e-9)
        return bisect.bisect(range(1, MAX_EPOCH_FACTOR * reference.epochs + 1), budget, key=self.within)


def steps_per_epoch(config: TrainConfig, n: int) -> int:
    """Return the steps in an epoch."""
    config, task = resolved(config, n)
    data = dataclasses.replace(config.data, dirichlet=None)
    return len(Batches(task, data, n, 0, config.seed, length=setup.count_epoch_samples(config, task, n)))


@lru_cache(maxsize=16)
def measure_model(
    name: str, folder: str | None, model: str | None, has_own_optimizer: bool, **options: Any
) -> tuple[int, str | None]:
    """Return the number of trained parameters in a task's model, and the `closest_builtin` of its own optimizer."""
    task = load_once(name, folder, **options)
    config = TrainConfig(task=name, model=model, optimizer=OptimizerConfig(OWN if has_own_optimizer else "sgd"))
    built, _ = model_of(config, task, torch.device("cpu"), Conventions())
    optimizer = local_optimizer(config, task, built, task.recipe.lr)
    count = sum(parameter.numel() for parameter in parameters_of(optimizer) if parameter.requires_grad)
    return count, closest_builtin(optimizer) if has_own_optimizer else None
