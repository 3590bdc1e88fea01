"""The process that an elastic launcher keeps on each host: `python -m hvd_gossip.membership.agent SECONDS [preload]`.

It owns the job's folder in the host's memory, which outlives the ranks. It reads orders from its standard input and
writes reports to its standard output, one JSON object per line. When its input ends or has been silent for SECONDS, it
kills the ranks and removes the folder.

It also reports which ranks wait for others, so the host that does not wait is the one that has stalled.
"""

from __future__ import annotations

import fcntl
import json
import os
import selectors
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil

from hvd_gossip.membership import link
from hvd_gossip.membership.commits import list_commits, rating, remove_folder
from hvd_gossip.membership.messages import Report
from hvd_gossip.membership.preloader import peer_of
from hvd_gossip.utils.private_files import is_private

FLAGS = ("has_started", "has_left", "is_preempted", "has_failed", "has_finished", "has_resumed", "is_training")
"""The fields of `Report` that are true if any rank has set them."""
REPORT_SECONDS = 0.5
KILL_SECONDS = 5.0
"""Time for killed ranks to free their memory. One that hangs in a driver must not keep the job from going on."""


@dataclass
class Rank:
    """A process that has connected. It sends the fields from `attempt` on, and the `FLAGS` that it has set."""

    pid: int
    stopped_since: float | None = None
    attempt: int = 0
    waiting_since: float | None = None
    commits: int = 0

    def kill(self) -> None:
        # A process outside this namespace has the number 0, which would stand for the agent's own process group.
        if self.pid:
            with suppress(OSError):
                os.kill(self.pid, signal.SIGKILL)

    def seconds_stopped(self) -> float:
        """Return for how long this process has been seen to be suspended."""
        try:
            is_stopped = psutil.Process(self.pid).status() == psutil.STATUS_STOPPED
        except psutil.Error:
            is_stopped = False
        self.stopped_since = (self.stopped_since or time.monotonic()) if is_stopped else None
        return time.monotonic() - self.stopped_since if self.stopped_since else 0.0


class Agent:
    """Serves the launcher and the ranks of one host."""

    def __init__(self, folder: Path, preloader: subprocess.Popen[bytes] | None) -> None:
        self._folder = folder
        self._selector = selectors.DefaultSelector()
        self._listener = socket.create_server(str(folder / link.SOCKET), family=socket.AF_UNIX, backlog=256)
        self._unread: dict[int, bytes] = {}
        self._ranks: dict[int, Rank] = {}
        self._gone: list[Rank] = []
        self._attempt = 0
        self._cleared_at: float | None = None
        self._heard = time.monotonic()
        self._is_ready = preloader is None
        self._is_done = False
        self._selector.register(sys.stdin, selectors.EVENT_READ, self._read_orders)
        self._selector.register(self._listener, selectors.EVENT_READ, self._accept)
        if preloader and preloader.stdout:
            self._selector.register(preloader.stdout, selectors.EVENT_READ, self._note_ready)

    def serve(self, seconds: float) -> None:
        """Serve until the launcher is gone, or has been silent for so long."""
        last: dict[str, Any] = {}
        reported = 0.0
        try:
            while not self._is_done and time.monotonic() - self._heard < seconds:
                report = self._report()._asdict()
                # Commits and times change all the time, and can wait for the next regular report.
                events = report | {"commits": 0, "waited": 0, "stopped": 0}
                if events != last or time.monotonic() - reported >= REPORT_SECONDS:
                    print(json.dumps({"folder": str(self._folder), **report}), flush=True)
                    last = events
                    reported = time.monotonic()
                for key, _ in self._selector.select(REPORT_SECONDS):
                    key.data(key.fileobj)
        finally:
            for rank in self._ranks.values():
                rank.kill()

    def _read(self, file: Any) -> list[dict[str, Any]] | None:
        """Return the messages that have arrived, or None at the end."""
        number = file.fileno()
        try:
            data = os.read(number, 1 << 16)
        except OSError:
            data = b""
        *lines, rest = (self._unread.pop(number, b"") + data).split(b"\n")
        if not data:
            return None
        self._unread[number] = rest
        return [json.loads(line) for line in lines]

    def _read_orders(self, file: Any) -> None:
        orders = self._read(file)
        self._heard = time.monotonic()
        self._is_done |= orders is None
        for order in orders or ():
            if "leave" in order:
                (self._folder / f"leave-{order['leave']}").touch()
            if "clear" in order:
                self._begin(order["clear"])
                self._cleared_at = time.monotonic()
                for rank in self._ranks.values():
                    rank.kill()

    def _begin(self, attempt: int) -> None:
        if attempt > self._attempt:
            self._attempt = attempt
            self._cleared_at = None
            self._gone = []

    def _note_ready(self, file: Any) -> None:
        # If the preloader has failed, ranks start in the usual way.
        self._selector.unregister(file)
        self._is_ready = True

    def _accept(self, listener: socket.socket) -> None:
        connection = listener.accept()[0]
        pid, _, _ = peer_of(connection)
        self._ranks[connection.fileno()] = Rank(pid)
        self._selector.register(connection, selectors.EVENT_READ, self._read_notes)

    def _read_notes(self, connection: socket.socket) -> None:
        rank = self._ranks[connection.fileno()]
        notes = self._read(connection)
        if notes is None:
            del self._ranks[connection.fileno()]
            self._selector.unregister(connection)
            connection.close()
            self._gone.append(rank)
            return
        for facts in notes:
            self._is_done |= facts.pop("is_successor", False)
            vars(rank).update(facts)
        self._begin(rank.attempt)
        if rank.attempt and (rank.attempt < self._attempt or self._cleared_at):
            rank.kill()

    def _report(self) -> Report:
        alive = [rank for rank in self._ranks.values() if rank.attempt == self._attempt]
        ranks = alive + [rank for rank in self._gone if rank.attempt == self._attempt]
        stops = [rank.seconds_stopped() for rank in alive]
        waits = [time.time() - rank.waiting_since for rank in alive if rank.waiting_since and not rank.stopped_since]
        cleared_at = self._cleared_at
        return Report(
            is_ready=self._is_ready,
            held=rating(list_commits(self._folder)),
            attempt=self._attempt,
            is_cleared=cleared_at is not None and (not alive or time.monotonic() - cleared_at > KILL_SECONDS),
            joined=len(ranks),
            alive=len(alive),
            waiting=len(waits),
            waited=max(waits, default=0.0),
            stopped=max(stops, default=0.0),
            commits=max((rank.commits for rank in ranks), default=0),
            **{name: any(vars(rank).get(name) for rank in ranks) for name in FLAGS},
        )


def lock(folder: Path) -> int | None:
    """Return a file descriptor that holds the lock of a folder, or None if another agent has it."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(descriptor)
        return None
    return descriptor


def remove_abandoned(base: Path) -> None:
    """Remove the folders of agents that were killed."""
    for folder in filter(is_private, base.glob(f"{link.PREFIX}*")):
        # An agent creates its socket only once it has the lock.
        with suppress(OSError):
            if (folder / link.SOCKET).exists() and (descriptor := lock(folder)) is not None:
                remove_folder(folder)
                os.close(descriptor)


@contextmanager
def own_folder(folder: Path) -> Iterator[None]:
    """Create a folder that only this user can enter, and remove it afterwards."""
    remove_abandoned(folder.parent)
    while is_private(folder) and (folder / link.SOCKET).exists():
        # The agent that was here before the host was cut off has not noticed that.
        with socket.socket(socket.AF_UNIX) as connection, suppress(OSError):
            connection.connect(str(folder / link.SOCKET))
            connection.sendall(b'{"is_successor": true}\n')
        time.sleep(REPORT_SECONDS)
        remove_abandoned(folder.parent)
    with suppress(FileExistsError):
        folder.mkdir(mode=0o700)
    if not is_private(folder) or lock(folder) is None:
        sys.exit(f"{folder} belongs to another process")
    try:
        yield
    finally:
        remove_folder(folder)


def main() -> None:
    """Serve the job that the environment names."""
    folder = link.folder_of(os.environ[link.JOB])
    # A preemption often signals all processes of a host. The ranks need this one until they have left.
    for number in (signal.SIGTERM, signal.SIGUSR1, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    with own_folder(folder), suppress(BrokenPipeError):
        preloader = None
        if "preload" in sys.argv[2:]:
            command = [sys.executable, "-m", "hvd_gossip.membership.preloader", str(folder)]
            preloader = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        Agent(folder, preloader).serve(float(sys.argv[1]))


if __name__ == "__main__":
    main()
