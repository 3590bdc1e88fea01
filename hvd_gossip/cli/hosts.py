"""Host files of Open MPI, MPICH and batch systems, read as people save them and written as the mpirun at hand needs.

The batch scripts run `python -m hvd_gossip.cli.hosts FILE`, which prints the file to give to mpirun.
"""

from __future__ import annotations

import os
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from hvd_gossip.cli.mpirun import mpirun_kind, mpirun_version
from hvd_gossip.membership.hosts import Host, merge_hosts, parse_host, without_comment
from hvd_gossip.utils.text_files import read_lines

__all__ = ["batch_hostfile", "format_hosts", "prepare_hostfile", "read_hosts"]

MAX_LINE = 4096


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
        if text := without_comment(line):
            if (host := parse_host(text)) is None:
                raise ValueError(
                    f"{path}, line {number}: expected one host (node1, node1 slots=4 or node1:4), but got "
                    f"{text[:80]!r}."
                )
            hosts.append(host)
    if not hosts:
        raise ValueError(f"{path} lists no hosts. Write one host per line, such as node1 slots=4.")
    return hosts


def format_hosts(hosts: Sequence[Host], kind: str | None) -> str:
    """Return the text of a host file for a kind of mpirun. An unknown kind gets Open MPI's format."""
    if kind == "Cray PALS":
        # PALS reads the format of PBS, which has a line for each rank.
        return "".join(f"{host.name}\n" * (1 if host.slots is None else host.slots) for host in hosts)
    lines, sign = (hosts, ":") if kind in ("MPICH", "Intel MPI") else (merge_hosts(hosts), " slots=")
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
    content = format_hosts(hosts, mpirun_kind(mpirun_version(environment))).encode()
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
