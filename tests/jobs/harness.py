"""Start jobs, wait for them, and read what they leave."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest
import torch
from torch import Tensor

ROOT = Path(__file__).parents[2]
SCRIPTS = Path(__file__).with_name("scripts")
SMALL = ("--task", str(SCRIPTS / "small_digits.py"))
"""Options of a quick run, for tests that need neither the usual model nor time to disturb the run."""
LIMIT = 200
"""Seconds after which a job counts as hanging."""


@dataclass
class Job:
    """A job that has ended: status, output, errors."""

    status: int
    out: str
    err: str

    @property
    def text(self) -> str:
        return self.out + self.err

    def check(self) -> Job:
        """Fail the test, with all output, unless the job has succeeded."""
        assert self.status == 0, self.text
        return self


def restore_signals() -> None:
    """Processes that a shell starts in the background begin with interrupts ignored."""
    for number in (signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_DFL)


def start(n: int, *command: str | Path, **environment: str) -> subprocess.Popen[str]:
    """Start a command on n ranks, or without mpirun for n = 0."""
    launcher = ["mpirun", "-n", str(n)] if n else []
    return subprocess.Popen(
        [*launcher, *map(str, command)],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env={**os.environ, **environment},
        preexec_fn=restore_signals,
    )


def finish(process: subprocess.Popen[str]) -> Job:
    """Wait for a job; one that hangs is ended and fails the test."""
    try:
        out, err = process.communicate(timeout=LIMIT)
    except subprocess.TimeoutExpired:
        process.terminate()
        try:
            out, err = process.communicate(timeout=20)
        except subprocess.TimeoutExpired as expired:
            process.kill()
            out, err = expired.stdout, expired.stderr
        pytest.fail(f"the job hangs\n{out}\n{err}")
    return Job(process.returncode, out, err)


def check_refusals(job: Job, messages: Sequence[str]) -> None:
    """Check that each command was refused with its message in one line, by one rank."""
    lines = [line for line in job.err.splitlines() if line.startswith("hvd-gossip: error:")]
    assert job.status == 2 and len(lines) == len(messages), job.text
    for line, message in zip(lines, messages, strict=True):
        assert message in line
    assert "Traceback" not in job.err


def ranks_of(launcher: subprocess.Popen[str]) -> list[int]:
    """Return the processes that an mpirun has started."""
    return children_of(launcher.pid)


def children_of(pid: int) -> list[int]:
    """Return the processes that a process has started, oldest first: their numbers begin anew at the kernel's limit."""
    children = []
    for path in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            fields = (path / "stat").read_text().rpartition(")")[2].split()
            if int(fields[1]) == pid:
                children.append((int(fields[19]), int(path.name)))
    return [child for _, child in sorted(children)]


def records(run: Path) -> list[dict]:
    """Return the records of a run's epochs without what the clock says."""
    lines = (run / "metrics.jsonl").read_text().splitlines()
    return [{name: value for name, value in json.loads(line).items() if "second" not in name} for line in lines]


def newest_checkpoint(run: Path) -> Path:
    return max((run / "checkpoints").iterdir())


def models(run: Path) -> list[dict[str, Tensor]]:
    """Return the model of each rank in the newest checkpoint of a run."""
    files = sorted(newest_checkpoint(run).glob("rank_*.pt"))
    return [torch.load(path, weights_only=True)["replicas"]["model"] for path in files]


def assert_same_run(run: Path, other: Path) -> None:
    """Check that two runs have the same records and models, bit for bit."""
    assert records(run) == records(other)
    for model, expected in zip(models(run), models(other), strict=True):
        assert all(torch.equal(value, expected[name]) for name, value in model.items())


@contextlib.contextmanager
def forked_python(folder: Path) -> Iterator[tuple[str, ...]]:
    """Yield the command that does what `python` does, in a fork of a server that has imported the libraries."""
    path, server = folder / "socket", Path(__file__).with_name("fork_server.py")
    listen = partial(socket.create_server, family=socket.AF_UNIX, backlog=64)
    with listen(str(path)) as first, listen(f"{path}2") as second:
        files = [first.fileno(), second.fileno()]
        command = [sys.executable, server, ",".join(map(str, files))]
        options = {"pass_fds": files, "start_new_session": True, "preexec_fn": restore_signals}
        process = subprocess.Popen(command, stdin=subprocess.PIPE, **options)
    with process:
        yield sys.executable, "-I", "-S", str(server), str(path)
