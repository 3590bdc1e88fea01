"""The process of a run, and its end when this process ends.

A launcher is started by its command. Simulations begin with everything imported, as forks of a process started ahead.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import runpy
import shlex
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from io import TextIOWrapper
from multiprocessing import forkserver
from pathlib import Path
from typing import cast

from hvd_gossip.train.backends import device
from hvd_gossip.utils.signals import handling
from hvd_gossip.utils.socket_folder import choose_socket_folder

__all__ = ["LaunchedCommand", "Simulation", "exit_on_signals", "prepare_simulations", "simulation_arguments"]

CONTEXT = multiprocessing.get_context("forkserver")


class LaunchedCommand:
    """A command that runs; one that cannot be started has the exit status 127.

    Args:
        command: the program and its arguments.
        log_path: file to which the command line and all output are appended.
    """

    def __init__(self, command: Sequence[str], log_path: Path) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        with log_path.open("a") as file:
            file.write(f"$ {shlex.join(command)}\n")
            file.flush()
            try:
                # A session of its own, so that one signal reaches the launcher and all of its ranks.
                self._process = subprocess.Popen(
                    command, stdout=file, stderr=file, stdin=subprocess.DEVNULL, start_new_session=True
                )
            except OSError as error:
                file.write(f"{error}\n")

    def poll(self) -> int | None:
        """Return the exit status, or None while the command runs."""
        return 127 if self._process is None else self._process.poll()

    def end(self) -> None:
        """End the command and all that it has started, and wait for it."""
        if self._process is not None:
            os.killpg(self._process.pid, signal.SIGTERM)
            self._process.wait()


@contextlib.contextmanager
def exit_on_signals() -> Iterator[None]:
    """Turn SIGTERM and SIGHUP into an orderly exit within the context, so that running commands are ended too."""

    def leave(number: int, _: object) -> None:
        name = signal.Signals(number).name
        print(f"hvd-gossip: ended by {name}. Run the same command to resume the experiment.", file=sys.stderr)
        sys.exit(128 + number)

    # Python allows signal handlers in the main thread only.
    in_main_thread = threading.current_thread() is threading.main_thread()
    numbers = [
        number
        for number in (signal.SIGTERM, signal.SIGHUP)
        if in_main_thread and signal.getsignal(number) == signal.SIG_DFL
    ]
    with handling(numbers, leave):
        yield


def simulation_arguments(command: Sequence[str]) -> list[str] | None:
    """Return the arguments of `hvd-gossip simulate …`, its name included; None for another command.

    Example:
        >>> simulation_arguments(["hvd-gossip", "simulate", "-n", "4"])
        ['simulate', '-n', '4']
        >>> simulation_arguments(["mpirun", "-n", "4", "hvd-gossip", "train"]) is None
        True
    """
    for beginning in (["hvd-gossip"], [sys.executable, "-m", "hvd_gossip"]):
        length = len(beginning)
        if list(command[: length + 1]) == [*beginning, "simulate"]:
            return list(command[length:])
    return None


def prepare_simulations() -> None:
    """Start the process whose forks run the simulations; it imports what they need in the background."""
    # The first optimizer and the bundled data import the last two, which would take seconds in each fork.
    CONTEXT.set_forkserver_preload(["hvd_gossip.__main__", "hvd_gossip.train.run", "torch._dynamo", "sklearn.datasets"])
    choose_socket_folder()
    # An interrupt from the keyboard is for this process, which ends the others.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
    forkserver.ensure_running()
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


class Simulation:
    """A simulation that runs in a process of its own, as `hvd-gossip` would run it.

    Args:
        arguments: of the program.
        log_path: file to which the command line and all output are appended.
        jobs: the number of simulations at the same time, which share the cores.
    """

    def __init__(self, arguments: Sequence[str], log_path: Path, jobs: int) -> None:
        self._process = CONTEXT.Process(target=simulate, args=(arguments, log_path, jobs))
        self._process.start()

    def poll(self) -> int | None:
        """Return the exit status, or None while the simulation runs."""
        return self._process.exitcode

    def end(self) -> None:
        """End the simulation and its data loaders, and wait for it."""
        assert self._process.pid is not None
        try:
            os.killpg(self._process.pid, signal.SIGTERM)
        except ProcessLookupError:
            # It has not begun its own session yet.
            self._process.terminate()
        self._process.join()


def simulate(arguments: Sequence[str], log_path: Path, jobs: int) -> None:
    """Run a simulation in this process, whose output goes to a file."""
    os.setsid()
    with log_path.open("a") as file:
        file.write(f"$ {shlex.join(['hvd-gossip', *arguments])}\n")
        file.flush()
        for stream in (sys.stdout, sys.stderr):
            os.dup2(file.fileno(), stream.fileno())
    # A forked process ends without flushing what its exit functions have printed.
    cast("TextIOWrapper", sys.stdout).reconfigure(line_buffering=True)
    device.share_cores(jobs)
    sys.argv = ["hvd-gossip", *arguments]
    # Only what it imports was wanted in advance; runpy would warn that it is there.
    sys.modules.pop("hvd_gossip.__main__", None)
    runpy.run_module("hvd_gossip", run_name="__main__")
