"""The launcher's end of the agents: orders, reports, and commits on their way between hosts."""

from __future__ import annotations

import fcntl
import json
import os
import shlex
import signal
import subprocess
import tempfile
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO, Any

from hvd_gossip.membership.commits import (
    DISK,
    DISK_PARENT,
    DISK_PREFIX,
    LINKS,
    NAME,
    Commit,
    list_commits,
    newest_of_each_state,
)
from hvd_gossip.membership.messages import Report

__all__ = ["Connection", "kill_after"]

CLOSE_SECONDS = 5.0
"""Time for an agent to clean up, after which its remote shell is killed."""


def kill_after(process: subprocess.Popen[bytes], seconds: float) -> threading.Thread:
    """Start a thread that waits for a process to end, and kills its process group if that takes too long."""

    def wait() -> None:
        try:
            process.wait(seconds)
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    thread = threading.Thread(target=wait, daemon=True)
    thread.start()
    return thread


class Connection:
    """The agent of one host.

    Args:
        shell: the words before a text that the host runs as a shell command.
        command: starts the agent.
        first_input: is read by that command.
        tell: is called in another thread with each report, and finally with the reason why the connection has ended.

    Attributes:
        held: as in the last report.
        cleared: the last attempt whose ranks are known to be gone, or None unless the agent runs.
    """

    def __init__(
        self, shell: Sequence[str], command: str, first_input: bytes, tell: Callable[[Connection, Report | str], None]
    ) -> None:
        self.held = 0
        self.cleared: int | None = None
        self._shell = shell
        self._folder = ""
        pipe = subprocess.PIPE
        self._errors = tempfile.TemporaryFile()  # noqa: SIM115
        # Ctrl-C must not reach the agent, which has to clean up.
        self._process = subprocess.Popen(
            [*shell, command], stdin=pipe, stdout=pipe, stderr=self._errors, bufsize=0, start_new_session=True
        )
        assert self._process.stdin and self._process.stdout
        self._input = self._process.stdin
        # A host that has frozen must not stop the launcher.
        with suppress(OSError):
            fcntl.fcntl(self._input, fcntl.F_SETPIPE_SZ, len(first_input) + (1 << 15))
        with suppress(OSError):
            self._input.write(first_input)
        os.set_blocking(self._input.fileno(), False)
        threading.Thread(target=self._read, args=(self._process.stdout, tell), daemon=True).start()

    def _read(self, output: IO[bytes], tell: Callable[[Connection, Report | str], None]) -> None:
        with open(output.fileno(), "rb", closefd=False) as lines:
            for line in lines:
                # A login script may print something too.
                if line.startswith(b'{"folder"') and line.endswith(b"\n"):
                    fields = json.loads(line)
                    self._folder = fields.pop("folder")
                    self.held = fields["held"]
                    self.cleared = fields["attempt"] - (not fields["is_cleared"])
                    tell(self, Report(**fields))
        self.held = 0
        self.cleared = None
        with output, self._errors as errors:
            errors.seek(0)
            last_line = errors.read().decode(errors="replace").strip().rpartition("\n")[2]
        tell(self, last_line[:200] or "the connection has ended")

    def send(self, **order: Any) -> None:
        """Send an order. An empty one tells the agent that the launcher is alive."""
        with suppress(OSError, ValueError):
            self._input.write(json.dumps(order).encode() + b"\n")

    def close(self) -> threading.Thread:
        """End the agent, and return a thread that waits for that."""
        self._input.close()
        return kill_after(self._process, CLOSE_SECONDS)

    def _run(self, text: str, seconds: float, **streams: Any) -> bytes:
        command = [*self._shell, f"cd {shlex.quote(self._folder)} && {text}"]
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL, **streams}
        return bytes(subprocess.run(command, timeout=seconds, check=True, **streams).stdout or b"")

    def fetch(self, folder: Path, seconds: float) -> None:
        """Copy the newest commits into a folder on this host, in place of older ones.

        Raises:
            OSError: they cannot be written.
            subprocess.SubprocessError: the host has not sent them in time.
        """
        matches = map(NAME.fullmatch, self._run("ls", seconds).decode(errors="replace").split())
        for commit in newest_of_each_state([Commit(*map(int, match.groups())) for match in matches if match]):
            older = [old for old in list_commits(folder) if old.state == commit.state]
            if any(old[:3] >= commit[:3] for old in older):
                continue
            with tempfile.NamedTemporaryFile(dir=folder, prefix="partial-") as file:
                has_tensors = f"test ! -L {commit.name} && test -e {LINKS}{commit.name}/00000000"
                tensors = f"if {has_tensors}; then cat {LINKS}{commit.name}/*; fi"
                # A rank renames a file before it overwrites it.
                self._run(f"{tensors} && cat {commit.name} && test -e {commit.name}", seconds, stdout=file)
                with suppress(FileExistsError):
                    os.link(file.name, folder / commit.name)
            for old in older:
                (folder / old.name).unlink(missing_ok=True)

    def push(self, folder: Path, seconds: float) -> None:
        """Copy the newest commits in a folder to the host. It raises what `fetch` raises."""
        newest = newest_of_each_state(list_commits(folder))
        # The host's memory may have room only for the interrupted call and the one before it.
        on_disk = newest[:-2] if newest[:-2] and self._prepare_disk(seconds) else []
        for commit in newest:
            path = folder / commit.name
            place = DISK if commit in on_disk else "."
            steps = [
                "umask 077",
                f"cat >{place}/partial",
                # The end of the input may also be that of a broken connection.
                f'test "$(wc -c <{place}/partial)" -eq {path.stat().st_size}',
                f"mv {place}/partial {place}/{commit.name}",
            ]
            if place == DISK:
                steps.append(f"ln -sf {DISK}/{commit.name} {commit.name}")
            with path.open("rb") as file:
                self._run(" && ".join(steps), seconds, stdin=file)

    def _prepare_disk(self, seconds: float) -> bool:
        """Create the host's folder on disk, and return whether that was possible."""
        create = f'made=$(mktemp -d "${{TMPDIR:-{DISK_PARENT}}}/{DISK_PREFIX}XXXXXXXX") && ln -s "$made" {DISK}'
        try:
            self._run(f"if test ! -d {DISK}; then {create}; fi", seconds)
        except subprocess.CalledProcessError:
            return False
        return True
