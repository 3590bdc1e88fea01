"""Carries out the decisions of an elastic job with real processes and a real clock."""

from __future__ import annotations

import queue
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Protocol

from hvd_gossip.membership import messages
from hvd_gossip.membership.commits import list_commits, rating
from hvd_gossip.membership.connections import Connection, kill_after
from hvd_gossip.membership.decisions import Limits, Membership
from hvd_gossip.membership.discovery import Discovery
from hvd_gossip.membership.messages import Action, Exit, Report

__all__ = ["Commands", "Driver"]

TICK_SECONDS = 0.25
HEARTBEAT_SECONDS = 1.0
KILL_SECONDS = 10.0
"""Time for mpirun to end after SIGTERM. It removes its shared memory only if it is not killed."""


class Commands(Protocol):
    """How programs are started on hosts."""

    def shell(self, host: str) -> list[str]:
        """Return the words before a text that a host runs as a shell command."""

    def agent(self) -> tuple[str, bytes]:
        """Return the shell command that starts an agent, and its first input."""

    def ranks(self, attempt: int, hosts: Mapping[str, int]) -> tuple[list[str], dict[str, str]]:
        """Return the command that starts so many ranks on each host, and its environment."""


class Driver:
    """Runs an elastic job.

    Args:
        limits: of the job.
        commands: start its agents and ranks.
        commit_folder: where the ranks also keep their last commit, or None.
    """

    def __init__(self, limits: Limits, commands: Commands, commit_folder: Path | None) -> None:
        self._limits = limits
        self._commands = commands
        self._commit_folder = commit_folder
        self._folder = commit_folder
        stored = list_commits(commit_folder) if commit_folder else []
        last_attempt = max((commit.attempt for commit in stored), default=0)
        self._membership = Membership(limits, time.monotonic(), last_attempt)
        self._events: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self._connections: dict[str, Connection] = {}
        self._threads: list[threading.Thread] = []
        self._mpirun: subprocess.Popen[bytes] | None = None
        self._has_committed = False
        self._signals: list[int] = []

    def run(self, hosts: Mapping[str, int], discovery: Discovery | None) -> int:
        """Run the job, first on these hosts, and return its exit status."""
        for number in (signal.SIGINT, signal.SIGHUP, signal.SIGTERM, signal.SIGUSR1):
            # nohup has to keep working.
            if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:
                signal.signal(number, lambda number, _: self._signals.append(number))
        self._membership.discover(hosts)
        if discovery:
            found = partial(self._post, self._membership.discover)
            threading.Thread(target=discovery.watch, args=(found, say), daemon=True).start()
        end = Exit(1)
        with ExitStack() as cleanup:
            cleanup.callback(self._close)
            cleanup.callback(lambda: self._finish(end))
            if discovery:
                cleanup.callback(discovery.close)
            end = self._loop()
        is_interrupted = end.status == messages.STOPPED_STATUS and signal.SIGINT in self._signals
        return 128 + signal.SIGINT if is_interrupted else end.status

    def _post(self, function: Callable[..., None], *arguments: object) -> None:
        """Let the main thread call a function."""
        self._events.put(partial(function, *arguments))

    def _loop(self) -> Exit:
        heartbeat = 0.0
        while True:
            # A second signal and a closed terminal do not wait for a commit.
            if self._signals[1:] or signal.SIGHUP in self._signals:
                return Exit(128 + self._signals[-1])
            if self._signals:
                self._membership.stop()
            for action in self._membership.decide(time.monotonic()):
                if end := self._carry_out(action):
                    return end
            if time.monotonic() - heartbeat > HEARTBEAT_SECONDS:
                heartbeat = time.monotonic()
                self._send()
            with suppress(queue.Empty):
                self._events.get(timeout=TICK_SECONDS)()
                while True:
                    self._events.get_nowait()()

    def _carry_out(self, action: Action) -> Exit | None:
        match action:
            case messages.Say(text):
                say(text)
            case messages.Connect(host):
                tell = partial(self._post, self._hear, host)
                self._connections[host] = Connection(self._commands.shell(host), *self._commands.agent(), tell)
            case messages.Disconnect(hosts):
                self._disconnect(hosts)
            case messages.Start(attempt, hosts):
                return self._start(attempt, hosts)
            case messages.AskToLeave(attempt):
                self._send(leave=attempt)
            case messages.Clear(attempt):
                self._end_mpirun()
                self._send(clear=attempt)
            case Exit():
                return action
        return None

    def _send(self, **order: int) -> None:
        for connection in self._connections.values():
            connection.send(**order)

    def _hear(self, host: str, connection: Connection, message: Report | str) -> None:
        if self._connections.get(host) is not connection:
            return
        if isinstance(message, Report):
            self._has_committed |= bool(message.held)
            self._membership.hear(host, message, time.monotonic())
        else:
            self._threads.append(self._connections.pop(host).close())
            self._membership.lose(host, message, time.monotonic())

    # Commits

    def _stored(self) -> int:
        """Return the `rating` of the commits on this host."""
        return rating(list_commits(self._folder)) if self._folder else 0

    def _disconnect(self, hosts: list[str]) -> None:
        leaving = [self._connections.pop(host) for host in hosts if host in self._connections]
        staying = max((connection.held for connection in self._connections.values()), default=0)
        self._fetch([connection for connection in leaving if connection.held > staying])
        self._threads += [connection.close() for connection in leaving]

    def _fetch(self, connections: list[Connection]) -> bool:
        """Copy the newest commits of the first of these hosts that sends them, and return whether one has."""
        for connection in sorted(connections, key=lambda connection: (-connection.held, -(connection.cleared or 0))):
            if self._folder is None:
                self._folder = Path(tempfile.mkdtemp(prefix="hvd_gossip-commits-"))
            try:
                connection.fetch(self._folder, self._limits.timeout)
            except (OSError, subprocess.SubprocessError) as error:
                say(f"a commit could not be copied to {self._folder}: {error}")
            else:
                return True
        return False

    def _start(self, attempt: int, hosts: Mapping[str, int]) -> Exit | None:
        connections = [self._connections[host] for host in hosts]
        held = max(connection.held for connection in connections)
        self._fetch([connection for connection in self._connections.values() if connection.held > held])
        if self._folder and self._stored() > held:
            say(f"continuing from the commit in {self._folder}")
            if not any(self._push(connection, self._folder) for connection in connections):
                return Exit(1)
        elif self._has_committed and not held:
            say("the job ends, because all hosts that had its last commit are gone. --commit-folder prevents that")
            return Exit(1)
        command, environment = self._commands.ranks(attempt, hosts)
        # A terminal's Ctrl-C must not reach mpirun, whose end would count as a failure.
        mpirun = subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, start_new_session=True)
        self._mpirun = mpirun

        def wait() -> None:
            status = mpirun.wait()
            self._post(self._membership.end, attempt, status if status >= 0 else 128 - status)

        threading.Thread(target=wait, daemon=True).start()
        return None

    def _push(self, connection: Connection, folder: Path) -> bool:
        try:
            connection.push(folder, self._limits.timeout)
        except (OSError, subprocess.SubprocessError) as error:
            say(f"the commit could not be copied to a host: {error}")
            return False
        return True

    # The end

    def _end_mpirun(self) -> None:
        """End mpirun in the background, since the next one need not wait for it."""
        mpirun = self._mpirun
        self._mpirun = None
        if mpirun and mpirun.poll() is None:
            mpirun.terminate()
            self._threads.append(kill_after(mpirun, KILL_SECONDS))

    def _finish(self, end: Exit) -> None:
        """Save the last commit unless the job has succeeded, in which case it is removed."""
        self._end_mpirun()
        if end.status == 0 and self._commit_folder:
            for commit in list_commits(self._commit_folder):
                (self._commit_folder / commit.name).unlink(missing_ok=True)
        if end.status == 0:
            return
        self._await_last_reports()
        holders = [connection for connection in self._connections.values() if connection.held]
        if self._commit_folder is None and (holders or self._stored()):
            # The folder for temporary files may be too small.
            self._move_to(Path.cwd())
        if holders and not self._fetch(holders):
            self._move_to(Path(tempfile.gettempdir()))
            self._fetch(holders)
        if self._stored():
            self._commit_folder = self._folder
            say(f"the last commit is kept. To continue, add --commit-folder {self._folder}")

    def _await_last_reports(self) -> None:
        """End the ranks, which would otherwise overwrite a commit while it is copied."""
        attempt = self._membership.attempt.number
        self._send(clear=attempt)
        deadline = time.monotonic() + KILL_SECONDS
        while any(connection.cleared not in (None, attempt) for connection in self._connections.values()):
            if time.monotonic() > deadline:
                return
            time.sleep(0.01)

    def _move_to(self, parent: Path) -> None:
        """Keep the commits in a new folder from now on, if that can be written."""
        try:
            kept = Path(tempfile.mkdtemp(prefix="commits-", dir=parent))
            for path in self._folder.glob("commit-*") if self._folder else ():
                shutil.copy(path, kept)
        except OSError:
            return
        if self._folder and self._folder != self._commit_folder:
            shutil.rmtree(self._folder, ignore_errors=True)
        self._folder = self._commit_folder = kept

    def _close(self) -> None:
        self._end_mpirun()
        self._threads += [connection.close() for connection in self._connections.values()]
        for thread in self._threads:
            thread.join()
        if self._folder and self._folder != self._commit_folder:
            shutil.rmtree(self._folder, ignore_errors=True)


def say(text: str) -> None:
    with suppress(OSError):
        print(f"hvd-gossip: {text}", file=sys.stderr, flush=True)
