#!/usr/bin/env python
"""Let training jobs fail as they do on a supercomputer, and look at how they end and whether they can go on.

    . mpi_scripts/env.sh && python mpi_scripts/benchmarks/faults/failures.py

A job that is killed starts again and is killed again, at most four times; the last start is left alone, and the run
must equal an undisturbed one. The script needs root, which gives the jobs mounts of their own.
"""

from __future__ import annotations

import argparse
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from pathlib import Path
from random import Random
from typing import NamedTuple

sys.path.append(str(Path(__file__).parents[3] / "tests" / "jobs"))

from disturbed_job import SHARED_MEMORY, DisturbedJob, damage, difference, enter_own_namespace, is_unfinished
from failure_kinds import FAILURES, Failure, System
from harness import forked_python

from hvd_gossip.bench.measure import machine

TRAIN = ("train", "--graph", "star", "--epochs", "6", "--checkpoint_every", "5", "--progress", "none", "--run", "run")
KILLS_PER_RUN = 4
COLUMNS = ("unfinished", "processes", "files", "damage", "difference")
"""Fields of trials that the table counts."""
END_SECONDS = 60.0
"""After which a job counts as hanging."""
FULL_SECONDS = 600.0
"""After which a job that is not disturbed counts as hanging."""


class Trial(NamedTuple):
    """How a job has ended.

    Attributes:
        seconds: from the failure to the end of the last process.
        status: of the launcher; None if the job hangs.
        processes: how many were left.
        files: what was left in /dev/shm and among temporary files.
        unfinished: whether the failure has interrupted a checkpoint.
        damage: what is wrong with the newest complete checkpoint.
        message: what the job has printed.
        difference: in what the resumed run differs from the undisturbed one.
    """

    seconds: float
    status: int | None
    processes: int
    files: tuple[str, ...]
    unfinished: bool
    damage: str
    message: str
    difference: str = ""


class Trials:
    """Runs jobs, and compares them with an undisturbed one.

    Args:
        python: the command that does what `python` does, in a fork.
        ranks: of each job.
        folder: for all files.
    """

    def __init__(self, python: Sequence[str], ranks: int, folder: Path) -> None:
        self.python, self.ranks, self.folder = python, ranks, folder
        self.expected = self.start(self.new_folder("expected"), System())
        self.expected.wait_for_end(FULL_SECONDS)
        self.usual_files = set(self.expected.leftovers())

    def new_folder(self, name: str) -> Path:
        """Return an empty folder."""
        folder = self.folder / name
        if (folder / "run").is_mount():
            subprocess.run(["umount", folder / "run"], check=True)
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir()
        return folder

    def start(self, folder: Path, system: System) -> DisturbedJob:
        """Start the job in a folder."""
        launcher = (*(system.launcher or ("mpirun",)), "-n", str(self.ranks))
        python = self.python if system.forks else (sys.executable,)
        program = (*system.before_python, *python, str(shutil.which("hvd-gossip")), *TRAIN)
        return DisturbedJob((*system.before_launcher, *launcher, *program), folder, system.environment)

    def disturb(self, folder: Path, failure: Failure, random: Random) -> Trial | None:
        """Start a job and let it fail; return None if it was over before."""
        with failure.system(folder, random) as system:
            job = self.start(folder, system)
            if not failure.disturb(job, random):
                job.wait_for_end(FULL_SECONDS)
                return None
            start = time.monotonic()
            status, processes = job.wait_for_end(FULL_SECONDS if failure.survives else END_SECONDS)
            seconds = time.monotonic() - start
            if status == 0 and not failure.survives:
                return None
            files = tuple(sorted(set(job.leftovers()) - self.usual_files))
            trial = Trial(seconds, status, processes, files, is_unfinished(job.run), damage(job.run), job.text)
        for path in (*SHARED_MEMORY.iterdir(), *(folder / "tmp").iterdir()):
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink()
        return trial

    def resume(self, folder: Path, failure: Failure, random: Random) -> str:
        """Let the run go on to its end, and return how it differs from the undisturbed one."""
        expected = self.expected
        with failure.system(folder, random) if failure.has_nodes else nullcontext(System()) as system:
            if failure.has_nodes:
                expected = self.start(self.new_folder("expected_on_nodes"), system)
                expected.wait_for_end(FULL_SECONDS)
            job = self.start(folder, system)
            status, _ = job.wait_for_end(FULL_SECONDS)
        return f"status {status}: {job.text}" if status else difference(job.run, expected.run)

    def of(self, failure: Failure, count: int, random: Random) -> Iterator[Trial]:
        """Yield trials of a kind of failure; several signals disturb the same run, one after the other."""
        while count > 0:
            folder, trials = self.new_folder("disturbed"), []
            for _ in range(min(count, KILLS_PER_RUN if failure.repeats else 1)):
                trial = self.disturb(folder, failure, random)
                if trial is None:
                    break
                trials.append(trial)
            count -= len(trials)
            text = self.resume(folder, failure, random)
            yield from (trial._replace(difference=text) for trial in trials)


def row(failure: Failure, trials: Sequence[Trial]) -> str:
    """Return a line of the table."""
    seconds = [trial.seconds for trial in trials]
    statuses = sorted({str(trial.status) for trial in trials})
    counts = [sum(bool(getattr(trial, name)) for trial in trials) for name in COLUMNS]
    numbers = f"{statistics.median(seconds):8.1f}  {max(seconds):7.1f}  {', '.join(statuses):12}"
    return f"{failure.name:36}  {len(trials):6}  {numbers}" + "".join(f"  {number:10}" for number in counts)


def main() -> None:
    """Run all trials, and print a line for each kind of failure."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--scale", type=float, default=1, help="multiple of the number of trials; 1 has 100 kills")
    parser.add_argument("--ranks", type=int, default=3, help="ranks of each job")
    parser.add_argument("--seed", type=int, default=1, help="seed of the moments")
    parser.add_argument("--only", default="", help="kinds of failure whose names contain this text")
    parser.add_argument("--details", type=Path, default="failures.log", help="file for what each job has printed")
    options = parser.parse_args()
    enter_own_namespace()
    names = "".join(f"  {name:>10}" for name in COLUMNS)
    print(f"{machine()}\n{'failure':36}  trials  median s    max s  {'status':12}{names}", flush=True)
    with (
        tempfile.TemporaryDirectory(prefix="fail", ignore_cleanup_errors=True) as name,
        forked_python(Path(name)) as python,
        options.details.open("w") as details,
    ):
        trials = Trials(python, options.ranks, Path(name))
        for failure in FAILURES:
            if options.only in failure.name:
                observed = []
                count = max(1, round(failure.count * options.scale))
                for trial in trials.of(failure, count, Random(f"{options.seed} {failure.name}")):
                    observed.append(trial)
                    print(failure.name, trial, file=details, flush=True)
                print(row(failure, observed), flush=True)


if __name__ == "__main__":
    main()
