"""What `hvd-gossip doctor` finds out about the node, MPI and the environment of a rank."""

from __future__ import annotations

import importlib.metadata
import math
import os
import platform
import resource
import shutil
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import torch

from hvd_gossip.cli.mpirun import mpirun_version
from hvd_gossip.comm.runtime import failures, launcher, mpi as MPI, world
from hvd_gossip.comm.runtime.network import is_fork_safe, rdma_devices
from hvd_gossip.comm.transport import horovod, staging
from hvd_gossip.mixing.kernels import compiled_mean
from hvd_gossip.utils import compiled
from hvd_gossip.utils.cores import within_quota
from hvd_gossip.utils.version import version

__all__ = ["Facts", "collect", "lines"]

THREAD_LEVELS = ("MPI_THREAD_SINGLE", "MPI_THREAD_FUNNELED", "MPI_THREAD_SERIALIZED", "MPI_THREAD_MULTIPLE")
PACKAGES = ("torch", "mpi4py", "horovod", "numpy", "networkx")
SETTINGS = (
    *(f"OMPI_MCA_{part}" for part in ("pml", "btl", "mtl", "osc", "mpi_")),
    "UCX_",
    "FI_",
    "MPICH_",
    "SLURM_PMIX_",
)
"""Beginnings of the names of variables that set how MPI starts and uses the network, or how ranks wait."""
CONTAINER_VARIABLES = ("APPTAINER_CONTAINER", "SINGULARITY_CONTAINER")
CONTAINER_FILES = ("/.singularity.d", "/.dockerenv", "/run/.containerenv")


@dataclass(frozen=True)
class Facts:
    """What a rank knows of its job and its node.

    Attributes:
        library: the MPI library that Python uses, with its version.
        mpirun: the path of the `mpirun` on the PATH, with its version.
        launching_mpi: the MPI whose `mpirun` started the rank, or None.
        size: number of processes that MPI sees.
        launched: the variable in which the launcher tells the number of processes, and the number, or None.
        split_problem: why each process believes to be alone, or None.
        thread_level: of MPI, 0 to 3.
        horovod_problem: why Horovod cannot be used, or None.
        ranks: number of ranks on the node.
        cores: number of cores that the ranks of the node may use together.
        gpus: number of GPUs that PyTorch sees on the ranks of the node together.
        has_gpu_driver: whether the node has a driver for GPUs of NVIDIA.
        is_cuda_aware: whether MPI takes memory of GPUs.
        rdma_devices: names of network devices with remote direct memory access.
        is_fork_safe: whether processes that use such a device may fork.
        variables: those that set how MPI starts and uses the network, or how ranks wait.
        open_files: largest number of files that a process may open.
        locked_memory: largest number of bytes that a process may lock.
        shared_memory: free and total bytes of /dev/shm.
        in_container: whether the rank runs in a container.
        mpi_problem: why there is no MPI, with what to do, or None.
        compiled_problem: why compiled parts of this package do not load, with what to do, or None.
    """

    library: str
    mpirun: str
    launching_mpi: str | None
    size: int
    launched: tuple[str, int] | None
    split_problem: str | None
    thread_level: int
    horovod_problem: str | None
    ranks: int
    cores: int
    gpus: int
    has_gpu_driver: bool
    is_cuda_aware: bool
    rdma_devices: list[str]
    is_fork_safe: bool
    variables: Mapping[str, str]
    open_files: float
    locked_memory: float
    shared_memory: tuple[int, int]
    in_container: bool
    mpi_problem: str | None = None
    compiled_problem: str | None = None


def collect() -> Facts:
    """Return the facts; all ranks call this function."""
    missing, own = MPI.library_problem(), (os.sched_getaffinity(0), gpu_ids())
    nodes = [own] if missing else world.node_allgather(own)
    return Facts(
        library="not found" if missing else mpi_library(),
        mpirun=mpirun_version(),
        launching_mpi=launcher.launching_mpi(),
        size=1 if missing else MPI.COMM_WORLD.Get_size(),
        launched=launcher.read_variable(launcher.SIZE),
        split_problem=None if missing else split_problem(),
        thread_level=0 if missing else MPI.Query_thread(),
        horovod_problem=horovod.installation_problem(on_gpu=torch.cuda.is_available()),
        ranks=len(nodes),
        cores=within_quota(len(set().union(*(cores for cores, _ in nodes)))),
        gpus=len(set().union(*(gpus for _, gpus in nodes))),
        has_gpu_driver=Path("/proc/driver/nvidia/version").exists(),
        is_cuda_aware=not missing and staging.cuda_aware(),
        rdma_devices=rdma_devices(),
        is_fork_safe=is_fork_safe(),
        variables={name: value for name, value in sorted(os.environ.items()) if name.startswith(SETTINGS)},
        open_files=limit(resource.RLIMIT_NOFILE),
        locked_memory=limit(resource.RLIMIT_MEMLOCK),
        shared_memory=shared_memory(),
        in_container=in_container(),
        mpi_problem=missing,
        compiled_problem=compiled.loading_problem(),
    )


def mpi_library() -> str:
    """Return the name and the version of the MPI library."""
    return str(MPI.Get_library_version().split("\n")[0].split(",")[0].strip())


def split_problem() -> str | None:
    """Return why MPI does not see the processes that the launcher started, or None."""
    try:
        launcher.check_size(MPI.COMM_WORLD.Get_size(), mpi_library())
    except RuntimeError as error:
        return str(error)
    return None


def gpu_ids() -> set[str]:
    """Return the identifiers of the GPUs that PyTorch sees in this process."""
    # Where a launcher gives each rank a GPU, all of them have the number 0.
    return {str(torch.cuda.get_device_properties(index).uuid) for index in range(torch.cuda.device_count())}


def limit(kind: int) -> float:
    """Return a limit of this process, `math.inf` for none."""
    value = resource.getrlimit(kind)[0]
    return math.inf if value == resource.RLIM_INFINITY else value


def limit_text(value: float) -> str:
    """Return a limit as text."""
    return "unlimited" if math.isinf(value) else str(value)


def shared_memory() -> tuple[int, int]:
    """Return the free and the total bytes of /dev/shm, zeros where it is missing."""
    if not Path("/dev/shm").is_dir():
        return 0, 0
    disk = shutil.disk_usage("/dev/shm")
    return disk.free, disk.total


def in_container() -> bool:
    """Return whether this process runs in a container of Apptainer, Singularity, Docker or Podman."""
    return any(name in os.environ for name in CONTAINER_VARIABLES) or any(Path(f).exists() for f in CONTAINER_FILES)


def package_version(package: str) -> str:
    """Return the installed version of a package, or "not installed"."""
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return "not installed"


def lines(facts: Facts) -> Iterator[tuple[str, str]]:
    """Yield the name and the value of each line of the report."""
    yield "python", platform.python_version()
    yield "hvd_gossip", version()
    yield from ((package, package_version(package)) for package in PACKAGES)
    yield "MPI library", facts.library
    yield "mpirun", facts.mpirun
    if not facts.mpi_problem:
        yield "thread level", THREAD_LEVELS[facts.thread_level]
        yield "--on_failure continue", failures.check_support() or "possible"
    kernels = "compiled, one pass over memory" if compiled_mean.library() else "PyTorch's, several passes over memory"
    yield "averaging kernels", kernels
    yield "MPI processes", "none" if facts.mpi_problem else str(facts.size)
    launched = f"{facts.launched[1]} ({facts.launched[0]})" if facts.launched else "none: no launcher is known"
    yield "launched processes", launched + (f", by {facts.launching_mpi}" if facts.launching_mpi else "")
    yield "ranks on this node", f"{facts.ranks}, on {facts.cores} cores"
    yield "GPUs of this node", str(facts.gpus)
    yield "--device auto", f"cuda, {facts.ranks} ranks on {facts.gpus} GPUs" if facts.gpus else "cpu"
    yield "MPI takes GPU memory", "yes" if facts.is_cuda_aware else "no"
    yield "network", ", ".join(facts.rdma_devices) or "TCP (no device with RDMA)"
    yield "variables", " ".join(f"{name}={value}" for name, value in facts.variables.items()) or "none"
    yield "open files", limit_text(facts.open_files)
    yield "locked memory (bytes)", limit_text(facts.locked_memory)
    free, total = facts.shared_memory
    yield "/dev/shm", f"{free / 1e6:,.0f} MB free of {total / 1e6:,.0f} MB" if total else "missing"
