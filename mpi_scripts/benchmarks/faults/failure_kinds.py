"""Kinds of failures of training jobs: signals, and systems that cannot be used as usual."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from random import Random
from typing import NamedTuple

import slurm
from disturbed_job import SHARED_MEMORY, DisturbedJob, mount

START, END = 0.7, 1.8
"""Seconds that a rank computes, about, before the first step and before the third epoch ends."""
PAUSE_SECONDS = 20.0
STALL_SECONDS = 10
IMPORT_SECONDS = 4.0
"""Seconds that a rank computes to import PyTorch where it is no fork of a process that has done so."""
WITHOUT_LOCKS = """
#include <errno.h>
int flock(int file, int operation) { errno = ENOLCK; return -1; }
"""


class System(NamedTuple):
    """What a job is started with.

    Attributes:
        environment: variables of the job.
        before_launcher: words before `mpirun`.
        launcher: words in place of `mpirun -n N`.
        before_python: words that start each rank.
        forks: whether ranks are forks of a process that has imported the libraries, which have its limits and mounts.
    """

    environment: dict[str, str] = {}  # noqa: RUF012
    before_launcher: tuple[str, ...] = ()
    launcher: tuple[str, ...] = ()
    before_python: tuple[str, ...] = ()
    forks: bool = True


class Failure(NamedTuple):
    """A kind of failure.

    Attributes:
        name: what the table calls it.
        count: number of trials.
        disturb: let it happen to a job at a random moment; return False if the job was over before.
        system: yields what the job is started with, in a folder, until the job has ended.
        survives: whether the job goes on.
        repeats: whether several failures, one after the other, disturb the same run.
        has_nodes: whether the system has several nodes. They change the traffic and the rounding, so the resumed and
            the undisturbed job use them too.
    """

    name: str
    count: int
    disturb: Callable[[DisturbedJob, Random], bool]
    system: Callable[[Path, Random], AbstractContextManager[System]] = lambda *_: contextlib.nullcontext(System())
    survives: bool = False
    repeats: bool = False
    has_nodes: bool = False


def random_moment(job: DisturbedJob, random: Random, begin: float, end: float) -> int | None:
    """Return a random rank once it has computed for a random number of seconds, or None if the job ends before."""
    moment = random.uniform(begin, end)
    job.wait_for(job.ranks, 0.02)
    rank = random.choice(job.ranks() or [0])
    return rank if job.wait_for(lambda: job.cpu_seconds(rank) >= moment, 0.005) else None


def send(number: int, begin: float, end: float) -> Callable[[DisturbedJob, Random], bool]:
    """Return a function that sends a signal to a random rank after so many seconds of computation."""

    def disturb(job: DisturbedJob, random: Random) -> bool:
        rank = random_moment(job, random, begin, end)
        return rank is not None and job.send(rank, number)

    return disturb


def kill_in_checkpoint(name: str) -> Callable[[DisturbedJob, Random], bool]:
    """Return a function that kills a rank while a checkpoint of this name is written."""

    def disturb(job: DisturbedJob, random: Random) -> bool:
        known = set(job.run.glob(f"checkpoints/{name}"))
        rank = random_moment(job, random, 0, START)
        is_written = job.wait_for(lambda: {*job.run.glob(f"checkpoints/{name}")} - known)
        time.sleep(random.uniform(0, 0.01))
        return is_written and rank is not None and job.send(rank, signal.SIGKILL)

    return disturb


def kill_launcher(job: DisturbedJob, random: Random) -> bool:
    """Kill mpirun at any moment."""
    return random_moment(job, random, 0, END) is not None and job.send(job.launcher.pid, signal.SIGKILL)


def kill_container(job: DisturbedJob, random: Random) -> bool:
    """Kill the process of a random container, which itself computes nothing."""
    job.wait_for(job.ranks, 0.02)
    time.sleep(random.uniform(0, 20))
    return job.launcher.poll() is None and job.send(random.choice(job.ranks()), signal.SIGKILL)


def kill_slurm_step(job: DisturbedJob, random: Random) -> bool:
    """Kill the process of Slurm that has started a random rank."""
    rank = random_moment(job, random, IMPORT_SECONDS, IMPORT_SECONDS + END)
    if parent := job.processes().get(rank or 0):
        os.kill(parent, signal.SIGKILL)
    return bool(parent)


def pause_rank(job: DisturbedJob, random: Random) -> bool:
    """Stop a rank, and let it go on."""
    rank = random_moment(job, random, 0, END)
    if rank is None or not job.send(rank, signal.SIGSTOP):
        return False
    time.sleep(PAUSE_SECONDS)
    return job.send(rank, signal.SIGCONT)


def fail_by_itself(job: DisturbedJob, random: Random) -> bool:
    """Wait until the job has written its first message, which is an error, or has ended."""
    job.wait_for(lambda: job.text, 0.01)
    return True


@contextlib.contextmanager
def stall_shutdown(folder: Path, random: Random) -> Iterator[System]:
    """Let ranks that wait end the job."""
    yield System({"HVD_GOSSIP_STALL_SHUTDOWN_TIME_SECONDS": str(STALL_SECONDS)})


@contextlib.contextmanager
def full_disk(folder: Path, random: Random) -> Iterator[System]:
    """Let the run folder lie on a file system that fills up; it gets more space at the end."""
    (folder / "run").mkdir()
    mount("-t", "tmpfs", "-o", f"size={random.randrange(4, 1200, 4)}k", "tmpfs", folder / "run")
    yield System()
    mount("-o", "remount,size=1g", folder / "run")


@contextlib.contextmanager
def read_only(folder: Path, random: Random) -> Iterator[System]:
    """Let the run folder be read-only, also for root."""
    run = folder / "run"
    run.mkdir()
    mount("--bind", run, run)
    mount("-o", "remount,bind,ro", run)
    yield System()
    subprocess.run(["umount", run], check=True)


@contextlib.contextmanager
def full_shared_memory(folder: Path, random: Random) -> Iterator[System]:
    """Let /dev/shm have a few pages only."""
    mount("-o", f"remount,size={random.randrange(4, 400, 4)}k", SHARED_MEMORY)
    yield System()
    mount("-o", "remount,size=4g", SHARED_MEMORY)


@contextlib.contextmanager
def few_files(folder: Path, random: Random) -> Iterator[System]:
    """Let no process open more than 64 files."""
    yield System(before_launcher=("sh", "-c", 'ulimit -n 64 && exec "$@"', "sh"), forks=False)


@contextlib.contextmanager
def no_locks(folder: Path, random: Random) -> Iterator[System]:
    """Let `flock` fail as on a parallel file system that is mounted without locks."""
    library = folder / "no_locks.so"
    command = [os.environ.get("CC", "cc"), "-shared", "-fPIC", "-x", "c", "-", "-o", str(library)]
    subprocess.run(command, input=WITHOUT_LOCKS, text=True, check=True)
    yield System({"LD_PRELOAD": str(library)}, forks=False)


@contextlib.contextmanager
def containers(folder: Path, random: Random) -> Iterator[System]:
    """Start each rank in a container of bubblewrap that has the host's files."""
    yield System(before_python=("bwrap", "--die-with-parent", "--dev-bind", "/", "/"), forks=False)


@contextlib.contextmanager
def slurm_cluster(folder: Path, random: Random) -> Iterator[System]:
    """Start the ranks on the nodes of a Slurm cluster."""
    with slurm.cluster(2) as (settings, _):
        yield System(settings, launcher=("srun", "--mpi=pmix", "--overcommit", "--nodes=2"), forks=False)


FAILURES = (
    Failure("SIGKILL of a rank that starts", 15, send(signal.SIGKILL, 0, START), repeats=True),
    Failure("SIGKILL of a rank that trains", 25, send(signal.SIGKILL, START, END), repeats=True),
    Failure("SIGKILL in a checkpoint", 20, kill_in_checkpoint("epoch_?????"), repeats=True),
    Failure("SIGKILL in a background save", 20, kill_in_checkpoint("*_step_*"), repeats=True),
    Failure("SIGKILL of mpirun", 20, kill_launcher, repeats=True),
    Failure("SIGKILL of a container", 2, kill_container, containers),
    Failure("SIGKILL of a Slurm step", 2, kill_slurm_step, slurm_cluster, has_nodes=True),
    Failure(f"SIGSTOP, SIGCONT after {PAUSE_SECONDS:.0f} s", 3, pause_rank, survives=True),
    Failure(f"SIGSTOP, stall shutdown after {STALL_SECONDS} s", 4, send(signal.SIGSTOP, START, END), stall_shutdown),
    Failure("full disk", 8, fail_by_itself, full_disk),
    Failure("read-only run folder", 1, fail_by_itself, read_only),
    Failure("full /dev/shm", 3, fail_by_itself, full_shared_memory),
    Failure("64 open files", 1, fail_by_itself, few_files, survives=True),
    Failure("no file locks", 1, fail_by_itself, no_locks, survives=True),
)
