"""Running an experiment, several runs at the same time: finished ones are skipped, interrupted ones are resumed."""

from __future__ import annotations

import contextlib
import shlex
import sys
import time
from collections.abc import Callable, Generator, Sequence
from pathlib import Path
from typing import IO, NamedTuple

from hvd_gossip import tasks
from hvd_gossip.dbench import experiment_file
from hvd_gossip.dbench.experiment import Experiment, RunSpec, command, run_specs
from hvd_gossip.dbench.launch import (
    LaunchedCommand,
    Simulation,
    exit_on_signals,
    prepare_simulations,
    simulation_arguments,
)
from hvd_gossip.dbench.runs import score
from hvd_gossip.train.records import log, run_folder
from hvd_gossip.utils.cores import usable_cores
from hvd_gossip.utils.terminal import duration

__all__ = ["best_learning_rates", "dry_run", "run"]

Progress = Callable[[str], None]
"""A function that is called with each line of progress."""
POLL_SECONDS = 0.02


class EndedRun(NamedTuple):
    """A run that has ended.

    Attributes:
        spec: which run it is.
        status: its exit status.
        seconds: how long it took.
    """

    spec: RunSpec
    status: int
    seconds: float


def run(experiment: Experiment, progress: Progress = print) -> list[RunSpec]:
    """Run all unfinished runs of an experiment.

    Args:
        experiment: as `experiment_file.read` returns it.
        progress: called with a line when a run ends, with the time that is left.

    Returns:
        The runs that failed.

    Raises:
        ValueError: data is missing, or the folder is in use by another job or holds another experiment.
    """
    folder = Path(experiment.folder).expanduser()
    if is_simulated(experiment):
        prepare_simulations()
    for config in {config.task: config for config in (spec.config() for spec in run_specs(experiment))}.values():
        tasks.load(config.task, config.data.folder)
    with lock(experiment, folder), exit_on_signals():
        failed = run_all(experiment, run_specs(experiment), progress)
        if len(experiment.learning_rates) > 1:
            specs = run_specs(experiment, best_learning_rates(experiment))
            if later := [spec for spec in specs if not spec.is_tuning]:
                failed += run_all(experiment, later, progress)
    return failed


def dry_run(experiment: Experiment) -> None:
    """Print the commands of all unfinished runs.

    Args:
        experiment: as `experiment_file.read` returns it.

    Raises:
        ValueError: the folder holds another experiment.
    """
    experiment_file.check_folder(experiment, Path(experiment.folder).expanduser())
    specs = run_specs(experiment, best_learning_rates(experiment))
    unfinished = [spec for spec in specs if not is_finished(spec)]
    for spec in unfinished:
        sys.stdout.write(shlex.join(command(experiment, spec)) + "\n")
    if not unfinished:
        sys.stdout.write("# all runs are finished\n")
    elif any(spec.is_tuning for spec in unfinished):
        sys.stdout.write("# then the best learning rate of each implementation and scale with all seeds\n")


def lock(experiment: Experiment, folder: Path) -> IO[str]:
    """Lock the folder of an experiment and save the experiment in it; the lock lasts until the file is closed.

    Raises:
        ValueError: the folder cannot be used, is in use by another job, or holds another experiment.
    """
    try:
        folder.mkdir(parents=True, exist_ok=True)
        file = run_folder.lock(folder)
        experiment_file.check_folder(experiment, folder)
        experiment_file.save(experiment, folder)
    except OSError as error:
        raise ValueError(f"the experiment's folder {folder} cannot be used: {error}") from error
    return file


def run_all(experiment: Experiment, specs: Sequence[RunSpec], progress: Progress) -> list[RunSpec]:
    """Run those of the given runs that are unfinished, and return those that failed."""
    unfinished = [spec for spec in specs if not is_finished(spec)]
    finished, failed, start = len(specs) - len(unfinished), [], time.monotonic()
    if finished:
        progress(f"{finished} of {len(specs)} runs are finished already")
    replicas, done = sum(spec.n for spec in unfinished), 0
    with contextlib.closing(run_at_once(experiment, unfinished)) as ended_runs:
        for index, (spec, status, seconds) in enumerate(ended_runs, start=1):
            result = "done"
            if has_diverged(spec):
                result = f"DIVERGED, see {log_path(spec)}"
            elif status != 0 or not is_finished(spec):
                failed.append(spec)
                result = f"FAILED with status {status}, see {log_path(spec)}"
            # The time of a simulated run is proportional to its replicas; runs on ranks are quicker than this estimate.
            done += spec.n
            remaining = (time.monotonic() - start) / done * (replicas - done)
            text = f"{finished + index}/{len(specs)}  {spec.name}  {result} in {duration(seconds)}"
            progress(text + (f", {duration(remaining)} left" if remaining else ""))
    return failed


def run_at_once(experiment: Experiment, specs: Sequence[RunSpec]) -> Generator[EndedRun]:
    """Run several at the same time, and yield each when it ends; closing the generator ends the others."""
    waiting, running = list(specs), list[tuple[RunSpec, LaunchedCommand | Simulation, float]]()
    jobs = experiment.jobs or (usable_cores() if is_simulated(experiment) else 1)
    try:
        while waiting or running:
            while waiting and len(running) < jobs:
                spec = waiting.pop(0)
                running.append((spec, start_run(experiment, spec, jobs), time.monotonic()))
            time.sleep(POLL_SECONDS)
            for entry in [entry for entry in running if entry[1].poll() is not None]:
                running.remove(entry)
                spec, process, begin = entry
                yield EndedRun(spec, process.poll() or 0, time.monotonic() - begin)
    finally:
        for _, process, _ in running:
            process.end()


def is_simulated(experiment: Experiment) -> bool:
    """Return whether the runs are simulations, which need one core each."""
    return simulation_arguments(shlex.split(experiment.launch)) is not None


def start_run(experiment: Experiment, spec: RunSpec, jobs: int) -> LaunchedCommand | Simulation:
    """Start a run: a simulation in a process that has all imports, anything else by its command."""
    words = command(experiment, spec)
    arguments = simulation_arguments(words)
    return LaunchedCommand(words, log_path(spec)) if arguments is None else Simulation(arguments, log_path(spec), jobs)


def log_path(spec: RunSpec) -> Path:
    """Return the file for the output of a run, which lies beside its folder."""
    return spec.folder.with_name(spec.name + ".log")


def is_finished(spec: RunSpec) -> bool:
    """Return whether all epochs of a run are done, or it has ended because it diverged."""
    path = spec.folder / run_folder.CONFIG
    if not path.exists():
        return False
    is_complete = len(log.read(spec.folder / "metrics.jsonl")) == run_folder.read_config(path).get("epochs")
    return is_complete or has_diverged(spec)


def has_diverged(spec: RunSpec) -> bool:
    """Return whether a run has ended because it diverged."""
    return any("diverged" in record for record in log.read(spec.folder / "metrics.jsonl")[-1:])


def best_learning_rates(experiment: Experiment) -> dict[tuple[str, int], float]:
    """Return by implementation and scale the learning rate with the best metric on the validation samples.

    Of equals it is the smaller one. Where a learning rate has not been tried to the end, the choice is open.
    """
    tried: dict[tuple[str, int], list[RunSpec]] = {}
    for spec in run_specs(experiment):
        if spec.is_tuning:
            tried.setdefault((spec.implementation, spec.n), []).append(spec)
    return {key: best_learning_rate(specs) for key, specs in tried.items() if all(map(is_finished, specs))}


def best_learning_rate(specs: list[RunSpec]) -> float:
    """Return the learning rate of the run with the best final metric."""
    return -max((final_score(spec), -(spec.learning_rate or 0.0)) for spec in specs)[1]


def final_score(spec: RunSpec) -> float:
    """Return the final metric of the averaged model of a finished run as a score, where higher is better."""
    metric = run_folder.read_about(spec.folder)["task"]["metric"]
    # The last epoch is evaluated whatever evaluate_every is.
    value = log.read(spec.folder / "metrics.jsonl")[-1].get(metric["name"])
    return score(value, metric["higher_is_better"])
