"""What an experiment will take and can show, before it runs: time, disk, and the smallest visible difference."""

from __future__ import annotations

import heapq
import math
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from hvd_gossip import tasks
from hvd_gossip.dbench import budgets, runs
from hvd_gossip.dbench.compare import format_bytes
from hvd_gossip.dbench.experiment import Experiment, RunSpec, runs_of
from hvd_gossip.dbench.seed_noise import SeedNoise, planned
from hvd_gossip.graphs.analysis.step_time import FORWARD_PART
from hvd_gossip.train import setup
from hvd_gossip.train.backends import device as devices, evaluation
from hvd_gossip.train.backends.computation import Computation
from hvd_gossip.train.backends.task_model import build_model
from hvd_gossip.train.backends.trial_passes import training_batch
from hvd_gossip.train.options import TrainConfig
from hvd_gossip.train.own_recipe import local_optimizer
from hvd_gossip.utils import allocator
from hvd_gossip.utils.batches import tensors_of
from hvd_gossip.utils.terminal import duration

__all__ = ["effort", "total_seconds", "visible_differences"]

RECORD_BYTES, EPOCH_SECONDS, RUN_SECONDS = 16_000, 0.1, 2.0
"""About what the records of an epoch take on the disk and to be written, and the start of a run."""
PASS_SECONDS = 0.25
"""The batch of a trial stops growing once its passes take this long."""
BATCHED_REPLICAS = 8
"""A simulation takes about as long per sample as one model on the batches of this many replicas."""
USUAL_DEVIATION = 0.3
"""Points between seeds that the example of a dry run assumes, until finished runs tell."""


class Trial(NamedTuple):
    """What one replica costs: the seconds per training sample, and the bytes of its model and optimizer state."""

    sample_seconds: float
    model_bytes: int
    state_bytes: int


def try_model(config: TrainConfig, task: tasks.Task, full_size: int) -> Trial:
    """Time the passes of one model on batches that grow to this size, and take a step to size the optimizer."""
    device = devices.choose(config.device, 0, 1)
    model, parts = build_model(setup.Setup(config, task, *setup.build_method(config, config.n or 1)), device)
    computation = Computation(parts, model, device, "fp32")

    def time_passes(size: int) -> float:
        batch = training_batch(parts.task, size, device)
        begin = time.perf_counter()
        loss = computation.loss(model, *batch)
        loss.backward()
        # This waits for a GPU.
        loss.item()
        return time.perf_counter() - begin

    # BatchNorm may need two samples. The first passes also allocate memory and choose kernels.
    size = min(full_size, max(2, parts.task.min_batch_size))
    time_passes(size)
    while (seconds := time_passes(size)) < PASS_SECONDS and size < full_size:
        size = min(2 * size, full_size)
    optimizer = local_optimizer(config, parts.task, model, task.recipe.lr)
    optimizer.step()
    model_bytes = sum(tensor.nbytes for tensor in (*model.parameters(), *model.buffers()))
    return Trial(seconds / size, model_bytes, sum(tensor.nbytes for tensor in tensors_of(optimizer.state_dict())))


def effort(experiment: Experiment, specs: Sequence[RunSpec], jobs: int, is_simulated: bool) -> str:
    """Return a sentence on the time and the disk that runs take, without what their averages add."""
    trials: dict[str, Trial] = {}
    samples: dict[tuple[str, str], tasks.Task] = {}
    seconds = []
    disk = passing = 0.0
    has_begun = any(runs_of(experiment.path, name) for name in experiment.implementations)
    devices.share_cores(jobs)
    allocator.keep_freed_memory()
    try:
        for spec in specs:
            given = spec.config()
            if tasks.is_user_task(given.task) and not has_begun:
                # A dry run is also how one looks at an experiment of somebody else.
                raise ValueError(f"an estimate would execute {given.task}. Start with one seed and add more later.")
            # Choosing the samples of a large dataset is slow, and the seed hardly changes their number.
            data = given.task, repr(given.data)
            config, task = budgets.resolved(given, spec.n, samples.get(data))
            samples[data] = task
            assert config.epochs
            size = (config.data.batch_size or 1) * (min(spec.n, BATCHED_REPLICAS) if is_simulated else 1)
            workload = repr((data, config.model, config.optimizer.name, size))
            if workload not in trials:
                trials[workload] = try_model(config, task, size)
            trial = trials[workload]
            each = 0 if config.evaluate == "averaged" else evaluation.count_replica_samples(config, task)
            tested = math.ceil(config.epochs / config.evaluate_every) * (len(task.test) + spec.n * each)
            trained = config.epochs * (setup.count_epoch_samples(config, task, spec.n) or len(task.train))
            work = (trained + FORWARD_PART * tested) * trial.sample_seconds
            seconds.append(work / (1 if is_simulated else spec.n) + config.epochs * EPOCH_SECONDS + RUN_SECONDS)
            checkpoint = spec.n * (trial.model_bytes + trial.state_bytes)
            disk += min(config.keep_checkpoints, config.epochs) * checkpoint
            disk += config.epochs * RECORD_BYTES + (config.merge is not False) * trial.model_bytes
            # A run that goes on has a checkpoint in any case, and writes the next one beside it.
            passing = max(passing, (1 + (not config.keep_checkpoints)) * checkpoint)
    except ValueError as error:
        return f"{len(specs)} runs; time and disk are not estimated: {error}"
    where = f"{jobs} at a time" if is_simulated else "if each rank is as fast as this process and communication is free"
    total = duration(total_seconds(seconds, jobs))
    subject = "1 run takes" if len(specs) == 1 else f"{len(specs)} runs take"
    return f"{subject} roughly {total}, {where}, and {format_bytes(disk + jobs * passing)} of disk"


def total_seconds(seconds: Iterable[float], jobs: int) -> float:
    """Return how long runs take that start in the given order, `jobs` at a time.

    Example:
        >>> total_seconds([30, 10, 10, 20], jobs=2)
        40.0
    """
    ends = [0.0] * jobs
    for length in seconds:
        heapq.heapreplace(ends, ends[0] + length)
    return max(ends)


def visible_differences(experiment: Experiment) -> str:
    """Return a sentence on the smallest difference from the baseline that the report will find with these seeds."""
    counts = {name: len(experiment.grid(name).seeds) for name in experiment.implementations}
    seeds = min((count for count in counts.values() if count > 1), default=1)
    implementations = max(Counter(n for _, n in experiment.groups).values())
    if seeds < 2 or implementations < 2:
        return "at least two implementations and two seeds are needed to detect a difference"
    factor = planned(implementations, seeds).detectable
    text = f"with {seeds} seeds the smallest detectable difference is {factor:.2g} standard deviations between seeds"
    if not (found := deviation_so_far(experiment)):
        return f"{text}: {factor * USUAL_DEVIATION:.2g} points for a standard deviation of {USUAL_DEVIATION}"
    deviation, unit = found
    return f"{text}: {factor * deviation:.2g} {unit}, estimated from the finished runs"


def deviation_so_far(experiment: Experiment) -> tuple[float, str] | None:
    """Return the largest standard deviation between seeds that the finished runs of a scale show, and its unit."""
    results: dict[int, dict[str, dict[int, float]]] = {}
    unit = ""
    for name, n in experiment.groups:
        for run in map(runs.read, filter(runs.is_finished, runs_of(experiment.path, name, n))):
            if not run.is_validated and not run.diverged and math.isfinite(run.final_metric()):
                results.setdefault(n, {}).setdefault(name, {})[run.config["seed"]] = run.final_metric()
                unit = "points" if run.in_percent else f"in {run.metric}"
    variances = [SeedNoise(of_scale).pooled().value for of_scale in results.values()]
    known = list(filter(math.isfinite, variances))
    return (math.sqrt(max(known)), unit) if known else None
