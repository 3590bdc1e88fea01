"""Starting the ranks again when one has died, on the hosts that are left."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path

from hvd_gossip.cli.hosts import read_hosts
from hvd_gossip.cli.launch import Ranks, command_line, goes_on, hostfile, killing_signals
from hvd_gossip.cli.supervisor import Supervisor
from hvd_gossip.membership.hosts import usable_hosts
from hvd_gossip.membership.messages import FINAL_STATUSES

__all__ = ["STALL_SHUTDOWN_SECONDS", "list_hosts", "make_elastic", "run_with_restarts"]

STALL_SHUTDOWN_SECONDS = "600"
"""Time that ranks wait for one that is missing before they end the job, unless the user gives another."""
PROBE_SECONDS = 30
"""Time in which a host must have run a program to count as alive."""
MAX_PROBES = 32
"""Hosts that are probed at the same time."""


def run_with_restarts(
    program: Sequence[str], ranks: Ranks, environment: Mapping[str, str], launcher: str | None, limit: int
) -> int:
    """Run a program on ranks, and start it again on the hosts that are left when a rank or a host has died.

    Args:
        program: the program with its arguments.
        ranks: the ranks of the first start; after it, each host gets as many as before.
        environment: the environment variables of the batch job.
        launcher: as for `command_line`.
        limit: the number of restarts.

    Returns:
        The last exit status.

    Raises:
        ValueError: the number of ranks is missing.
    """
    command = partial(command_line, environment=environment, launcher=launcher)
    hosts, count = list_hosts(ranks, environment), ranks.n or int(environment.get("SLURM_NTASKS", 0))
    if hosts and not count:
        raise ValueError("--max_restarts needs the number of ranks. Set it with -n.")
    # A job that waits for a rank on a host that hangs would never start again.
    os.environ.setdefault("HVD_GOSSIP_STALL_SHUTDOWN_TIME_SECONDS", STALL_SHUTDOWN_SECONDS)
    supervisor = Supervisor(killing_signals(command(program, ranks)))
    for number in range(1, limit + 2):
        status = supervisor.run(command(program, ranks))
        if status in FINAL_STATUSES or supervisor.signal or (status == 0 and goes_on(program)):
            return status
        left = find_living(hosts, command)
        if status == 0 and left == hosts:
            return 0
        # Open MPI's mpirun sometimes ends with status 0 when a host has died.
        status = status or 1
        if number > limit or (hosts and not left):
            break
        if len(left) < len(hosts):
            count = max(1, count * len(left) // len(hosts))
            ranks, hosts = replace(ranks, n=count, hosts=tuple(left)), left
        places = f" with {count} ranks on {', '.join(hosts)}" if hosts else ""
        report = f"the ranks exited with status {status}; restart {number} of {limit}{places}"
        print(f"hvd-gossip: {report}", file=sys.stderr, flush=True)
    return status


def find_living(hosts: Sequence[str], command: Callable[[Sequence[str], Ranks], list[str]]) -> list[str]:
    """Return the hosts on which the launcher can run a program."""

    def responds(host: str) -> bool:
        try:
            words = command(["true"], Ranks(1, hosts=(host,)))
            return subprocess.run(words, timeout=PROBE_SECONDS, capture_output=True, check=False).returncode == 0
        except subprocess.TimeoutExpired:
            return False

    with ThreadPoolExecutor(MAX_PROBES) as pool:
        return [host for host, is_alive in zip(hosts, pool.map(responds, hosts), strict=True) if is_alive]


def list_hosts(ranks: Ranks, environment: Mapping[str, str]) -> list[str]:
    """Return the hosts of the batch job or of the host file; none if all ranks run on this host.

    Raises:
        ValueError: the host file cannot be read.
    """
    if path := hostfile(ranks, environment):
        return list(dict.fromkeys(host.name for host in usable_hosts(read_hosts(Path(path)))))
    if nodes := environment.get("SLURM_JOB_NODELIST"):
        words = ["scontrol", "show", "hostnames", nodes]
        return subprocess.run(words, capture_output=True, text=True, check=True).stdout.split()
    return []


def make_elastic(program: Sequence[str]) -> list[str]:
    """Return a command that goes on with another number of ranks if it is `hvd-gossip train`; others stay as they are.

    Example:
        >>> make_elastic(["train", "--run", "runs/ring"])
        ['train', '--elastic', 'true', '--run', 'runs/ring']
    """
    words = list(program)
    for index, word in enumerate(words):
        if word == "train" and (index == 0 or Path(words[index - 1]).name in ("hvd-gossip", "--")):
            return [*words[: index + 1], "--elastic", "true", *words[index + 1 :]]
    return words
