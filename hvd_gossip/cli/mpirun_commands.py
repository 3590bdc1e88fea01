"""The command line of each MPI's `mpirun`. They share a name, but ignore or misread each other's options."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping

import psutil

from hvd_gossip.cli import remote
from hvd_gossip.cli.ranks import Ranks
from hvd_gossip.comm.runtime.launcher import forwarded

__all__ = ["MPIRUN_COMMANDS"]

BINDING_VARIABLES = ("PRTE_MCA_hwloc_default_binding_policy", "OMPI_MCA_hwloc_base_binding_policy")


def open_mpi(ranks: Ranks, environment: Mapping[str, str]) -> list[str]:
    """Return the command of Open MPI."""
    words = ["mpirun", *hosts_with_slots(ranks), *option("-n", ranks.n), *mapping(ranks)]
    policies = {environment[name] for name in BINDING_VARIABLES if environment.get(name)}
    if ranks.cores and "none" in policies:
        # This policy, which env.sh sets, would override the cores of --map-by.
        words += ["--bind-to", "core"]
    elif not ranks.cores and not policies:
        # Open MPI would bind a rank to one core, with its data loader and NCCL's threads.
        words += ["--bind-to", "none"]
    if not hosts_with_slots(ranks):
        # Slurm passes on the whole environment itself.
        return words
    # Values stay off the command line, and env finds the program on the PATH that it has received.
    return [*words, *(word for name in remote.exported(environment) for word in ("-x", name)), "env"]


def unknown_mpi(ranks: Ranks, environment: Mapping[str, str]) -> list[str]:
    """Return a command with Open MPI's options, which its derivatives, such as IBM's Spectrum MPI, understand."""
    words = ["mpirun", *hosts_with_slots(ranks), *option("-n", ranks.n), *mapping(ranks)]
    if not hosts_with_slots(ranks):
        return words
    return [*words, "env", *(f"{name}={value}" for name, value in forwarded(environment).items())]


def mpich(ranks: Ranks, environment: Mapping[str, str]) -> list[str]:
    """Return the command of Hydra, the launcher of MPICH and MVAPICH. It passes on the whole environment."""
    binding = ["-bind-to", f"core:{ranks.cores}"] if ranks.cores else []
    return ["mpirun", *hosts_with_slots(ranks), *option("-n", ranks.n), *option("-ppn", ranks.per_node), *binding]


def intel_mpi(ranks: Ranks, environment: Mapping[str, str]) -> list[str]:
    """Return the command of Intel MPI, whose Hydra takes the binding from environment variables only."""
    per_node = ranks.per_node or ranks_per_host(ranks)
    # Intel MPI ignores the slots of a --hostfile, and ignores -ppn with a -machinefile.
    file_option = "--hostfile" if per_node else "-machinefile"
    hosts = ["-hosts", ",".join(ranks.hosts)] if ranks.hosts else option(file_option, ranks.hostfile)
    variables = []
    if per_node:
        # By default, the layout of a batch job may override -ppn.
        variables.append("I_MPI_JOB_RESPECT_PROCESS_PLACEMENT=0")
    if ranks.cores:
        # The size of a domain counts hardware threads.
        variables += ["I_MPI_PIN=1", f"I_MPI_PIN_DOMAIN={ranks.cores * threads_per_core()}:compact"]
    words = ["mpirun", *hosts, *option("-n", ranks.n), *option("-ppn", per_node)]
    return ["env", *variables, *words] if variables else words


def threads_per_core() -> int:
    """Return the number of hardware threads per core of this host, which the other hosts are assumed to share."""
    threads = psutil.cpu_count() or 1
    return max(1, threads // (psutil.cpu_count(logical=False) or threads))


def cray_pals(ranks: Ranks, environment: Mapping[str, str]) -> list[str]:
    """Return the command of PALS, which starts Cray's MPICH under PBS. It passes on the whole environment."""
    per_node = ranks.per_node or ranks_per_host(ranks)
    hosts = ["--hosts", ",".join(ranks.hosts)] if ranks.hosts else option("--hostfile", ranks.hostfile)
    binding = ["--depth", str(ranks.cores), "--cpu-bind", "depth"] if ranks.cores else []
    # By default, PALS runs a copy of the program, and a copy of Python does not find its virtual environment.
    return ["mpirun", "--no-transfer", *hosts, *option("-n", ranks.n), *option("--ppn", per_node), *binding]


def hosts_with_slots(ranks: Ranks) -> list[str]:
    """Return the option that names the hosts for Open MPI and MPICH."""
    if ranks.hosts:
        return ["--host", ",".join(f"{host}:{ranks_per_host(ranks)}" for host in ranks.hosts)]
    return option("--hostfile", ranks.hostfile)


def ranks_per_host(ranks: Ranks) -> int | None:
    """Return the number of ranks on each of `ranks.hosts`, or None if there are no such hosts."""
    return math.ceil((ranks.n or 1) / len(ranks.hosts)) if ranks.hosts else None


def mapping(ranks: Ranks) -> list[str]:
    """Return Open MPI's option for the ranks per node and the cores per rank."""
    if not ranks.per_node and not ranks.cores:
        return []
    unit = f"ppr:{ranks.per_node}:node" if ranks.per_node else "slot"
    return ["--map-by", f"{unit}:PE={ranks.cores}" if ranks.cores else unit]


def option(name: str, value: int | str | None) -> list[str]:
    """Return an option with its value, or nothing if the value is None."""
    return [] if value is None else [name, str(value)]


MPIRUN_COMMANDS: dict[str | None, Callable[[Ranks, Mapping[str, str]], list[str]]] = {
    "Open MPI": open_mpi,
    "MPICH": mpich,
    "Intel MPI": intel_mpi,
    "Cray PALS": cray_pals,
    None: unknown_mpi,
}
"""The function that builds the command, for each result of `mpirun_kind`."""
