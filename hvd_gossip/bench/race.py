"""Time to accuracy: methods train one task from the same model and on the same batches.

The clock runs for steps and for the exchanges that they leave in progress. It stands still while the mean of the
replicas is evaluated, which changes no replica.

At a constant learning rate, methods take turns and are evaluated after each. Ranks of an asynchronous method take as
many steps as fit into a turn. A method whose threads poll while it has no turn trains by itself, after the others.

With schedules, a method trains without interruption, and only its final model counts. The schedule of an asynchronous
method follows the clock: it lasts as long as the given steps would take without communication.
"""

from __future__ import annotations

import itertools
import math
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import torch
from torch import nn

from hvd_gossip.bench.measure import Candidate, measure
from hvd_gossip.bench.methods import POLLING, Method, alone, gossip
from hvd_gossip.bench.options import BenchConfig
from hvd_gossip.bench.pacing import Pacer, paced_times
from hvd_gossip.bench.workload import Workload, full_accuracy, rate_factor
from hvd_gossip.comm.runtime.collective_checks import collective_error
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport import allreduce, horovod
from hvd_gossip.metrics.targets import first_reached
from hvd_gossip.torch.averaging import averageable
from hvd_gossip.train.backends.evaluation import evaluate
from hvd_gossip.utils.logs import get_logger

__all__ = ["Curve", "Race"]

logger = get_logger(__name__)

TURNS = 20
"""A method that misses the target takes at least about so many."""
SHORT_TURN_SECONDS, TURN_GROWTH = 1.5, 0.2
"""A longer turn is this part of the time so far, so that quick and slow methods can share one limit."""


@dataclass
class Curve:
    """How one method has trained with one seed.

    Attributes:
        steps: taken by a rank on average until the end of each turn, or in each schedule.
        seconds: on the clock then.
        values: the metric of the mean model then.
        seconds_to_target: when a straight line between two turns first reaches the target, or the time of the first
            schedule that reaches it. None if the target was missed.
    """

    steps: list[float] = field(default_factory=list)
    seconds: list[float] = field(default_factory=list)
    values: list[float] = field(default_factory=list)
    seconds_to_target: float | None = None

    def add(self, steps: float, seconds: float, value: float) -> None:
        """Append an evaluation."""
        self.steps.append(steps)
        self.seconds.append(seconds)
        self.values.append(value)

    def next_steps(self, turn_seconds: float) -> int:
        """Return the steps that fill a turn, by the pace so far; early steps may not have met a periodic average."""
        if not self.steps:
            return 2
        return max(1, round(min(8 * self.steps[-1], turn_seconds * self.steps[-1] / self.seconds[-1])))


class Turn(NamedTuple):
    """The outcome of some steps.

    Attributes:
        steps: taken by a rank on average.
        seconds: that the slowest rank took.
        loss: of the mean model on the test set afterwards.
        value: of the task's metric for that model.
    """

    steps: float
    seconds: float
    loss: float
    value: float


class Replica:
    """One rank's replica while a method trains it; all ranks create and call it together.

    Args:
        world: the ranks.
        workload: what is trained.
        method: how it is trained.
        seed: of the initial model and the batches.
        lengths: the seconds that each step is padded to, or None.
        sleep: the seconds that this rank sleeps before each step.
    """

    def __init__(
        self,
        world: World,
        workload: Workload,
        method: Method,
        seed: int,
        lengths: Iterator[float] | None = None,
        sleep: float = 0.0,
    ) -> None:
        self._world = world
        self._task = workload.task
        self._mean = workload.new_model(seed)
        self._model = workload.new_model(seed)
        self._pacer = Pacer(self._model, lengths) if lengths else None
        self._sleep = sleep
        self._optimizers: list[torch.optim.Optimizer] = []

        def local(parameters: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
            self._optimizers.append(workload.local_optimizer()(parameters))
            return self._optimizers[-1]

        self.training = method(self._model, local)
        if self.training.is_balanced:
            self._batches = workload.balanced_batches(seed, world.rank)
        else:
            self._batches = ((inputs, targets, 1.0) for inputs, targets in workload.batches(seed, world.rank))
        # Horovod copies the optimizer, and decent-dp keeps one for each bucket to itself.
        optimizers = [self.training.optimizer] if self.training.optimizer else self._optimizers
        self._rates = [(group, group["lr"]) for optimizer in optimizers for group in optimizer.param_groups]
        torch.manual_seed(seed * world.size + world.rank)

    def step(self) -> None:
        """Take one step."""
        if self._pacer:
            self._pacer.begin_step()
        inputs, targets, weight = next(self._batches)
        if self._pacer:
            self._pacer.resize(weight)
        if self._sleep:
            time.sleep(self._sleep * weight)
        self.training.step(self._task.loss, inputs, targets, weight)

    def train(self, steps: int, seconds: float, schedule: Callable[[float], float] | None = None) -> Turn:
        """Take so many steps, or train for so many seconds if the method is asynchronous, and evaluate the mean.

        Args:
            steps: their number.
            seconds: the time of an asynchronous method.
            schedule: returns the factor of the learning rate for the part that is done.
        """
        self._world.comm.Barrier()
        begin = time.perf_counter()
        taken = 0
        while True:
            elapsed = time.perf_counter() - begin
            progress = elapsed / seconds if self.training.is_asynchronous else (taken + 0.5) / steps
            if progress >= 1:
                break
            if schedule:
                for group, peak in self._rates:
                    group["lr"] = peak * schedule(progress)
            self.step()
            taken += 1
        self.training.finish()
        counts, times = zip(*self._world.allgather((taken, time.perf_counter() - begin)), strict=True)
        return Turn(sum(counts) / self._world.size, max(times), *self._evaluate_mean())

    @torch.no_grad()
    def _evaluate_mean(self) -> tuple[float, float]:
        """Return the loss and the metric of the mean of all replicas on the test set."""
        world = self._world
        self._mean.load_state_dict(self._model.state_dict())
        allreduce.means_(world, averageable(self._mean))
        part = evaluate(self._mean, self._task, torch.device("cpu"), world.size, world.rank)
        scores = part.compute_on(world, world.size)
        assert scores is not None
        return scores.loss or 0.0, scores.score


class Race:
    """The methods' curves on one workload.

    Args:
        world: the ranks.
        config: the options, with a task.

    Attributes:
        workload: what is trained.
        target: the value of the task's metric. With schedules and no `--target`, each seed sets it to full accuracy.
        curves: by the name of the method, one for each seed that was run.

    Raises:
        ValueError: the data or the model is not there, or there is no target.
    """

    def __init__(self, world: World, config: BenchConfig) -> None:
        self._world = world
        self._config = config
        self.workload = Workload(config, world.size)
        task = self.workload.task
        target = task.target if config.target is None and not config.steps else config.target
        if target is None and not config.steps:
            raise ValueError(f"Task {task.name!r} has no target. Set one with --target, or use --steps.")
        if target is not None and task.metric.unit == "%" and not 0 <= target <= 1:
            raise ValueError(f"--target must be between 0 and 1 (0.86 means 86 %), but got {target:g}.")
        self.target = math.nan if target is None else target
        self._step_seconds = float(config.step_seconds or 0)
        self.curves: dict[str, list[Curve]] = {}

    def run(self, methods: Mapping[str, Method], seed: int) -> None:
        """Train by each method until it has reached the target, used its time or schedules, or diverged; on all ranks.

        Args:
            methods: by name.
            seed: of the initial model, the batches and the lengths of paced steps.
        """
        config = self._config
        horovod.stop()
        if not self._step_seconds and (config.steps or config.slow_rank > 1):
            self._step_seconds = self._measure_step(seed)
        if config.steps and config.target is None:
            self.target = self._measure_full_accuracy(seed)
        curves = {name: Curve() for name in methods}
        for name, curve in curves.items():
            self.curves.setdefault(name, []).append(curve)
        if config.steps:
            for name, method in methods.items():
                self._run_schedules(name, method, seed, curves[name])
            return
        runs = {name: self._turns(method, seed, curves[name]) for name, method in methods.items()}
        last = [runs.pop(name) for name in methods if any(part in name for part in POLLING)]
        for heat in [list(runs.values()), *([run] for run in last)]:
            while heat:
                heat = [run for run in heat if next(run, False)]

    def _measure_step(self, seed: int) -> float:
        """Return the seconds of a step without communication."""
        replica = Replica(self._world, self.workload, alone, seed)
        [timing] = measure(self._world, [Candidate("step", replica.step)], seconds=0.0, turn_seconds=0.2, min_turns=10)
        # Where ranks share cores, turns in which they were spread unevenly take longer.
        return min(timing.seconds)

    def _measure_full_accuracy(self, seed: int) -> float:
        """Return the target that follows from allreduce with the longest schedule; this run is not paced."""
        method = partial(gossip, algorithm="allreduce", allreduce_backend="mpi")
        replica = Replica(self._world, self.workload, method, seed)
        turn = replica.train(max(self._config.steps), math.inf, rate_factor)
        if not math.isfinite(turn.loss):
            raise collective_error(f"Allreduce diverged with --lr {self.workload.lr:g}, so there is no target.")
        return full_accuracy(self.workload.task.metric, turn.value)

    def _start(self, method: Method, seed: int) -> Replica:
        """Return a replica whose steps are paced or delayed as the options say."""
        config = self._config
        world = self._world
        if config.step_seconds:
            times = paced_times(config.step_seconds, config.step_spread, config.slow_rank, seed, world.size)
            lengths = (float(times(step)[world.rank]) for step in itertools.count())
            return Replica(world, self.workload, method, seed, lengths)
        sleep = (config.slow_rank - 1) * self._step_seconds if world.rank == 0 else 0.0
        return Replica(world, self.workload, method, seed, sleep=sleep)

    def _run_schedules(self, name: str, method: Method, seed: int, curve: Curve) -> None:
        """Train from the start with ever longer schedules, until one ends at the target."""
        for steps in sorted(self._config.steps):
            if self._world.rank == 0:
                logger.info("training %s with a schedule of %d steps", name, steps)
            replica = self._start(method, seed)
            turn = replica.train(steps, steps * self._step_seconds, rate_factor)
            replica.training.free()
            curve.add(turn.steps, turn.seconds, turn.value)
            if not math.isnan(self._first_reached([turn.seconds], [turn.value])):
                curve.seconds_to_target = turn.seconds
                return

    def _turns(self, method: Method, seed: int, curve: Curve) -> Iterator[bool]:
        """Train by one method at a constant learning rate, and yield after each turn."""
        limit = self._config.seconds
        replica = self._start(method, seed)
        steps = seconds = loss = 0.0
        while seconds < limit and curve.seconds_to_target is None and not math.isnan(loss):
            length = min(limit / TURNS, max(SHORT_TURN_SECONDS, TURN_GROWTH * seconds))
            turn = replica.train(curve.next_steps(length), length)
            steps += turn.steps
            seconds += turn.seconds
            loss = turn.loss
            curve.add(steps, seconds, turn.value)
            reached = self._first_reached(curve.seconds, curve.values)
            curve.seconds_to_target = None if math.isnan(reached) else reached
            yield True
        replica.training.free()

    def _first_reached(self, seconds: list[float], values: list[float]) -> float:
        return first_reached(seconds, values, self.target, self.workload.task.metric.higher_is_better)
