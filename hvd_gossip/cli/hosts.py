"""Host files of Open MPI, MPICH and batch systems, read as people save them and written as the mpirun at hand needs.

The batch scripts run `python -m hvd_gossip.cli.hosts FILE`, which prints the file to give to mpirun.
"""

from __future__ import annotations

import os
import re
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from hvd_gossip.cli.mpirun import mpi_family, mpirun_version
from hvd_gossip.utils.text_files import read_lines

__all__ = ["Host", "batch_hostfile", "prepare_hostfile", "read_hosts"]

MAX_LINE = 4096
NAME = re.compile(r"(?P<name>[\w^+][\w.@+-]*|[\da-fA-F]*:[\da-fA-F]*:[\da-fA-F:.]*)(?::(?P<slots>\d+))?", re.ASCII)
"""A name or an address of IPv6, and MPICH's number of ranks."""
SLOTS = re.compile(r"(?:(?:slots|count|cpu)=)?(\d+)", re.ASCII | re.IGNORECASE)
OPTION = re.compile(r"(max[-_]\w+|\w+[-_]max|user([-_]?name)?|port|boards|(sockets|cores)[\w-]*|ifhn|binding)=[!-~]+")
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


def batch_hostfile(environment: Mapping[str, str]) -> str | None:
    """Return the file in which PBS or LSF name a host once for each of its ranks, or None."""
    return environment.get("PBS_NODEFILE") or environment.get("LSB_DJOB_HOSTFILE")


def read_hosts(path: Path) -> list[Host]:
    """Return the lines of a host file.

    Raises:
        ValueError: the file cannot be read, names no host, or has a line that is none.
    """
    hosts = []
    for number, line in read_lines(path, MAX_LINE):
        # Files that were joined have byte order marks inside.
        if text := re.split("#|//", line)[0].lstrip("\ufeff").strip():
            if (host := parse_host(text)) is None:
                raise ValueError(
                    f"{path}, line {number}: expected one host (node1, node1 slots=4 or node1:4), but got "
                    f"{text[:80]!r}."
                )
            hosts.append(host)
    if not hosts:
        raise ValueError(f"{path} lists no hosts. Write one host per line, such as node1 slots=4.")
    return hosts


def parse_host(text: str) -> Host | None:
    """Return the host of a line without comment, or None if it is none.

    Example:
        >>> parse_host("node1:4") == parse_host("node1 slots = 4") == Host("node1", 4)
        True
    """
    first, *words = re.sub(" ?([=:]) ?", r"\1", " ".join(text.split())).split()
    if (match := NAME.fullmatch(first)) is None:
        return None
    counts = [int(found[1]) for word in (match["slots"] or "", *words) if (found := SLOTS.fullmatch(word))]
    options = tuple(word for word in words if not SLOTS.fullmatch(word))
    if len(counts) > 1 or not all(map(OPTION.fullmatch, options)):
        return None
    return Host(match["name"], counts[0] if counts else None, options)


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


def format_hosts(hosts: Sequence[Host], family: str | None) -> str:
    """Return the text of a host file for MPICH, or else for Open MPI."""
    lines, sign = (hosts, ":") if family == "MPICH" else (merge_hosts(hosts), " slots=")
    return "".join(
        " ".join([name if slots is None else f"{name}{sign}{slots}", *options]) + "\n" for name, slots, options in lines
    )


def prepare_hostfile(name: str, environment: Mapping[str, str]) -> str:
    """Return a host file if mpirun reads it as it is meant, or else a temporary copy that it does.

    Raises:
        ValueError: it is no host file.
    """
    path = Path(name).expanduser()
    if not path.is_file():
        raise ValueError(f"--hostfile must be a file with one host per line, but got {name}.")
    hosts = read_hosts(path)
    if name == batch_hostfile(environment):
        # Open MPI would give a host that stands once as many ranks as it has cores.
        hosts = [host._replace(slots=host.slots or 1) for host in hosts]
    content = format_hosts(hosts, mpi_family(mpirun_version(environment))).encode()
    if content == path.read_bytes():
        return str(path)
    # The copy outlives this process, whose place mpirun takes.
    with tempfile.NamedTemporaryFile(prefix="hvd_gossip-hosts-", delete=False) as copy:
        copy.write(content)
    return copy.name


if __name__ == "__main__":
    try:
        print(prepare_hostfile(sys.argv[1], os.environ))
    except ValueError as error:
        sys.exit(f"hvd-gossip: error: {error}")
