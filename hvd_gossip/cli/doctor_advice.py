"""The problems that `hvd-gossip doctor` knows, each with what to do about it."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator

from hvd_gossip.cli.doctor_facts import Facts
from hvd_gossip.cli.mpirun import mpi_family

__all__ = ["advice"]

THREAD_MULTIPLE = 3
MIN_OPEN_FILES = 256
"""Fewer are not enough for the connections and shared memory of a node with many ranks."""
MODEL_BYTES = 4 * 25_557_032
"""The parameters of ResNet-50; shared memory holds two copies of them for each rank."""
NETWORK_CHOICES = ("OMPI_MCA_btl", "UCX_TLS", "FI_PROVIDER")
"""Variables that choose what MPI sends messages by."""


def advice(facts: Facts) -> Iterator[str]:
    """Yield a sentence for each thing that does not fit, with what to do about it."""
    return itertools.chain(*(check(facts) for check in (check_launcher, check_libraries, check_node, check_network)))


def check_launcher(facts: Facts) -> Iterator[str]:
    """Yield what prevents the launcher from starting ranks that see each other."""
    if facts.mpi_problem:
        yield facts.mpi_problem
    elif facts.split_problem and facts.in_container and facts.launching_mpi:
        yield (
            f"the mpirun of {facts.launching_mpi} started several processes, but the MPI in this container "
            f"({facts.library}) sees only 1: build the image with an MPI of the same family that is as new as that of "
            "the host, or newer"
        )
    elif facts.split_problem:
        yield facts.split_problem
    elif facts.size == 1:
        yield from check_mpirun(facts)
    elif facts.launched and facts.launched[0].startswith("SLURM_") and mpi_family(facts.library) == "Open MPI":
        yield from check_srun(facts)


def check_srun(facts: Facts) -> Iterator[str]:
    """Yield what may end ranks of Open MPI in `MPI_Init` when `srun` starts them on several nodes."""
    if "SLURM_PMIX_FENCE" not in facts.variables:
        yield (
            "Slurm's default lets ranks end in MPI_Init with a segmentation fault now and then: set "
            "SLURM_PMIX_FENCE=ring before srun, unless the cluster's mpi.conf has PMIxCollFence=ring"
        )


def check_mpirun(facts: Facts) -> Iterator[str]:
    """Yield what is wrong with the `mpirun` on the PATH, which has not started this process."""
    library, runner = mpi_family(facts.library), mpi_family(facts.mpirun)
    if runner is None:
        yield "no known mpirun is on the PATH: source mpi_scripts/env.sh, or load the site's MPI module"
    elif library is not None and library != runner:
        yield (
            f"mpirun is of {runner}, but Python uses {library}: launch with the mpirun of {library}, or set the "
            "environment up again with HVD_GOSSIP_MPI=system"
        )


def check_libraries(facts: Facts) -> Iterator[str]:
    """Yield what MPI, Horovod and this package were built without."""
    if facts.compiled_problem:
        yield facts.compiled_problem
    if not facts.mpi_problem and facts.thread_level < THREAD_MULTIPLE:
        yield "MPI_THREAD_MULTIPLE is missing: Horovod beside gossip would hang; use an MPI built with thread support"
    if facts.horovod_problem:
        yield f"{facts.horovod_problem}: run mpi_scripts/setup.sh, or train the baseline with --allreduce_backend mpi"
    if facts.gpus and not facts.is_cuda_aware and not facts.mpi_problem:
        yield (
            "MPI is not aware of CUDA, so that messages go through main memory: use an MPI built with CUDA, or set "
            "HVD_GOSSIP_CUDA_AWARE=1 if it is one that does not say so"
        )


def check_node(facts: Facts) -> Iterator[str]:
    """Yield what the ranks of the node have too little of."""
    yields = "OMPI_MCA_mpi_yield_when_idle" in facts.variables or mpi_family(facts.library) != "Open MPI"
    if facts.ranks > facts.cores and not yields:
        yield (
            f"{facts.ranks} ranks share {facts.cores} cores: start fewer, or set OMPI_MCA_mpi_yield_when_idle=1 so "
            "that waiting ranks leave the cores to others"
        )
    if facts.has_gpu_driver and not facts.gpus:
        yield (
            "the node has GPUs, but PyTorch sees none: request them from the batch system, install a PyTorch with "
            "CUDA, and start containers with --nv"
        )
    if 0 < facts.gpus < facts.ranks:
        yield f"{facts.ranks} ranks share {facts.gpus} GPUs: start one rank for each GPU, or request more GPUs"
    if facts.ranks > 1 and facts.shared_memory[0] < (needed := 2 * MODEL_BYTES * facts.ranks):
        yield (
            f"/dev/shm has {facts.shared_memory[0] / 1e6:,.0f} MB free, but {facts.ranks} ranks need "
            f"{needed / 1e6:,.0f} MB for ResNet-50, twice the model each, or they send slower messages: delete old "
            "files there, or start the container with a larger one (--shm-size)"
        )
    if facts.open_files < MIN_OPEN_FILES:
        yield f"only {facts.open_files} files may be open at a time: run `ulimit -n 4096` in the batch script"


def check_network(facts: Facts) -> Iterator[str]:
    """Yield what keeps MPI from using a network with RDMA safely and at its speed."""
    if not facts.rdma_devices:
        return
    if not math.isinf(facts.locked_memory):
        yield "locked memory is limited, which networks with RDMA need: run `ulimit -l unlimited` in the batch script"
    if not facts.is_fork_safe and any(not name.startswith("cxi") for name in facts.rdma_devices):
        yield "InfiniBand is not set up for data loaders, which fork: set RDMAV_FORK_SAFE=1 in the batch script"
    for name, value in facts.variables.items():
        if name in NETWORK_CHOICES and {"tcp", "sockets"} & set(value.split(",")):
            yield f"{name}={value} lets MPI use TCP beside {', '.join(facts.rdma_devices)}, which is faster: unset it"
