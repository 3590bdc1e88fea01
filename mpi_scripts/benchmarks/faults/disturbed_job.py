"""A training job that is disturbed: its processes, how it ends, and what it leaves behind."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import torch
from harness import models, records
from nodes import enter_own_mounts

from hvd_gossip.train.records.checkpoint import MANIFEST, complete_checkpoints, read_files

SHARED_MEMORY = Path("/dev/shm")
LIMIT = 300.0
"""Seconds after which something that was waited for counts as missing."""


def mount(*arguments: str | Path) -> None:
    """Run `mount`."""
    subprocess.run(["mount", *map(str, arguments)], check=True)


def enter_own_namespace() -> None:
    """Give this process and its children mounts of their own, with a /dev/shm that nobody else uses."""
    enter_own_mounts()
    mount("-t", "tmpfs", "tmpfs", SHARED_MEMORY)


class DisturbedJob:
    """A job that runs in a folder of its own, by which its processes are found.

    Args:
        command: starts the job.
        folder: the working directory; the job has its temporary files and its output there.
        environment: variables that are set besides those of this process.

    Attributes:
        launcher: the process that was started.
        folder: the same.
        run: the run folder.
    """

    def __init__(self, command: Sequence[str], folder: Path, environment: dict[str, str]) -> None:
        self.folder, self.run, self._output = folder, folder / "run", folder / "output"
        self._has_own_children = not any("fork_server" in word or word == "srun" for word in command)
        (folder / "tmp").mkdir(exist_ok=True)
        variables = {**os.environ, "TMPDIR": str(folder / "tmp"), **environment}
        with self._output.open("w") as file:
            self.launcher = subprocess.Popen(
                command, cwd=folder, stdin=subprocess.DEVNULL, stdout=file, stderr=subprocess.STDOUT, env=variables
            )

    @property
    def text(self) -> str:
        """What the job has printed."""
        return self._output.read_text(errors="replace")

    def processes(self) -> dict[int, int]:
        """Return the processes of the job that have not ended, with their parents."""
        found = {}
        for path in Path("/proc").iterdir():
            try:
                if path.name.isdigit() and (path / "cwd").readlink() == self.folder:
                    found[int(path.name)] = int((path / "stat").read_text().rpartition(")")[2].split()[1])
            except OSError:
                continue
        return found

    def ranks(self) -> list[int]:
        """Return the processes that train; those of `forked_python` and of Slurm are no children of the launcher's."""
        processes = self.processes()
        if self._has_own_children:
            return sorted(pid for pid, parent in processes.items() if parent == self.launcher.pid)
        return sorted(pid for pid, parent in processes.items() if parent not in processes and pid != self.launcher.pid)

    def cpu_seconds(self, pid: int) -> float:
        """Return how long a process has computed; a busy machine does not change the moment that this gives."""
        try:
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        except OSError:
            return 0.0
        return sum(map(int, fields[11:13])) / os.sysconf("SC_CLK_TCK")

    def send(self, pid: int, number: int) -> bool:
        """Send a signal to a process of the job; return False if it has ended."""
        try:
            os.kill(pid, number)
        except ProcessLookupError:
            return False
        return True

    def wait_for(self, condition: Callable[[], object], pause: float = 1e-3) -> bool:
        """Wait until a condition holds; return False if the job ends before."""
        end = time.monotonic() + LIMIT
        while not condition():
            if self.launcher.poll() is not None or time.monotonic() > end:
                return False
            time.sleep(pause)
        return True

    def wait_for_end(self, limit: float) -> tuple[int | None, int]:
        """Return the exit status, None for a job that hangs, and how many of its processes are left; end these."""
        end = time.monotonic() + limit
        while (self.launcher.poll() is None or self.processes()) and time.monotonic() < end:
            time.sleep(0.02)
        status, left = self.launcher.poll(), self.processes()
        for pid in left:
            os.kill(pid, signal.SIGKILL)
        self.launcher.wait()
        return status, len(left)

    def leftovers(self) -> list[str]:
        """Return the files that the job has left in /dev/shm and among its temporary files."""
        paths = [path for folder in (SHARED_MEMORY, self.folder / "tmp") for path in folder.iterdir()]
        # PyTorch's compiler keeps one folder for all jobs of a user.
        return sorted(path.name for path in paths if not path.name.startswith("torchinductor_"))


def is_unfinished(run: Path) -> bool:
    """Return whether a checkpoint was being written when the job ended."""
    return any(not (place / MANIFEST).exists() for place in run.glob("checkpoints/*"))


def damage(run: Path) -> str:
    """Return what is wrong with the newest complete checkpoint, nothing where it is whole or there is none."""
    try:
        for _, place in complete_checkpoints(run / "checkpoints")[-1:]:
            for _ in read_files(place):
                pass
    except (OSError, ValueError) as error:
        return str(error)
    return ""


def difference(run: Path, expected: Path) -> str:
    """Return in what a run differs from another one: records, models, or nothing."""
    if records(run) != records(expected):
        return "records"
    for rank, (model, other) in enumerate(zip(models(run), models(expected), strict=True)):
        if not all(torch.equal(value, other[name]) for name, value in model.items()):
            return f"model of rank {rank}"
    return ""
