"""Keeps the ranks of a job on one machine from listening on the network.

Ranks accept pickles from each other, and MPI libraries open ports even if all messages go through shared memory. The
variables that prevent this are removed once it has started, since a rank may launch a job on several hosts.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import psutil

from hvd_gossip.comm.runtime import launcher

__all__ = ["close", "close_early", "is_on_one_machine", "keep_nccl_local", "restore_variables", "settings"]

LOCAL_SIZES = {
    "OMPI_COMM_WORLD_SIZE": "OMPI_COMM_WORLD_LOCAL_SIZE",
    "PMI_SIZE": "MPI_LOCALNRANKS",
    "MV2_COMM_WORLD_SIZE": "MV2_COMM_WORLD_LOCAL_SIZE",
    "JSM_NAMESPACE_SIZE": "JSM_NAMESPACE_LOCAL_SIZE",
    "PALS_SIZE": "PALS_LOCAL_SIZE",
}
"""The variables in which a launcher gives the number of all ranks, and of those on this machine."""
NODE_COUNTS = {"FLUX_JOB_SIZE": "FLUX_JOB_NNODES", "SLURM_STEP_NUM_TASKS": "SLURM_STEP_NUM_NODES"}
"""The same for launchers that give the number of machines."""
NETWORK_BTLS = ("tcp", "ofi", "uct", "usnic")
"""Open MPI's transports that open sockets. That for TCP listens on all interfaces, whichever one it is told to use."""
SHARED_MEMORY = Path("/dev/shm")
SEGMENT_BYTES = 20 << 20
"""The room that Open MPI asks for in shared memory for each rank, rounded up."""

_replaced: dict[str, tuple[str | None, str]] = {}
"""The earlier and the new value of each variable that `close` has set."""


def is_on_one_machine(environment: Mapping[str, str] = os.environ) -> bool:
    """Return whether all ranks are known to run on this machine, before MPI has started.

    Example:
        >>> is_on_one_machine({"OMPI_COMM_WORLD_SIZE": "8", "OMPI_COMM_WORLD_LOCAL_SIZE": "4"})
        False
    """
    for size, local_size in LOCAL_SIZES.items():
        if size in environment and local_size in environment:
            return environment[size] == environment[local_size]
    for size, nodes in NODE_COUNTS.items():
        if size in environment:
            # The components of a heterogeneous Slurm job can share MPI_COMM_WORLD.
            return environment.get(nodes) == "1" and "SLURM_HET_SIZE" not in environment
    if launched := launcher.read_variable(launcher.SIZE, environment):
        return launched[1] == 1
    return not any(name.startswith((*launcher.CONNECTION, "PMI_RANK", "PALS_", "ALPS_")) for name in environment)


def settings(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that keep MPI off the network, unless the user has chosen how it communicates.

    A list that only excludes components, such as horovodrun's `btl=^openib`, is no such choice.
    """
    pml = environment.get("OMPI_MCA_pml", "")
    mtl = environment.get("OMPI_MCA_mtl", "")
    if not allows(pml, "ob1") or (mtl and not mtl.startswith("^")):
        return {}
    # The other messaging layers start UCX or libfabric, which open ports of their own.
    variables = {"OMPI_MCA_pml": "ob1"}
    btl = environment.get("OMPI_MCA_btl") or "^"
    if btl.startswith("^") and allows(btl, "sm") and allows(btl, "vader"):
        excluded = dict.fromkeys(filter(None, [*btl[1:].split(","), *NETWORK_BTLS]))
        variables["OMPI_MCA_btl"] = "^" + ",".join(excluded)
    # MPICH and its derivatives always start one of these two.
    if environment.keys().isdisjoint({"UCX_NET_DEVICES", "UCX_TLS"}):
        variables["UCX_NET_DEVICES"] = "lo"
    for name in ("FI_TCP_IFACE", "FI_SOCKETS_IFACE"):
        if name not in environment:
            variables[name] = "lo"
    return variables


def allows(selection: str, component: str) -> bool:
    """Return whether a value of Open MPI, such as "self,tcp" or "^tcp", lets it use a component."""
    if selection.startswith("^"):
        return component not in selection[1:].split(",")
    return not selection or selection == component


def segment_settings(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variable that moves Open MPI's shared memory to the launcher's folder, if /dev/shm cannot hold it.

    Without TCP, Open MPI would have no other way between the ranks.
    """
    name = "OMPI_MCA_btl_sm_backing_directory"
    folder = environment.get("PMIX_SERVER_TMPDIR")
    if name in environment or not folder or not Path(folder).is_dir():
        return {}
    _, ranks = launcher.read_variable(launcher.SIZE, environment) or ("", 1)
    has_room = SHARED_MEMORY.is_dir() and shutil.disk_usage(SHARED_MEMORY).free >= ranks * SEGMENT_BYTES
    return {} if has_room and not has_own_shared_memory() else {name: folder}


def has_own_shared_memory() -> bool:
    """Return whether this rank sees another /dev/shm than its launcher does, as in a container."""
    for parent in psutil.Process().parents():
        with suppress(OSError, psutil.Error):
            if "PMIX_RANK" not in parent.environ():
                return not SHARED_MEMORY.samefile(f"/proc/{parent.pid}/root{SHARED_MEMORY}")
    return False


def close() -> None:
    """Set the variables for the start of MPI, if all ranks run on this machine."""
    if is_on_one_machine():
        for name, value in (settings(os.environ) | segment_settings(os.environ)).items():
            _replaced.setdefault(name, (os.environ.get(name), value))
            os.environ[name] = value


def close_early() -> None:
    """Call `close` for a script that may start MPI itself, through mpi4py, Horovod or Lightning."""
    if has_other_ranks() and not launcher.is_fault_tolerant():
        close()


def keep_nccl_local() -> None:
    """Let NCCL listen on loopback. It reads this variable whenever the script first uses it."""
    if has_other_ranks() and is_on_one_machine():
        os.environ.setdefault("NCCL_SOCKET_IFNAME", "lo")


def has_other_ranks() -> bool:
    """Return whether there are several ranks. A single process may be about to launch a job, so it keeps no setting."""
    _, size = launcher.read_variable(launcher.SIZE) or ("", 1)
    return size > 1


def restore_variables() -> None:
    """Undo `close`, except for variables that the script has set since."""
    while _replaced:
        name, (earlier, own) = _replaced.popitem()
        if os.environ.get(name) != own:
            continue
        if earlier is None:
            del os.environ[name]
        else:
            os.environ[name] = earlier
