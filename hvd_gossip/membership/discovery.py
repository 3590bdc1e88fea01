"""Runs a host discovery script again and again."""

from __future__ import annotations

import ipaddress
import os
import re
import signal
import socket
import subprocess
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress

__all__ = ["LOCAL_HOST", "Discovery", "count_slots"]

LOCAL_HOST = "localhost"
PAUSE_SECONDS = 1.0
SCRIPT_SECONDS = 30.0
LINE = re.compile(r"(?P<name>\w[\w.-]*)(?:(?:\s*:\s*|\s+slots=)(?P<slots>\d{1,6}))?", re.ASCII)


class Discovery:
    """Finds the hosts that a job may use.

    Args:
        script: a shell command that prints a line `HOST` or `HOST:SLOTS` for each host.
        slots: of a host that is listed without them, or None if all need their own.
    """

    def __init__(self, script: str, slots: int | None) -> None:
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
        hosts: dict[str, int] = {}
        for line in text.splitlines():
            if not (line := line.partition("#")[0].strip()):
                continue
            match = LINE.fullmatch(line)
            if match is None or match["name"].isdecimal():
                raise ValueError(f"the host discovery script printed {line[:80]!r}, but expected HOST or HOST:SLOTS")
            slots = int(match["slots"]) if match["slots"] else self._slots
            if slots is None:
                raise ValueError(
                    f"the host discovery script printed {line[:80]!r} without slots, and --slots-per-host is not set"
                )
            hosts[match["name"]] = slots
        return count_slots(hosts.items())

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


def count_slots(hosts: Iterable[tuple[str, int]]) -> dict[str, int]:
    """Return the slots of each host that has any. All names of this host count as one.

    Example:
        >>> count_slots([("127.0.0.1", 2), ("far", 0), ("localhost", 1)])
        {'localhost': 3}
    """
    counts: dict[str, int] = {}
    for name, slots in hosts:
        host = LOCAL_HOST if is_local(name) else name
        if slots:
            counts[host] = counts.get(host, 0) + slots
    return counts


def is_local(name: str) -> bool:
    with suppress(ValueError):
        return ipaddress.ip_address(name).is_loopback
    own = socket.gethostname()
    return name in (LOCAL_HOST, own, own.partition(".")[0])
