"""Running an experiment, several runs at the same time: finished ones are skipped, interrupted ones are resumed."""

from __future__ import annotations

import contextlib
import shlex
import time
from collections.abc import Callable, Collection, Generator, Iterable, Sequence
from pathlib import Path
from typing import IO, NamedTuple

from hvd_gossip import tasks
from hvd_gossip.dbench import estimate, experiment_file, failures, outdated, tuning
from hvd_gossip.dbench.experiment import Experiment, RunSpec, command, run_specs, runs_of
from hvd_gossip.dbench.launch import (
    LaunchedCommand,
    Simulation,
    exit_on_signals,
    prepare_simulations,
    simulation_arguments,
)
from hvd_gossip.dbench.runs import data_differences, has_diverged, is_finished, read_all
from hvd_gossip.dbench.time_limit import TimeLimit, TimeLimitError
from hvd_gossip.tasks.source_files import source_digests
from hvd_gossip.tasks.user_task import check_file
from hvd_gossip.train import setup
from hvd_gossip.train.config import folder_options
from hvd_gossip.train.options import TrainConfig
from hvd_gossip.train.records import log, run_folder
from hvd_gossip.train.records.checkpoint import complete_checkpoints
from hvd_gossip.train.records.checksums import (
    Checksums,
    changed_data,
    have_changed,
    read_checksums,
    take_checksums,
)
from hvd_gossip.train.records.data_record import edited_files
from hvd_gossip.train.records.merged import MERGED
from hvd_gossip.utils.cores import usable_cores
from hvd_gossip.utils.plotting import counted
from hvd_gossip.utils.terminal import duration, printable

__all__ = ["dry_run", "run"]

Progress = Callable[[str], None]
"""A function that is called with each line of progress."""
POLL_SECONDS = 0.02


class EndedRun(NamedTuple):
    """A run that has ended.

    Attributes:
        spec: which run it is.
        status: its exit status.
        seconds: how long it took.
        running: by name, how long the runs that are still going have taken so far.
    """

    spec: RunSpec
    status: int
    seconds: float
    running: dict[str, float]


def run(
    experiment: Experiment, progress: Progress = print, repeats_outdated: bool = False, limit: TimeLimit | None = None
) -> list[RunSpec]:
    """Run all unfinished runs of an experiment.

    Args:
        experiment: as `experiment_file.read` returns it.
        progress: called with a line before runs start, and with the time that is left when one of them ends.
        repeats_outdated: whether to move runs aside that an edit has outdated, and to train them again.
        limit: when to stop (default: never). Runs that are still going then save a checkpoint.

    Returns:
        The runs that failed.

    Raises:
        ValueError: data is missing, or the folder is in use by another job, holds another experiment, or holds
            outdated runs that shall not be repeated; or the limit is shorter than the start-up.
        TimeLimitError: runs are left at the limit.
    """
    limit = limit or TimeLimit()
    folder = experiment.path
    if is_simulated(experiment):
        prepare_simulations()
    check_inputs(experiment)
    if limit.is_over:
        raise ValueError("The start-up alone has used up --time_limit, so no run can make progress. Raise the limit.")
    with lock(experiment, folder, progress, repeats_outdated), exit_on_signals():
        failed: list[RunSpec] = []
        # Results of runs that try rates call for further ones: beyond the edge of the grid, and then for all seeds.
        seen: set[tuple[Path, bool]] = set()
        while specs := [spec for spec in tuning.current_specs(experiment) if (spec.folder, spec.is_tuning) not in seen]:
            specs = most_urgent(experiment, specs) if limit.is_set else specs
            specs = [spec for spec in specs if spec.is_tuning] or specs
            if any(experiment.grid(name).is_tuned for name in experiment.implementations):
                progress("trying learning rates" if specs[0].is_tuning else "training with the best learning rates")
            seen.update((spec.folder, spec.is_tuning) for spec in specs)
            failed += run_all(experiment, specs, progress, limit)
        searches = tuning.searches(experiment)
        for (name, n), found in searches.items():
            if experiment.tune_only and found.scores:
                progress(tuning.describe(name, n, found))
        for note in tuning.edge_notes({key: found.scores for key, found in searches.items()}):
            progress(note)
        try:
            check_code(experiment, run_specs(experiment))
            check_current(experiment, outdated.find(experiment), progress)
        except ValueError as error:
            progress(f"warning: {error}")
        for note in data_notes(folder):
            progress(f"warning: {note}")
    return failed


def most_urgent(experiment: Experiment, specs: Sequence[RunSpec]) -> list[RunSpec]:
    """Return the runs of the first scale seed by seed, so that implementations can be compared after an early stop."""
    scales = {spec.n for spec in specs}
    first = next(n for _, n in experiment.groups if n in scales)
    chosen = (spec for spec in specs if spec.n == first)
    return sorted(chosen, key=lambda spec: experiment.grid(spec.implementation).seeds.index(spec.seed))


def check_inputs(experiment: Experiment) -> None:
    """Load each dataset of an experiment once, and check that its runs so far had this code and this data.

    Raises:
        ValueError: data is missing, or the folder holds another experiment or runs with other code or data.
    """
    experiment_file.check_folder(experiment, experiment.path)
    stale = {folder for entry in outdated.find(experiment) for folder in entry.folders}
    specs = {spec.implementation: spec for spec in run_specs(experiment)}
    by_data: dict[str, tuple[TrainConfig, list[Path]]] = {}
    for name, spec in specs.items():
        config = spec.config()
        key = repr((config.task, config.data.folder, folder_options(vars(config.data))))
        _, runs = by_data.setdefault(key, (config, []))
        runs += [run for run in runs_of(experiment.path, name) if run not in stale and run_folder.has_begun(run)]
    check_code(experiment, specs.values(), stale)
    for config, runs in by_data.values():
        check_data(tasks.load(config.task, config.data.folder, **folder_options(vars(config.data))), runs)


def begun_runs(experiment: Experiment) -> list[Path]:
    """Return the runs in an experiment's folder that have results."""
    folders = sorted(path.parent for path in experiment.path.glob(f"*/{run_folder.ABOUT}"))
    return list(filter(run_folder.has_begun, folders))


def check_data(task: tasks.Task, runs: Sequence[Path]) -> None:
    """Check that runs have been trained on the data that a task has now."""
    taken: dict[tuple[object, ...], Checksums] = {}
    for run in runs:
        if run_folder.read_conventions(run).reads_text_verbatim:
            # Such a run reads the same files in another way than this task.
            continue
        stored = read_checksums(run)
        config = run_folder.read_options(run)
        selection = (config.data.fraction, config.data.validation, config.data.validation and config.seed)
        if selection not in taken:
            taken[selection] = take_checksums(setup.select_samples(task, config), None, stored)
        if changed := changed_data(stored, taken[selection]):
            raise ValueError(describe_change(changed, run))


def check_code(experiment: Experiment, specs: Iterable[RunSpec], ignored: Collection[Path] = ()) -> None:
    """Check that these runs have the task files with which the experiment's runs were trained, but for some."""
    names = {str(spec.options.get("task")) for spec in specs}
    for name in filter(tasks.is_user_task, sorted(names)):
        files = source_digests(check_file(name))
        for run in begun_runs(experiment):
            changed = [] if run in ignored else edited_files(run, files)
            if changed and run_folder.read_options(run).task == name:
                raise ValueError(describe_change(changed, run))


def check_current(experiment: Experiment, found: Sequence[outdated.Outdated], progress: Progress) -> None:
    """List outdated runs and raise a ValueError, unless none of them has trained."""
    trained = [entry for entry in found if entry.trained]
    for line in (line for entry in trained for line in entry.describe()):
        progress(printable(line))
    if trained:
        raise ValueError(outdated.refusal(experiment, [entry.implementation for entry in trained]))


def describe_change(names: list[str], run: Path) -> str:
    """Return the message that refuses an experiment after a change of these files or data."""
    return (
        f"{have_changed(names)} since {run} was trained, so its results are out of date and further runs would not be "
        "comparable. Undo the change, or set another folder in the experiment."
    )


def data_notes(folder: Path) -> list[str]:
    """Return sentences that name the runs of an experiment whose data differ."""
    try:
        found, _ = read_all([folder])
    except ValueError:
        # No run has a result, and each failure has been reported.
        return []
    return data_differences(found)


def dry_run(experiment: Experiment) -> None:
    """Print outdated runs, the commands of the unfinished ones, what they will take, and what they can show.

    Args:
        experiment: as `experiment_file.read` returns it.

    Raises:
        ValueError: the folder holds another experiment, or its task file or data has changed since its first runs.
    """
    experiment_file.check_folder(experiment, experiment.path)
    found = [entry for entry in outdated.find(experiment) if entry.trained]
    names = [entry.implementation for entry in found]
    unfinished = [spec for spec in tuning.current_specs(experiment) if not is_complete(spec.folder)]
    unfinished = [spec for spec in unfinished if spec.implementation not in names]
    if begun_runs(experiment):
        check_inputs(experiment)
    for line in (line for entry in found for line in entry.describe()):
        print(printable(f"# {line}"))
    if found:
        print(printable(f"# {outdated.refusal(experiment, names)}"))
    for spec in unfinished:
        print(shlex.join(command(experiment, spec)))
    if not unfinished:
        print("# all other runs are finished" if found else "# all runs are finished")
        return
    still_open = [key for key, found in tuning.searches(experiment).items() if not found.scores]
    if still_open and experiment.extend_rates:
        print(f"# then up to {experiment.extend_rates} more learning rates, not counted below")
    if still_open and not experiment.tune_only:
        print("# then the best learning rate of each implementation and scale with all seeds")
        # Any rate takes as long as the best one.
        rates = {(name, n): next(iter(experiment.grid(name).learning_rates), None) for name, n in still_open}
        specs = run_specs(experiment, rates)
        unfinished += [spec for spec in specs if not spec.is_tuning and (spec.implementation, spec.n) in rates]
    if experiment_file.previews_extension(experiment):
        print(f"# methods are not checked and costs not estimated, because that would execute {experiment.extension}")
    else:
        print(f"# {estimate.effort(experiment, unfinished, count_jobs(experiment), is_simulated(experiment))}")
    if not experiment.tune_only:
        print(f"# {estimate.visible_differences(experiment)}")


def lock(experiment: Experiment, folder: Path, progress: Progress = print, repeats_outdated: bool = False) -> IO[str]:
    """Lock the folder of an experiment, move outdated runs aside, and save the experiment in it.

    The lock lasts until the file is closed. Runs without any result are moved even without `repeats_outdated`.

    Raises:
        ValueError: the folder cannot be used, is in use by another job, or holds another experiment or outdated runs.
    """
    try:
        with contextlib.ExitStack() as stack:
            folder.mkdir(parents=True, exist_ok=True)
            file = stack.enter_context(run_folder.lock(folder))
            experiment_file.check_folder(experiment, folder)
            found = outdated.find(experiment)
            if not repeats_outdated:
                check_current(experiment, found, progress)
            if found:
                for line in (line for entry in found for line in entry.describe()):
                    progress(printable(line))
                progress(printable(f"moved the outdated runs to {outdated.move(experiment, found)}"))
            experiment_file.save(experiment, folder)
            outdated.record_versions(experiment)
            stack.pop_all()
    except OSError as error:
        raise ValueError(f"the experiment's folder {folder} cannot be used: {error}") from error
    return file


def run_all(experiment: Experiment, specs: Sequence[RunSpec], progress: Progress, limit: TimeLimit) -> list[RunSpec]:
    """Run those of the given runs that are unfinished, and return those that failed."""
    unfinished = [spec for spec in specs if not is_complete(spec.folder)]
    finished = len(specs) - len(unfinished)
    failed = []
    if finished:
        progress(f"{finished} of {len(specs)} runs are already finished")
    jobs = count_jobs(experiment)
    if unfinished:
        runs = counted(len(unfinished), "run")
        progress(f"starting {runs}, {min(jobs, len(unfinished))} at a time; the first log is {log_path(unfinished[0])}")
    to_do = {spec.name: work_left(experiment, spec) for spec in unfinished}
    # The rest of a resumed run does not tell how long a whole one takes.
    resumed = {spec.name for spec in unfinished if log.read(spec.folder / "metrics.jsonl")}
    work_done = seconds_spent = 0.0
    with contextlib.closing(run_at_once(experiment, unfinished, limit)) as ended_runs:
        for index, (spec, status, seconds, running) in enumerate(ended_runs, start=1):
            work = to_do.pop(spec.name)
            if has_diverged(spec.folder):
                result = f"DIVERGED, see {log_path(spec)}"
            elif status != 0 or not is_complete(spec.folder):
                failed.append(spec)
                failures.record(spec.folder, status)
                result = f"FAILED with status {status}, see {log_path(spec)}"
            else:
                result = "done"
                # Runs that ended early would make the others seem short.
                work_done += work
                seconds_spent += seconds
                if spec.name not in resumed:
                    limit.add(work, seconds)
            text = f"{finished + index}/{len(specs)}  {spec.name}  {result} in {duration(seconds)}"
            if work_done and to_do:
                pace = seconds_spent / work_done
                left = [max(pace * amount - running.get(name, 0), 0) for name, amount in to_do.items()]
                text += f", {duration(estimate.total_seconds(left, jobs))} left"
            progress(text)
    return failed


def is_complete(folder: Path) -> bool:
    """Return whether a run has ended, and was not stopped between its last checkpoint and its merged model."""
    if not is_finished(folder):
        return False
    merges = run_folder.read_config(folder / run_folder.CONFIG)["merge"] is not False and not has_diverged(folder)
    return not merges or (folder / MERGED).exists() or not complete_checkpoints(folder / "checkpoints")


def work_left(experiment: Experiment, spec: RunSpec) -> float:
    """Return a number that is proportional to the time that a run still needs."""
    epochs = spec.options.get("epochs")
    # A recipe that chooses the epochs gives every run about the same number.
    work = max(epochs - len(log.read(spec.folder / "metrics.jsonl")), 1) if epochs else 1
    # An epoch has the same samples at every scale. Ranks divide them, but a simulation does not.
    return work if is_simulated(experiment) else work / spec.n


def run_at_once(experiment: Experiment, specs: Sequence[RunSpec], limit: TimeLimit) -> Generator[EndedRun]:
    """Run several at the same time, and yield each when it ends; closing the generator ends the others.

    Raises:
        TimeLimitError: the time is over, or the next run would not finish in it.
    """
    waiting, running = list(specs), list[tuple[RunSpec, LaunchedCommand | Simulation, float]]()
    jobs = count_jobs(experiment)
    try:
        while waiting or running:
            while waiting and len(running) < jobs and limit.has_room(work_left(experiment, waiting[0])):
                spec = waiting.pop(0)
                check_code(experiment, [spec])
                outdated.prepare_start(experiment, spec)
                running.append((spec, start_run(experiment, spec, jobs), time.monotonic()))
            if limit.is_over or not running:
                raise TimeLimitError
            time.sleep(POLL_SECONDS)
            for entry in [entry for entry in running if entry[1].poll() is not None]:
                running.remove(entry)
                spec, process, begin = entry
                now = time.monotonic()
                others = {other.name: now - started for other, _, started in running}
                yield EndedRun(spec, process.poll() or 0, now - begin, others)
    finally:
        for _, process, _ in running:
            process.end()


def count_jobs(experiment: Experiment) -> int:
    """Return the number of runs at the same time."""
    return experiment.jobs or (usable_cores() if is_simulated(experiment) else 1)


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
    return failures.log_of(spec.folder)
