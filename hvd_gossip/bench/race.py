"""Seconds to a target: methods train one task in turns, from the same model and on the same batches.

The clock runs for steps and for the exchanges that a turn leaves under way. It stands while the mean of the replicas is
evaluated after each turn, which changes no replica. Ranks of an asynchronous method take as many steps as fit into a
turn, each at its own pace. A method whose threads poll while it has no turn trains by itself, after the others.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial

import torch
from torch import Tensor, nn

from hvd_gossip import tasks
from hvd_gossip.bench.measure import Candidate, measure
from hvd_gossip.bench.methods import POLLING, MakeOptimizer, Method, alone
from hvd_gossip.bench.options import BenchConfig
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport import allreduce, horovod
from hvd_gossip.metrics.targets import first_reached
from hvd_gossip.tasks import Task
from hvd_gossip.tasks.base import skew_labels
from hvd_gossip.torch.averaging import averageable
from hvd_gossip.train.backends.evaluation import means, totals
from hvd_gossip.train.backends.sampling import DirichletSampler
from hvd_gossip.train.optimizers import create_optimizer
from hvd_gossip.train.options import OptimizerConfig
from hvd_gossip.utils import spec_string

__all__ = ["Curve", "Race"]

TURNS = 20
"""A method that misses the target takes at least about so many."""
SHORT_TURN_SECONDS, TURN_GROWTH = 1.5, 0.2
"""A longer turn is this part of the time so far, so that quick and slow methods can share one limit."""


@dataclass
class Curve:
    """How one method has trained with one seed.

    Attributes:
        steps: taken by a rank on average until the end of each turn.
        seconds: on the clock then.
        values: the metric of the mean model then.
        seconds_to_target: when a straight line between two turns first reaches the target, or None.
    """

    steps: list[float] = field(default_factory=list)
    seconds: list[float] = field(default_factory=list)
    values: list[float] = field(default_factory=list)
    seconds_to_target: float | None = None

    def next_steps(self, turn_seconds: float) -> int:
        """Return the steps that fill a turn, by the pace so far; early steps may not have met a periodic average."""
        if not self.steps:
            return 2
        return max(1, round(min(8 * self.steps[-1], turn_seconds * self.steps[-1] / self.seconds[-1])))


class Race:
    """A task with its model, learning rate and target.

    Args:
        world: the ranks.
        config: the options, with a task.

    Attributes:
        curves: by the name of the method, one for each seed that was run.

    Raises:
        ValueError: the data or the model is not there, or there is no target.
    """

    def __init__(self, world: World, config: BenchConfig) -> None:
        assert config.task is not None
        self._world, self._config = world, config
        self.task: Task = tasks.load(config.task, config.folder)
        if config.validation:
            self.task = tasks.hold_out(self.task, config.validation, config.seed)
        self.model, self.lr = config.model or self.task.model, float(config.lr or self.task.recipe.lr)
        spec_string.check_choice("model", self.model, self.task.models)
        if (target := self.task.target if config.target is None else config.target) is None:
            raise ValueError(f"Task {self.task.name!r} has no target. Set one with --target.")
        if self.task.metric.unit == "%" and not 0 <= target <= 1:
            raise ValueError(f"--target must be between 0 and 1 (0.86 means 86 %), but got {target:g}.")
        if len(self.task.train) < world.size * config.batch_size:
            raise ValueError(
                f"Task {self.task.name!r} has too few samples for one batch per rank. Reduce --batch_size."
            )
        if config.dirichlet:
            skew_labels(self.task)
        self.target, self._sleep = target, 0.0
        self.curves: dict[str, list[Curve]] = {}

    def local_optimizer(self, lr: float) -> MakeOptimizer:
        """Return the optimizer that the task's recipe is meant for, without weight decay."""
        return partial(create_optimizer, OptimizerConfig(name=self.task.recipe.optimizer), lr=lr)

    def run(self, methods: Mapping[str, Method], seed: int, give_up: float = math.inf) -> None:
        """Let the methods take turns until each has reached the target, used its time or diverged; on all ranks.

        Args:
            methods: by name.
            seed: of the first model and the batches.
            give_up: seconds after which the result is of no interest.
        """
        horovod.stop()
        self._sleep, runs = self._sleep or self._lateness(seed), {}
        for name, method in methods.items():
            self.curves.setdefault(name, []).append(curve := Curve())
            runs[name] = self._turns(method, seed, curve, give_up)
        last = [runs.pop(name) for name in methods if any(part in name for part in POLLING)]
        for heat in [list(runs.values()), *([run] for run in last)]:
            while heat:
                heat = [run for run in heat if next(run, False)]

    def _lateness(self, seed: int) -> float:
        """Return the seconds that rank 0 sleeps in a step, by the time of one without communication."""
        if self._config.slow_rank == 1:
            return 0.0
        model, batches = self.task.models[self.model](), self._batches(seed)
        training = alone(model, self.local_optimizer(self.lr))
        step = Candidate("step", lambda: training.step(self.task.loss, *next(batches)))
        [timing] = measure(self._world, [step], seconds=0.0, turn_seconds=0.2, min_turns=10)
        # Where ranks share cores, turns in which they were spread unevenly take longer.
        return (self._config.slow_rank - 1) * min(timing.seconds)

    def _turns(self, method: Method, seed: int, curve: Curve, give_up: float) -> Iterator[bool]:
        """Train by one method, and yield after each turn."""
        world, task, limit = self._world, self.task, self._config.seconds
        torch.manual_seed(seed)
        model, mean = task.models[self.model](), task.models[self.model]()
        training, batches = method(model, self.local_optimizer(self.lr)), self._batches(seed)
        torch.manual_seed(seed * world.size + world.rank)
        steps = seconds = loss = 0.0
        while seconds < min(limit, give_up) and curve.seconds_to_target is None and not math.isnan(loss):
            turn = min(limit / TURNS, max(SHORT_TURN_SECONDS, TURN_GROWTH * seconds))
            count = curve.next_steps(turn)
            world.comm.Barrier()
            begin, taken = time.perf_counter(), 0
            while time.perf_counter() < begin + turn if training.is_asynchronous else taken < count:
                if self._sleep and world.rank == 0:
                    time.sleep(self._sleep)
                training.step(task.loss, *next(batches))
                taken += 1
            training.finish()
            counts, times = zip(*world.allgather((taken, time.perf_counter() - begin)), strict=True)
            steps, seconds = steps + sum(counts) / world.size, seconds + max(times)
            mean.load_state_dict(model.state_dict())
            loss, value = self._evaluate_mean(mean)
            curve.steps.append(steps)
            curve.seconds.append(seconds)
            curve.values.append(value)
            reached = first_reached(curve.seconds, curve.values, self.target, task.metric.higher_is_better)
            curve.seconds_to_target = None if math.isnan(reached) else reached
            yield True
        training.free()

    def _batches(self, seed: int) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield this rank's whole batches, epoch after epoch."""
        world, task, size = self._world, self.task, self._config.batch_size
        common, own = (torch.Generator().manual_seed(s) for s in (seed, (seed + 1) * world.size + world.rank))
        skewed = self._skewed_shard(seed) if self._config.dirichlet else None
        while True:
            shard = torch.randperm(len(task.train), generator=common)[world.rank :: world.size]
            if skewed is not None:
                shard = skewed[torch.randperm(len(skewed), generator=own)]
            for indices in shard.split(size)[: len(task.train) // (world.size * size)]:
                inputs, targets = task.train.__getitems__(indices.tolist())
                yield task.augment(inputs, own) if task.augment else inputs, targets

    def _skewed_shard(self, seed: int) -> Tensor:
        """Return this rank's samples, repeated as often as all ranks' epochs need.

        Raises:
            ValueError: on every rank, when one has none.
        """
        world, concentration = self._world, float(self._config.dirichlet or 0)
        shard = DirichletSampler(skew_labels(self.task), concentration, world.size, world.rank, seed).indices
        world.raise_collectively(
            None if len(shard) else f"--dirichlet {concentration:g} leaves a rank without samples. Increase it."
        )
        return torch.from_numpy(shard).repeat(-(-len(self.task.train) // len(shard)))

    @torch.no_grad()
    def _evaluate_mean(self, model: nn.Module) -> tuple[float, float]:
        """Make a model the mean of those of all ranks, and return its loss and its metric on the test set."""
        world, task = self._world, self.task
        allreduce.means_(world, averageable(model))
        sums = allreduce.sum_(world, totals(model, task, torch.device("cpu"), world.size, world.rank))
        return means(task, sums.tolist())
