"""Tests that start whole jobs by mpirun and look at what a user would see: exit status, output, files.

The fixtures start Python in forks of a server that has imported the libraries (`fork_server.py`).  `harness.start`
starts ordinary processes, for tests of start-up itself.  The programs that ranks run are in `scripts`.
"""

from __future__ import annotations

import ctypes
import json
import os
import re
import shlex
import shutil
import subprocess
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import nodes
import pytest
from harness import LIMIT, SCRIPTS, Job, finish, forked_python, start

ENVIRONMENT = dict(os.environ)
"""The variables before any test has run."""


def pytest_itemcollected(item: pytest.Item) -> None:
    # A test starts up to a dozen jobs, each with a limit of its own.
    item.add_marker(pytest.mark.timeout(12 * LIMIT))
    if shutil.which("mpirun") is None:
        item.add_marker(pytest.mark.skip(reason="no mpirun on the PATH: source mpi_scripts/env.sh"))


@pytest.fixture(scope="session", autouse=True)
def _environment() -> None:
    """Keep from jobs what tests of other folders have set; MPI, when it starts, sets variables behind `os.environ`."""
    os.environ.clear()
    ctypes.CDLL(None).clearenv()
    os.environ.update(ENVIRONMENT)


@pytest.fixture(scope="session")
def python(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, ...]]:
    """The command that `forked_python` yields."""
    with forked_python(tmp_path_factory.mktemp("server")) as command:
        yield command


@pytest.fixture
def forked_command(python: tuple[str, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the `hvd-gossip` that other programs start be a fork too."""
    path = tmp_path / "bin/hvd-gossip"
    path.parent.mkdir()
    path.write_text(f'#!/bin/sh\nexec {shlex.join([*python, shutil.which("hvd-gossip")])} "$@"\n')
    path.chmod(0o755)
    monkeypatch.setenv("PATH", str(path.parent), prepend=os.pathsep)


@pytest.fixture(scope="session")
def run(python: tuple[str, ...]) -> Callable[..., Job]:
    """Run `python ARGUMENTS…` on n ranks to its end, or without mpirun for n = 0."""
    return lambda n, *arguments, **environment: finish(start(n, *python, *arguments, **environment))


@pytest.fixture(scope="session")
def torchrun(python: tuple[str, ...]) -> Callable[..., Job]:
    """Run `python ARGUMENTS…` on n ranks of torchrun. Its store listens on all interfaces, so it gets a network."""

    def call(n: int, *arguments: object) -> Job:
        if reason := nodes.why_not():
            pytest.skip(reason)
        launcher = ["-m", "torch.distributed.run", f"--nproc_per_node={n}", "--master_addr=127.0.0.1", "--no_python"]
        with nodes.loopback_network():
            return finish(start(0, *python, *launcher, *python, *arguments, GLOO_SOCKET_IFNAME="lo"))

    return call


@pytest.fixture(scope="session")
def start_cli(python: tuple[str, ...]) -> Callable[..., subprocess.Popen[str]]:
    """Start `hvd-gossip ARGUMENTS…` on n ranks, or without mpirun for n = 0."""
    program = shutil.which("hvd-gossip") or "hvd-gossip"
    return lambda n, *arguments, **environment: start(n, *python, program, *arguments, **environment)


@pytest.fixture(scope="session")
def cli(start_cli: Callable[..., subprocess.Popen[str]]) -> Callable[..., Job]:
    """Run `hvd-gossip ARGUMENTS…` on n ranks to its end, or without mpirun for n = 0."""
    return lambda n, *arguments, **environment: finish(start_cli(n, *arguments, **environment))


@pytest.fixture(scope="session")
def train(cli: Callable[..., Job]) -> Callable[..., Job]:
    """Run `hvd-gossip train` on n ranks."""
    return lambda n, *options, **environment: cli(n, "train", *options, **environment)


@pytest.fixture(scope="session")
def simulate(cli: Callable[..., Job]) -> Callable[..., Job]:
    """Run `hvd-gossip simulate` in one process."""
    return lambda *options: cli(0, "simulate", *options)


@pytest.fixture(scope="session")
def commands(run: Callable[..., Job]) -> Callable[..., Job]:
    """Run several commands of `hvd-gossip`, one after the other, in a job that starts but once.

    Its status is that of the commands, which end alike on all ranks.
    """

    def call(n: int, *commands: Sequence[object], **environment: str) -> Job:
        words = json.dumps([list(map(str, command)) for command in commands])
        job = run(n, SCRIPTS / "commands.py", words, **environment).check()
        found = re.findall(r"^status (\d+)$", job.out, re.MULTILINE)
        assert len(found) == max(1, n) * len(commands) and len(set(found)) == 1, job.text
        return Job(int(found[0]), job.out, job.err)

    return call
