#!/usr/bin/env python
"""Run a program by mpirun or torchrun on hosts with slow links, all on this machine.

    python mpi_scripts/benchmarks/slow_hosts.py --hosts 4 --mbit 100 hvd-gossip bench --sizes '[1MB]'

Each host has a name, a /dev/shm and a link of its own, limited in both directions, in a network without a way out. All
end with the program. This needs root, Open MPI 5 and the package iproute2 of Debian.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from pathlib import Path

from hvd_gossip.cli.launch import Ranks, command_line

sys.path.append(str(Path(__file__).parents[2] / "tests" / "jobs"))
import nodes

BURST_SECONDS = 0.005
"""An idle link sends at once what it carries in this time. More would let small models cross slow links for free."""
MIN_BURST_BYTES = 3200
MAX_BURST_BYTES = 65_536
TORCHRUN = (
    "exec torchrun --nnodes {hosts} --nproc_per_node {ranks_per_host} --node_rank $OMPI_COMM_WORLD_RANK "
    '--master_addr 10.0.0.1 "$@"'
)


def shaping(mbit: float) -> str:
    """Return the arguments of `tc qdisc add` that limit a link to so many Mbit/s."""
    burst = min(MAX_BURST_BYTES, max(MIN_BURST_BYTES, round(mbit * 1e6 / 8 * BURST_SECONDS)))
    return f"root tbf rate {mbit}mbit burst {burst} limit 1mb"


def main() -> None:
    """Start the hosts, and end with the status of the program."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--hosts", type=int, default=4)
    parser.add_argument("--ranks_per_host", type=int, default=1)
    parser.add_argument("--mbit", type=float, default=100, help="of each link in each direction, per second")
    parser.add_argument("--slow_link", type=float, default=1, help="that of the first host is so many times slower")
    parser.add_argument("--torchrun", action="store_true", help="start a Python script by torchrun on each host")
    parser.add_argument("program", nargs=argparse.REMAINDER)
    options = parser.parse_args()
    if not options.program or min(options.hosts, options.ranks_per_host, options.mbit, options.slow_link) <= 0:
        parser.error("expected positive numbers, and a program")
    if reason := nodes.why_not():
        parser.error(reason)
    with nodes.hosts(options.hosts, options.ranks_per_host) as (settings, _):
        environment = os.environ | settings | {"PATH": nodes.PATH}
        for number in range(1, options.hosts + 1):
            limit = shaping(options.mbit / (options.slow_link if number == 1 else 1))
            on_host = [settings["PRTE_MCA_plm_ssh_agent"], f"host{number}"]
            for where, device in (([], f"port{number}"), (on_host, "eth0")):
                subprocess.run([*where, *f"tc qdisc add dev {device} {limit}".split()], env=environment, check=True)
        hostfile = environment.pop("PRTE_MCA_prte_default_hostfile")
        ranks = Ranks(options.hosts * options.ranks_per_host, options.ranks_per_host, hostfile=hostfile)
        program = options.program
        if options.torchrun:
            # mpirun only starts one torchrun on each host.
            ranks = Ranks(options.hosts, 1, hostfile=hostfile)
            program = ["sh", "-c", TORCHRUN.format(**vars(options)), "sh", *program]
        words = command_line(program, ranks, environment, "mpirun")
        # All hosts would bind their first rank to the same core.
        environment |= {"PRTE_MCA_hwloc_default_binding_policy": "none", "GLOO_SOCKET_IFNAME": "eth0"}
        sys.exit(subprocess.run(words, env=environment, check=False).returncode)


if __name__ == "__main__":
    main()
