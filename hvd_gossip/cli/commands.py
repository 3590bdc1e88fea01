"""The subcommands of `hvd-gossip`; each imports what it needs when it runs, so that help appears at once."""

from __future__ import annotations

import atexit
import gc
import os
import shlex
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from hvd_gossip.bench.options import BenchConfig
from hvd_gossip.cli.job_script import job_script
from hvd_gossip.comm.runtime import launcher
from hvd_gossip.dbench import papers
from hvd_gossip.dbench.time_limit import TimeLimit, TimeLimitError
from hvd_gossip.membership.messages import STOPPED_STATUS
from hvd_gossip.train.options import TrainConfig
from hvd_gossip.utils import allocator, plotting
from hvd_gossip.utils.options import to_dataclass
from hvd_gossip.utils.terminal import is_terminal, printable, shell_path

__all__ = ["COMMANDS", "SINGLE_PROCESS_COMMANDS", "is_first_rank"]


def is_first_rank() -> bool:
    """Return whether this process is rank 0 of its job, or runs alone; the launcher's environment tells, not MPI."""
    return (launcher.read_variable(launcher.RANK) or ("", 0))[1] == 0


@contextmanager
def large_imports() -> Iterator[None]:
    """Keep the garbage collector off the many objects of PyTorch, which it would search in vain for seconds."""
    if "torch" in sys.modules or not gc.isenabled():
        yield
        return
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
        if sys.modules.get("triton"):
            # Triton, which PyTorch's builds for GPUs import, would list its frozen objects as leaks at the end.
            atexit.register(gc.unfreeze)


def import_training() -> None:
    """Import PyTorch and the trainer."""
    if "torch" in sys.modules:
        return
    with large_imports():
        import torch

        import hvd_gossip.train.run  # noqa: F401

        # The first optimizer imports PyTorch's compiler.
        torch.optim.SGD([torch.zeros(1)], lr=1)


def train(arguments: Any) -> None:
    """Train on all ranks; rank 0 prints the run folder."""
    import_training()
    from hvd_gossip.comm.runtime import world
    from hvd_gossip.train import run

    allocator.keep_freed_memory()
    folder = run.train(to_dataclass(TrainConfig, arguments))
    if world.current().rank == 0:
        print_run_folder(folder)


def print_run_folder(folder: Path) -> None:
    """Print where a run is, and the commands that show its results."""
    name = shell_path(folder)
    print(printable(f"run folder: {folder}"))
    print(f"report: hvd-gossip report {name} --out report")
    print(f"curves: tensorboard --logdir {name}")


def launch(arguments: Any) -> None:
    """Start ranks by the launcher of the batch job, or print the command."""
    from hvd_gossip.cli import elastic, launch as launching, restarts

    size = launcher.read_variable(launcher.SIZE)
    if size and size[1] > 1:
        raise ValueError(
            f"launch was itself started on several ranks ({size[0]}={size[1]}). Run it without a launcher."
        )
    ranks = launching.Ranks(
        arguments.n, arguments.ranks_per_node, arguments.cores_per_rank, arguments.gpus_per_rank, arguments.hostfile
    )
    if elastic.is_elastic(arguments):
        sys.exit(elastic.run(arguments, ranks))
    program = restarts.make_elastic(arguments.program) if arguments.max_restarts else arguments.program
    name = launching.launcher_of(launching.command_line(program, ranks, os.environ, arguments.launcher))
    ranks = launching.with_hostfile(ranks, os.environ, name)
    words = launching.command_line(program, ranks, os.environ, arguments.launcher)
    variables = launching.prepare_srun(ranks, os.environ) if name == "srun" else []
    if arguments.dry_run:
        print(shlex.join([*variables, *words]))
        return
    first = next(word for word in program if word != "--")
    if not arguments.max_restarts:
        launching.start(words, first)
    launching.check_programs(words, first)
    sys.exit(restarts.run_with_restarts(program, ranks, os.environ, arguments.launcher, arguments.max_restarts))


def job(arguments: Any) -> None:
    """Print a job script."""
    print(job_script(arguments.scheduler, arguments.program), end="")


def simulate(arguments: Any) -> None:
    """Train n replicas in this process."""
    import_training()
    from hvd_gossip.train import run
    from hvd_gossip.train.backends import device

    device.share_cores(1)
    allocator.keep_freed_memory()
    print_run_folder(run.simulate(to_dataclass(TrainConfig, arguments)))


def export(arguments: Any) -> None:
    """Write the averaged model of a stored run."""
    import_training()
    from hvd_gossip.train import export as exporting

    out = Path(arguments.out).expanduser() if arguments.out else None
    exporting.export(Path(arguments.run).expanduser(), out, arguments.task, arguments.data.folder)


def graph(arguments: Any) -> None:
    """Print a table or JSON of graphs, and plot them on request."""
    from hvd_gossip.cli import graph_tables

    check_plot(arguments.plot)
    graph_tables.run(arguments)


def recommend(arguments: Any) -> None:
    """Print methods ranked by the duration of a step, or by their time to a target."""
    from hvd_gossip.cli import recommendation

    check_plot(arguments.plot)
    recommendation.run(arguments)


def dbench(arguments: Any) -> None:
    """Run what is unfinished of an experiment; the exit status is 1 if a run fails."""
    limit = TimeLimit(arguments.time_limit)
    path = papers.find(arguments.experiment)
    scales = parse_scales(arguments.scales or [])
    if arguments.copy is not None:
        if arguments.dry_run or scales or arguments.repeat_outdated or arguments.time_limit:
            raise ValueError("--copy runs nothing, so it cannot be combined with other options.")
        target = Path(arguments.copy).expanduser()
        papers.copy(path, target)
        print(f"edit the copy, then run: hvd-gossip dbench {shell_path(target)}")
        return
    from hvd_gossip.dbench import execute, experiment_file
    from hvd_gossip.dbench.experiment import select_scales

    experiment = experiment_file.read(path, arguments.dry_run)
    if scales:
        experiment = select_scales(experiment, scales)
    if arguments.dry_run:
        execute.dry_run(experiment)
        return
    try:
        failed = execute.run(experiment, lambda text: print(text, flush=True), arguments.repeat_outdated, limit)
    except TimeLimitError:
        print("hvd-gossip: stopped by --time_limit. Run the same command to resume the experiment.", file=sys.stderr)
        sys.exit(STOPPED_STATUS)
    print(printable(f"experiment folder: {experiment.path}"))
    if not experiment.tune_only:
        extension = f" --extension {shell_path(Path(experiment.extension))}" if experiment.extension else ""
        print(f"report: hvd-gossip report {shell_path(experiment.path)}{extension} --out report")
    if failed:
        runs = plotting.counted(len(failed), "run")
        print(f"hvd-gossip: {runs} failed. Run the same command again to retry.", file=sys.stderr)
        sys.exit(1)


def parse_scales(words: list[str]) -> list[int]:
    """Return the values of --scales, which are separated by spaces or commas."""
    parts = " ".join(words).replace(",", " ").split()
    if words and not (parts and all(part.isdecimal() for part in parts)):
        raise ValueError(f"--scales takes numbers of replicas, such as 12 24, but got {' '.join(words)!r}.")
    return [int(part) for part in parts]


def report(arguments: Any) -> None:
    """Print the final scores, claims and times of runs; plot curves and write the HTML report on request."""
    check_plot(arguments.plot)
    if arguments.format != "png" and not arguments.out:
        raise ValueError(f"--format {arguments.format} requires --out. Add --out with a folder for the report.")
    if not any(Path(folder).exists() for folder in arguments.runs):
        # The imports below take seconds.
        raise ValueError(f"there is no folder {' or '.join(arguments.runs)}. Check the path and the working directory.")
    with status("reading the runs"):
        # Modeling the times imports Triton, which would make the exit search all frozen objects.
        with large_imports():
            from hvd_gossip.dbench import compare, modelled_time, runs
            from hvd_gossip.dbench.report import groups, page, terminal
            from hvd_gossip.train import extension
            from hvd_gossip.utils.tables import print_table

        extension.load(arguments.extension)
        folders = [Path(folder) for folder in arguments.runs]
        found, missing = runs.read_all(folders)
        failed = runs.failed_runs(folders)
        clock = {name: value for name, value in vars(arguments.clock).items() if value is not None}
        found, notes = modelled_time.on_machine(found, clock)
    # Runs of several tasks, or such as only try rates, have no answer, but a table.
    has_answer = len({run.config["task"] for run in found}) == 1 and not all(map(groups.is_tuning, found))
    choices = (arguments.target, arguments.margin, arguments.baseline)
    is_asked = arguments.out or any(choice is not None for choice in choices)
    data = groups.gather(found, missing + notes, *choices, failed) if has_answer or is_asked else None
    if data:
        terminal.print_answer(data)
    # Scores on validation samples cannot be compared with those on the test set.
    shown = [run for run in found if not groups.is_tuning(run)] or found
    if not data or all(len(group.runs) == 1 for group in data.groups):
        print_table(compare.table(shown))
    for text in data.missing if data else groups.merged(missing + notes + runs.data_differences(found), found):
        print(printable(f"hvd-gossip: {text}"), file=sys.stderr)
    if data and arguments.out:
        with status("writing the page") as progress:
            path = page.write(data, Path(arguments.out), arguments.format, progress)
        print(printable(f"report: {path}"))
    if arguments.plot:
        with status("drawing the curves"):
            path = compare.draw(shown, Path(arguments.plot))
        print(printable(f"curves: {path}"))


@contextmanager
def status(text: str) -> Iterator[Callable[[str], None]]:
    """Show a spinner with a text on a terminal, and yield a function that reports further steps.

    Without a terminal, each step is a line on standard error.
    """
    from rich.console import Console

    from hvd_gossip.utils.tables import as_text

    sys.stdout.flush()
    if not is_terminal():
        yield lambda step: print(step, file=sys.stderr, flush=True)
        return
    with Console().status(as_text(text)) as spinner:
        yield lambda step: spinner.update(as_text(step))


def bench(arguments: Any) -> None:
    """Measure exchanges and training steps on all ranks; rank 0 prints the times."""
    from hvd_gossip.bench import run

    run.run(to_dataclass(BenchConfig, arguments))


def doctor(arguments: Any) -> None:
    """Print versions and mismatches, or measure the network; all ranks take part, because MPI is started."""
    from hvd_gossip.bench.links import network_report
    from hvd_gossip.cli import doctor as checks

    if arguments.network:
        text, is_split = network_report(), False
    else:
        facts = checks.Facts()
        text, is_split = checks.report(facts), facts.split_problem is not None
    if is_first_rank():
        print(text)
    if is_split:
        # The first error status ends the job: rank 0 has printed the reason.
        sys.exit(2 if is_first_rank() else 0)


def check_plot(path: str | None) -> None:
    """Check at once that a plot can be written, if one is requested."""
    if path:
        plotting.check_path(Path(path))


COMMANDS: dict[str, Callable[[Any], None]] = {
    command.__name__: command
    for command in (train, launch, job, simulate, export, graph, recommend, dbench, report, bench, doctor)
}
"""The subcommands by name; each takes the parsed arguments."""
SINGLE_PROCESS_COMMANDS = ("launch", "job", "simulate", "export", "graph", "recommend", "dbench", "report")
"""Subcommands that rank 0 runs alone where a launcher has started several processes."""
