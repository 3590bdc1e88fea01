"""Runs a host discovery script again and again."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import threading
from collections.abc import Callable
from contextlib import suppress

from hvd_gossip.membership.hosts import Host, count_slots, parse_host, without_comment

__all__ = ["Discovery"]

PAUSE_SECONDS = 1.0
SCRIPT_SECONDS = 30.0
ERROR_CODE = re.compile(r"(\w+\s+)?\d+")
"""A line such as "Error 503" would pass for a host and its slots."""


class Discovery:
    """Finds the hosts that a job may use.

    Args:
        script: a shell command that prints a line `HOST` or `HOST:SLOTS` for each host.
        slots: of a host that is listed without them, or None if all need their own.

    Attributes:
        lines: the last line of each host that has ever been listed, which may name a user or a port.
    """

    def __init__(self, script: str, slots: int | None) -> None:
        self.lines: dict[str, Host] = {}
        self._script = script
        self._slots = slots
        self._process: subprocess.Popen[bytes] | None = None
        self._is_closed = threading.Event()

    def find(self) -> dict[str, int]:
        """Run the script once, and return the slots of each host.

        Raises:
            ValueError: it fails, hangs or prints something else.
        """
        pipe = subprocess.PIPE
        options = {"stdin": subprocess.DEVNULL, "stdout": pipe, "stderr": pipe, "start_new_session": True}
        with subprocess.Popen(self._script, shell=True, **options) as process:  # type: ignore[call-overload]
            self._process = process
            try:
                output, errors = process.communicate(timeout=SCRIPT_SECONDS)
            except subprocess.TimeoutExpired:
                self._kill()
                raise ValueError(f"the host discovery script has not ended within {SCRIPT_SECONDS:.0f} s") from None
            finally:
                self._process = None
        if process.returncode:
            last_line = errors.decode(errors="replace").strip().rpartition("\n")[2][:200]
            reason = f" ({last_line})" if last_line else ""
            raise ValueError(f"the host discovery script failed with status {process.returncode}{reason}")
        return self._parse(output.decode("utf-8-sig", errors="replace"))

    def _parse(self, text: str) -> dict[str, int]:
        """Return the hosts in the script's output. As in Horovod, a host that is listed twice counts once."""
        hosts: dict[str, Host] = {}
        for line in filter(None, map(without_comment, text.splitlines())):
            host = parse_host(line)
            if host is None or host.name.isdecimal() or ERROR_CODE.fullmatch(line):
                raise ValueError(f"the host discovery script printed {line[:80]!r}, but expected HOST or HOST:SLOTS")
            hosts[host.name] = host
        self.lines.update(hosts)
        return count_slots(list(hosts.values()), self._slots)

    def watch(self, found: Callable[[dict[str, int]], None], say: Callable[[str], None]) -> None:
        """Pass on the hosts until `close` is called. Each problem is told once, and leaves the hosts as they were."""
        is_broken = False
        while not self._is_closed.wait(PAUSE_SECONDS):
            try:
                found(self.find())
            except (OSError, ValueError) as error:
                if not is_broken and not self._is_closed.is_set():
                    say(f"{error}; the job keeps its hosts until the script works again")
                is_broken = True
            else:
                is_broken = False

    def close(self) -> None:
        """End `watch`, and the script if it is running."""
        self._is_closed.set()
        self._kill()

    def _kill(self) -> None:
        if process := self._process:
            with suppress(OSError):
                os.killpg(process.pid, signal.SIGKILL)
