"""The command `hvd-gossip doctor`: facts on MPI, node and network, and what to do about those that do not fit."""

from __future__ import annotations

import importlib.metadata
import itertools
import math
import os
import platform
import resource
import shutil
from collections.abc import Iterator
from pathlib import Path

import torch
from humanize import naturalsize

from hvd_gossip.cli.mpirun import mpi_family, mpirun_version
from hvd_gossip.comm.mixers.allreduce import horovod_sums_on_gpus
from hvd_gossip.comm.runtime import failures, launcher, mpi as MPI, world
from hvd_gossip.comm.runtime.network import is_fork_safe, rdma_devices
from hvd_gossip.comm.runtime.stall import rank_list
from hvd_gossip.comm.transport import horovod, staging
from hvd_gossip.comm.transport.choice import TransportChoice
from hvd_gossip.mixing.kernels import compiled_mean
from hvd_gossip.train.backends import device
from hvd_gossip.utils import accelerator, compiled
from hvd_gossip.utils.cores import count_cores, within_quota
from hvd_gossip.utils.torch_builds import TESTED_TORCH, missing_kernels
from hvd_gossip.utils.version import version

__all__ = ["Facts", "advice", "report"]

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
THREAD_MULTIPLE = 3
MIN_OPEN_FILES = 256
"""Fewer are not enough for the connections and shared memory of a node with many ranks."""
MODEL_BYTES = 4 * 25_557_032
"""The parameters of ResNet-50; shared memory holds two copies of them for each rank."""
NETWORK_CHOICES = ("OMPI_MCA_btl", "UCX_TLS", "FI_PROVIDER")
"""Variables that choose what MPI sends messages by."""


class Facts:
    """What a rank knows of its job and its node. All ranks collect these facts together.

    Each attribute that is named a problem holds a message, or None.
    """

    def __init__(self) -> None:
        self.mpi_problem = missing = MPI.library_problem()
        self.library = "not found" if missing else mpi_library()
        self.mpirun = mpirun_version()
        self.launching_mpi = launcher.launching_mpi()
        # The number of processes that MPI sees can differ from the one in the launcher's variable.
        self.size = 1 if missing else MPI.COMM_WORLD.Get_size()
        self.launched = launcher.read_variable(launcher.SIZE)
        self.split_problem = None if missing else split_problem()
        self.thread_level = 0 if missing else MPI.Query_thread()
        self.is_fault_tolerant = launcher.is_fault_tolerant()
        self.is_cuda_aware = not missing and staging.cuda_aware()
        self.variables = {name: value for name, value in sorted(os.environ.items()) if name.startswith(SETTINGS)}

        # The ranks of this node, and the cores and GPUs that they may use together.
        own = (os.sched_getaffinity(0), gpu_ids())
        node = [own] if missing else world.node_allgather(own)
        self.ranks = len(node)
        self.cores = within_quota(len(set().union(*(cores for cores, _ in node))))
        self.gpus = len(set().union(*(gpus for _, gpus in node)))
        self.has_gpu_driver = device.GPU_DRIVER.exists()
        self.rdma_devices = rdma_devices()
        self.is_fork_safe = is_fork_safe()
        self.open_files = limit(resource.RLIMIT_NOFILE)
        self.locked_memory = limit(resource.RLIMIT_MEMLOCK)
        self.shared_memory = shared_memory()
        self.in_container = in_container()

        self.horovod_problem = horovod.installation_problem(on_gpu=torch.cuda.is_available())
        self.compiled_problem = compiled.loading_problem()
        self.transport = "none" if missing or self.split_problem else try_transport()
        self.kernel_problems = kernel_problems()
        self.horovod_has_nccl = horovod_sums_on_gpus()


def try_transport() -> str:
    """Return what carries gossip in this job, after the first exchange that training would do."""
    if MPI.COMM_WORLD.Get_size() == 1:
        return "not tested in a single process (run doctor with mpirun)" if torch.cuda.is_available() else "mpi"
    ranks = world.start()
    try:
        own = ranks.run_collectively(lambda: device.choose("auto", ranks.local_rank, ranks.local_size))
    except ValueError:
        return "not tested, because PyTorch cannot compute on all GPUs"
    choice = TransportChoice(ranks, "auto")
    choice.follow([torch.empty(1, device=own)], tells=False)
    return choice.text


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
    return {accelerator.identify(torch.device("cuda", index)) for index in range(torch.cuda.device_count())}


def kernel_problems() -> tuple[str, ...]:
    """Return a message for each kind of GPU that this process sees and PyTorch has no kernels for."""
    problems = (missing_kernels(torch.device("cuda", index)) for index in range(torch.cuda.device_count()))
    return tuple(dict.fromkeys(filter(None, problems)))


def limit(kind: int) -> float:
    """Return a limit of this process, `math.inf` for none."""
    value = resource.getrlimit(kind)[0]
    return math.inf if value == resource.RLIM_INFINITY else value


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


def describe_tested(installed: str) -> str:
    """Return the version of PyTorch that hvd_gossip is tested with, and a remark if another one is installed."""
    if installed.startswith(f"{TESTED_TORCH}."):
        return TESTED_TORCH
    return f"{TESTED_TORCH}, not {installed}; if anything fails, run pip install 'torch=={TESTED_TORCH}.*'"


def lines(facts: Facts) -> Iterator[tuple[str, str]]:
    """Yield the name and the value of each line of the report."""
    yield "python", platform.python_version()
    yield "hvd_gossip", version()
    yield from ((package, package_version(package)) for package in PACKAGES)
    yield "tested torch", describe_tested(package_version("torch"))
    yield "MPI library", facts.library
    yield "mpirun", facts.mpirun
    if not facts.mpi_problem:
        yield "thread level", THREAD_LEVELS[facts.thread_level]
        yield "--on_failure continue", failures.check_support() or "possible"
    kernels = (
        "compiled, one pass over memory"
        if compiled_mean.library()
        else "PyTorch operations, several passes over memory"
    )
    yield "averaging kernels", kernels
    yield "MPI processes", "none" if facts.mpi_problem else str(facts.size)
    launched = f"{facts.launched[1]} ({facts.launched[0]})" if facts.launched else "none (no launcher detected)"
    yield "launched processes", launched + (f", by {facts.launching_mpi}" if facts.launching_mpi else "")
    yield "ranks on this node", f"{facts.ranks}, on {count_cores(facts.cores)}"
    yield "GPUs on this node", str(facts.gpus)
    yield "--device auto", f"cuda, {facts.ranks} ranks on {facts.gpus} GPUs" if facts.gpus else "cpu"
    yield "--transport auto", facts.transport
    yield "CUDA-aware MPI", "yes" if facts.is_cuda_aware else "no"
    yield "network", ", ".join(facts.rdma_devices) or "TCP (no RDMA device)"
    yield "variables", " ".join(f"{name}={value}" for name, value in facts.variables.items()) or "none"
    yield "open files", "unlimited" if math.isinf(facts.open_files) else str(facts.open_files)
    yield "locked memory", "unlimited" if math.isinf(facts.locked_memory) else naturalsize(facts.locked_memory)
    free, total = facts.shared_memory
    yield "/dev/shm", f"{naturalsize(free)} free of {naturalsize(total)}" if total else "missing"


def report(facts: Facts) -> str:
    """Return all facts of this rank, one on each line, and then the advice for all ranks; all ranks call it."""
    values = dict(lines(facts))
    width = max(map(len, values))
    page = [f"{name:<{width}}  {value}" for name, value in values.items()]
    return "\n".join([*page, "", *([f"! {text}" for text in all_advice(facts)] or ["no problem found"])])


def all_advice(facts: Facts) -> list[str]:
    """Return the advice for all ranks, each sentence once, with the ranks that it is for unless it is for all."""
    if facts.size == 1:
        return list(advice(facts))
    world.start()
    ranks: dict[str, list[int]] = {}
    for rank, texts in enumerate(world.current().allgather(list(advice(facts)))):
        for text in texts:
            ranks.setdefault(text, []).append(rank)
    return [text + f" (ranks {rank_list(of)})" * (len(of) < facts.size) for text, of in ranks.items()]


def advice(facts: Facts) -> Iterator[str]:
    """Yield a sentence for each thing that does not fit, with what to do about it."""
    return itertools.chain(*(check(facts) for check in (check_launcher, check_libraries, check_node, check_network)))


def check_launcher(facts: Facts) -> Iterator[str]:
    """Yield what prevents the launcher from starting ranks that see each other."""
    is_srun = facts.launched and facts.launched[0].startswith("SLURM_")
    if facts.mpi_problem:
        yield facts.mpi_problem
    elif facts.split_problem and facts.in_container and facts.launching_mpi:
        yield (
            f"The mpirun of {facts.launching_mpi} started several processes, but the MPI in this container "
            f"({facts.library}) sees only 1. Rebuild the image with the same MPI implementation as the host, in the "
            "same or a newer version."
        )
    elif facts.split_problem:
        yield facts.split_problem
    elif facts.size == 1:
        yield from check_mpirun(facts)
    elif is_srun and mpi_family(facts.library) == "Open MPI" and "SLURM_PMIX_FENCE" not in facts.variables:
        yield (
            "With Slurm's default settings, ranks occasionally segfault in MPI_Init. Set SLURM_PMIX_FENCE=ring before "
            "srun, unless the cluster's mpi.conf has PMIxCollFence=ring."
        )


def check_mpirun(facts: Facts) -> Iterator[str]:
    """Yield what is wrong with the `mpirun` on the PATH, which has not started this process."""
    library, runner = mpi_family(facts.library), mpi_family(facts.mpirun)
    if runner is None:
        yield "No supported mpirun is on the PATH. Source mpi_scripts/env.sh or load your site's MPI module."
    elif library is not None and library != runner:
        yield (
            f"mpirun comes from {runner}, but Python uses {library}. Launch with the mpirun of {library}, or rebuild "
            "the environment with HVD_GOSSIP_MPI=system."
        )


def check_libraries(facts: Facts) -> Iterator[str]:
    """Yield what PyTorch, MPI, Horovod and this package were built without."""
    yield from facts.kernel_problems
    if facts.compiled_problem:
        yield facts.compiled_problem
    if not facts.mpi_problem and facts.thread_level < THREAD_MULTIPLE:
        yield "MPI_THREAD_MULTIPLE is missing, so using Horovod beside MPI would hang. Use an MPI with thread support."
    if facts.gpus and (facts.horovod_problem or not facts.horovod_has_nccl):
        yield (
            f"{facts.horovod_problem or 'Horovod was built without NCCL'}. A fair baseline on GPUs needs Horovod built "
            "with NCCL. Run `HOROVOD_GPU_OPERATIONS=NCCL bash mpi_scripts/setup.sh` with nvcc on the PATH."
        )
    elif facts.horovod_problem:
        yield f"{facts.horovod_problem}. Run mpi_scripts/setup.sh, or train the baseline with --allreduce_backend mpi."
    if facts.transport.startswith("mpi, staged"):
        yield f"GPU parameters are sent through {facts.transport}"


def check_node(facts: Facts) -> Iterator[str]:
    """Yield what the ranks of the node have too little of."""
    yields = "OMPI_MCA_mpi_yield_when_idle" in facts.variables or mpi_family(facts.library) != "Open MPI"
    if facts.ranks > facts.cores and not yields:
        yield (
            f"{facts.ranks} ranks share {count_cores(facts.cores)}. Start fewer ranks, or set "
            "OMPI_MCA_mpi_yield_when_idle=1 so that waiting ranks yield their cores."
        )
    if facts.has_gpu_driver and not facts.gpus:
        yield (
            "The node has GPUs, but PyTorch sees none. Request them from the scheduler, install a CUDA build of "
            "PyTorch, and start containers with --nv."
        )
    if 0 < facts.gpus < facts.ranks:
        yield f"{facts.ranks} ranks share {facts.gpus} GPUs. Start one rank per GPU, or request more GPUs."
    if facts.ranks > 1 and facts.shared_memory[0] < (needed := 2 * MODEL_BYTES * facts.ranks):
        yield (
            f"/dev/shm has {naturalsize(facts.shared_memory[0])} free, but {facts.ranks} ranks need "
            f"{naturalsize(needed)} for ResNet-50 (twice the model size each) or fall back to slower messages. "
            "Delete old files there, or start the container with a larger --shm-size."
        )
    if facts.open_files < MIN_OPEN_FILES:
        yield f"The limit on open files is only {facts.open_files}. Run `ulimit -n 4096` in the batch script."


def check_network(facts: Facts) -> Iterator[str]:
    """Yield what keeps MPI from using a network with RDMA safely and at its speed."""
    if not facts.rdma_devices:
        return
    if facts.is_fault_tolerant:
        yield (
            f"--with-ft ulfm disables UCX and all MTLs, so MPI may use TCP instead of {facts.rdma_devices[0]}. "
            "Compare `hvd-gossip bench` with and without it. If it is slower, restart from checkpoints instead."
        )
    if not math.isinf(facts.locked_memory):
        yield "RDMA needs locked memory, which is limited here. Run `ulimit -l unlimited` in the batch script."
    if not facts.is_fork_safe and any(not name.startswith("cxi") for name in facts.rdma_devices):
        yield "InfiniBand is not set up for data loaders that fork. Set RDMAV_FORK_SAFE=1 in the batch script."
    for name, value in facts.variables.items():
        if name in NETWORK_CHOICES and {"tcp", "sockets"} & set(value.split(",")):
            yield f"{name}={value} lets MPI use TCP instead of the faster {', '.join(facts.rdma_devices)}. Unset it."
