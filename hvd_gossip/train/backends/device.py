"""The device of a rank, who shares it, and how many threads the rank may use."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import torch

from hvd_gossip.comm.runtime import launcher
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.cores import count_cores, is_bound, usable_cores, within_quota
from hvd_gossip.utils.torch_builds import missing_kernels

__all__ = [
    "Seat",
    "capability",
    "check_not_shared",
    "choose",
    "cores_of_rank",
    "describe",
    "kept_random_state",
    "share_cores",
    "use_launched",
]

GPU_DRIVER = Path("/proc/driver/nvidia/version")
CPU_ADVICE = "To train on CPUs, use --device cpu (for dbench, in the launch command of the experiment file)."


class Seat(NamedTuple):
    """What a rank uses of its node.

    Attributes:
        device: Tells its device from the others.
        host: The host that NCCL is told to assume, or None.
        cores: The cores on which it may run.
    """

    device: str
    host: str | None
    cores: set[int]

    def count_conflicts(self, seats: Sequence[Seat]) -> int:
        """Return how many of the node's ranks NCCL would find on this rank's GPU, including this rank."""
        return sum(seat.device == self.device and seat.host == self.host for seat in seats)


def choose(device: str, local_rank: int, local_size: int) -> torch.device:
    """Return the device on which this rank's model lives.

    Args:
        device: "cpu", "cuda", or "auto" for a CUDA device where torch sees one, which ranks then may share.
        local_rank: this rank among those of its node.
        local_size: the number of ranks of the node.

    Raises:
        ValueError: CUDA is asked for and missing, ranks outnumber devices, or PyTorch has no kernels for the GPU.
            Ranks may differ in this, so they have to call this function with `run_collectively`.
    """
    chosen = assigned(device, local_rank, local_size)
    if chosen.type == "cuda" and (problem := missing_kernels(chosen)):
        raise ValueError(f"{problem} {CPU_ADVICE}")
    return chosen


def assigned(device: str, local_rank: int, local_size: int) -> torch.device:
    """Return the device of `choose` without checking that PyTorch can compute on it."""
    if device == "cpu" or (device == "auto" and not torch.cuda.is_available()):
        return torch.device("cpu")
    if device == "auto":
        return torch.device("cuda", local_rank % torch.cuda.device_count())
    if not torch.cuda.is_available():
        remedy = "Request GPUs from the scheduler, and start containers with --nv"
        if not torch.backends.cuda.is_built():
            remedy = f"Replace PyTorch {torch.__version__} with a build for GPUs"
        raise ValueError(f"--device cuda was requested, but PyTorch sees no CUDA device. {remedy}. {CPU_ADVICE}")
    return torch.device("cuda", device_index(torch.cuda.device_count(), local_rank, local_size))


def device_index(visible: int, local_rank: int, local_size: int) -> int:
    """Return the index of a rank's device among the visible ones.

    It is the only one where the launcher shows each rank its own, else that of the local rank.

    Raises:
        ValueError: several devices are visible, but fewer than there are ranks on this node.
    """
    if visible == 1:
        return 0
    if local_rank >= visible:
        raise ValueError(
            f"There are {local_size} ranks on this node, but {visible} CUDA devices are visible. Start at most one "
            "rank per device, or have the launcher assign a device to each rank."
        )
    return local_rank


def check_not_shared(device: str, ranks: int) -> None:
    """Check that ranks which ask for a GPU have one each, also where all see only the same one.

    Raises:
        ValueError: so many ranks have the device of this one.
    """
    if device == "cuda" and ranks > 1:
        raise ValueError(
            f"With --device cuda, {ranks} ranks on this node would share a GPU. Start one rank per GPU, or use "
            "--device auto to allow sharing."
        )


def use_launched(device: str) -> None:
    """Make this rank's GPU the current one before MPI starts, where the launcher tells the local rank."""
    launched = launcher.read_variable(launcher.LOCAL_RANK)
    if device != "cpu" and launched and torch.cuda.is_available():
        # Nothing may be refused here, because the other ranks could not be told yet.
        accelerator.use(assigned("auto", launched[1], 1))


def describe(device: torch.device, ranks: int) -> str:
    """Return a device with its name and the number of ranks that share it, and why it is no GPU where there is one.

    Args:
        device: of this rank.
        ranks: the ranks of the node that use it.
    """
    if device.type == "cuda":
        return f"{device} ({torch.cuda.get_device_name(device)})" + f", shared by {ranks} ranks" * (ranks > 1)
    reason = ", because PyTorch sees no GPU (run hvd-gossip doctor)" if GPU_DRIVER.exists() else ""
    cores = count_cores(usable_cores())
    if ranks > 1 and is_bound():
        # The other ranks may be bound to other cores.
        return f"cpu, with this rank bound to {cores} and {ranks} ranks on the node{reason}"
    return f"cpu with {cores}" + f", shared by {ranks} ranks" * (ranks > 1) + reason


def share_cores(local_size: int) -> None:
    """Divide the usable cores among the ranks of a node, unless OMP_NUM_THREADS is set."""
    threads = max(1, usable_cores() // local_size)
    # PyTorch's own choice for one process leaves out hyperthreads, but knows no cgroups.
    if "OMP_NUM_THREADS" not in os.environ and (local_size > 1 or threads < torch.get_num_threads()):
        torch.set_num_threads(threads)


def cores_of_rank(affinities: Sequence[set[int]]) -> int:
    """Return this rank's share of the cores, given those on which each rank of its node may run."""
    shared = within_quota(len(set().union(*affinities)))
    return max(1, min(usable_cores(), shared // len(affinities)))


def capability(device: torch.device) -> int:
    """Return the major compute capability of a GPU, and 0 for a CPU."""
    return torch.cuda.get_device_capability(device)[0] if device.type == "cuda" else 0


def kept_random_state(device: torch.device) -> contextlib.AbstractContextManager[None]:
    """Return a context whose random numbers change no step of the run."""
    return torch.random.fork_rng(devices=[device] if device.type == "cuda" else [])
