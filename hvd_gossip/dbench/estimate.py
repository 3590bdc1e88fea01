"""What an experiment will take and can show, before it runs: time, disk, and the smallest visible difference."""

from __future__ import annotations

import heapq
import math
from collections import Counter
from collections.abc import Iterable, Sequence
from pathlib import Path

from hvd_gossip import tasks
from hvd_gossip.dbench import budgets, runs
from hvd_gossip.dbench.compare import format_bytes
from hvd_gossip.dbench.experiment import Experiment, RunSpec, runs_of
from hvd_gossip.dbench.seed_noise import SeedNoise, planned
from hvd_gossip.dbench.trials import Trials
from hvd_gossip.train.backends import device, evaluation
from hvd_gossip.train.backends.vmap_defaults import with_vmap_defaults
from hvd_gossip.train.setup import count_epoch_samples
from hvd_gossip.utils import allocator
from hvd_gossip.utils.terminal import duration

__all__ = ["effort", "total_seconds", "visible_differences"]

RECORD_BYTES, EPOCH_SECONDS, RUN_SECONDS = 16_000, 0.1, 2.0
"""About what the records of an epoch take on the disk and to be written, and the start of a run."""
USUAL_DEVIATION = 0.3
"""Points between seeds that the example of a dry run assumes, until finished runs tell."""


def effort(experiment: Experiment, specs: Sequence[RunSpec], jobs: int, is_simulated: bool) -> str:
    """Return a sentence on the time and the disk that runs take, by a few simulated steps of each implementation."""
    trials = Trials()
    samples: dict[tuple[str, str], tasks.Task] = {}
    seconds, disk, passing, parent = [], 0.0, 0.0, Path(experiment.folder).expanduser()
    has_begun = any(runs_of(parent, name) for name in experiment.implementations)
    device.share_cores(jobs)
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
            if is_simulated:
                config = with_vmap_defaults(given, config, task.recipe)
            assert config.epochs
            trial = trials.of(spec.implementation, config, task)
            evaluations = math.ceil(config.epochs / config.evaluate_every)
            each = 0 if config.evaluate == "averaged" else evaluation.count_replica_samples(config, task)
            tested = evaluations * (len(task.test) + spec.n * each)
            trained = count_epoch_samples(config, spec.n) or len(task.train)
            work = config.epochs * trained * trial.training + tested * trial.evaluation
            seconds.append(work / (1 if is_simulated else spec.n) + config.epochs * EPOCH_SECONDS + RUN_SECONDS)
            disk += min(config.keep_checkpoints, config.epochs) * spec.n * trial.checkpoint
            disk += config.epochs * RECORD_BYTES + (config.merge is not False) * trial.model
            # A run that goes on has a checkpoint in any case, and writes the next one beside it.
            passing = max(passing, (1 + (not config.keep_checkpoints)) * spec.n * trial.checkpoint)
    except ValueError as error:
        return f"{len(specs)} runs; time and disk are not estimated: {error}"
    where = f"{jobs} at a time" if is_simulated else "if each rank is as fast as this process and communication is free"
    total = duration(total_seconds(seconds, jobs))
    subject = "1 run takes" if len(specs) == 1 else f"{len(specs)} runs take"
    return f"{subject} roughly {total}, {where}, and up to {format_bytes(disk + jobs * passing)} of disk"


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
    parent = Path(experiment.folder).expanduser()
    results: dict[int, dict[str, dict[int, float]]] = {}
    unit = ""
    for name, n in experiment.groups:
        for run in map(runs.read, filter(runs.is_finished, runs_of(parent, name, n))):
            if not run.is_validated and not run.diverged and math.isfinite(run.final_metric()):
                results.setdefault(n, {}).setdefault(name, {})[run.config["seed"]] = run.final_metric()
                unit = "points" if run.in_percent else f"in {run.metric}"
    variances = [SeedNoise(of_scale).pooled().value for of_scale in results.values()]
    known = list(filter(math.isfinite, variances))
    return (math.sqrt(max(known)), unit) if known else None
