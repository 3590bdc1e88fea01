"""The lines that name hosts, in host files and in the output of discovery scripts."""

from __future__ import annotations

import ipaddress
import re
import socket
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from hvd_gossip.utils.limits import RANGES, Replicas

__all__ = ["LOCAL_HOST", "Host", "count_slots", "merge_hosts", "parse_host", "usable_hosts", "without_comment"]

LOCAL_HOST = "localhost"
NAME = re.compile(r"(?P<name>[\w^+][\w.@+-]*|[\da-fA-F]*:[\da-fA-F]*:[\da-fA-F:.]*)(?::(?P<slots>\d+))?", re.ASCII)
"""A name or an address of IPv6, and MPICH's number of ranks."""
SLOTS = re.compile(r"(?:(?:slots|count|cpu)=)?(\d+)", re.ASCII | re.IGNORECASE)
OPTION = re.compile(r"(max[-_]\w+|\w+[-_]max|user([-_]?name)?|port|boards|(sockets|cores)[\w-]*|ifhn|binding)=\w[!-~]*")
"""What else Open MPI or MPICH read on a line."""
MAX_SLOTS = re.compile(r"(?:max[-_](?:slots|count|cpu)|(?:slots|count|cpu)[-_]max)=(\d+)", re.ASCII)


class Host(NamedTuple):
    """A line of a host file.

    Attributes:
        name: of the host.
        slots: its number of ranks; None leaves it to mpirun.
        options: other words for mpirun, such as "max_slots=8".
    """

    name: str
    slots: int | None = None
    options: tuple[str, ...] = ()

    @property
    def limit(self) -> int | None:
        """The value of `max_slots`, if any."""
        return next((int(match[1]) for match in map(MAX_SLOTS.fullmatch, self.options) if match), None)

    def ssh_arguments(self) -> list[str]:
        """Return the words with which ssh reaches the host.

        Example:
            >>> parse_host("node1 username=me port=2222").ssh_arguments()
            ['-p', '2222', 'me@node1']
        """
        values = dict(option.split("=", 1) for option in self.options)
        users = [value for key, value in values.items() if key.startswith("user")]
        port = ["-p", values["port"]] if "port" in values else []
        return [*port, f"{users[0]}@{self.name.rpartition('@')[2]}" if users else self.name]


def without_comment(line: str) -> str:
    """Return the text of a line. Files that were joined have byte order marks inside."""
    return re.split("#|//", line)[0].lstrip("\ufeff").strip()


def parse_host(text: str) -> Host | None:
    """Return the host of a line without comment, or None if it is none.

    Raises:
        ValueError: it has more slots than a job can have ranks.

    Example:
        >>> parse_host("node1:4") == parse_host("node1 slots = 4") == Host("node1", 4)
        True
    """
    # Brackets tell an address of IPv6 from the slots behind it.
    text = re.sub(r"^\[([\da-fA-F:.]+)\]\s*:?", r"\1 ", text)
    first, *words = re.sub(" ?([=:]) ?", r"\1", " ".join(text.split())).split()
    if (match := NAME.fullmatch(first)) is None:
        return None
    counts = [int(found[1]) for word in (match["slots"] or "", *words) if (found := SLOTS.fullmatch(word))]
    options = tuple(word for word in words if not SLOTS.fullmatch(word))
    if len(counts) > 1 or not all(map(OPTION.fullmatch, options)):
        return None
    host = Host(match["name"], counts[0] if counts else None, options)
    _, most = RANGES[Replicas]
    if max(host.slots or 0, host.limit or 0) > most:
        raise ValueError(f"A host can have at most {most:,} slots, but got {text[:80]!r}.")
    return host


def merge_hosts(hosts: Sequence[Host]) -> list[Host]:
    """Return each host once, with the slots of all its lines: Open MPI refuses to be told them twice."""
    merged: dict[str, Host] = {}
    for host in hosts:
        before = merged.get(host.name)
        merged[host.name] = add_lines(before, host) if before else host
    return list(merged.values())


def add_lines(*lines: Host) -> Host:
    """Return one line for a host that has several. Its slots add up, and so do its limits."""
    slots = sum(1 if line.slots is None else line.slots for line in lines)
    words = [word for line in lines for word in line.options]
    limits = [int(match[1]) for match in map(MAX_SLOTS.fullmatch, words) if match]
    options = {word.partition("=")[0]: word for word in words if not MAX_SLOTS.fullmatch(word)}
    if limits:
        options["max_slots"] = f"max_slots={max(sum(limits), slots)}"
    return Host(lines[0].name, slots, tuple(options.values()))


def usable_hosts(lines: Sequence[Host]) -> list[Host]:
    """Return the lines of hosts that may get ranks. A line `^NAME` excludes a host.

    Raises:
        ValueError: a host is given by its position in a batch job, which only mpirun can resolve.
    """
    if relative := [host.name for host in lines if host.name.startswith("+")]:
        raise ValueError(f"Restarts need the names of hosts, but got {relative[0]}. Write its name instead.")
    excluded = {host.name[1:].rpartition("@")[2] for host in lines if host.name.startswith("^")}
    hosts = [host for host in lines if host.name.removeprefix("^").rpartition("@")[2] not in excluded]
    return [host for host in hosts if 0 not in (host.slots, host.limit)]


def count_slots(lines: Sequence[Host], default: int | None) -> dict[str, int]:
    """Return the slots of each usable host. All names of this host count as one.

    Raises:
        ValueError: a host has no number of slots, and there is no default.

    Example:
        >>> count_slots([Host("127.0.0.1", 2), Host("far", 0), Host("localhost")], default=1)
        {'localhost': 3}
    """
    counts: dict[str, int] = {}
    for host in usable_hosts(lines):
        slots = host.slots or default or host.limit
        if slots is None:
            raise ValueError(f"{host.name} is listed without slots, and --slots-per-host is not set")
        name = LOCAL_HOST if is_local(host.name) else host.name
        counts[name] = counts.get(name, 0) + min(slots, host.limit or slots)
    return counts


def is_local(name: str) -> bool:
    with suppress(ValueError):
        return ipaddress.ip_address(name).is_loopback
    own = socket.gethostname()
    return name in (LOCAL_HOST, own, own.partition(".")[0])
