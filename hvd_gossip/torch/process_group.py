"""Starts `torch.distributed` on the ranks of MPI, for frameworks that expect `torchrun`."""

from __future__ import annotations

import os

import torch

from hvd_gossip.comm.runtime import world
from hvd_gossip.comm.transport.default_group import BACKENDS, choose_device, connecting_on_demand, start_default_group

__all__ = ["init_process_group"]


def init_process_group(device_type: str | None = None) -> None:
    """Start `torch.distributed` on the ranks of MPI, and set the environment variables that `torchrun` would.

    Frameworks then know their ranks. The variables are `RANK`, `WORLD_SIZE`, `LOCAL_RANK` and `LOCAL_WORLD_SIZE`, and
    unless `torch.distributed` was already initialized, also `MASTER_ADDR` and `MASTER_PORT`. All ranks must call this
    function, after `init`.

    With "cuda", `LOCAL_RANK` is the number of this rank's GPU, because accelerate and timm use it as such. If each rank
    sees only one GPU, it is 0 on all of them, so each rank does what a framework leaves to the first rank of a node.

    Args:
        device_type: "cuda" for NCCL or "cpu" for Gloo. The default is "cuda" if it is available. With "cuda", the GPU
            whose number is `local_rank()` becomes the current device, unless the rank sees only one. NCCL is bound to
            it.

    Raises:
        ValueError: On every rank, if `device_type` is invalid, unavailable or differs between ranks, if ranks would
            share a GPU, or if a running process group is bound to another GPU.
    """
    ranks = world.current()
    device_type = choose_device(ranks, device_type)
    with connecting_on_demand():
        address = start_default_group(ranks, BACKENDS[device_type])
    os.environ["RANK"] = str(ranks.rank)
    os.environ["WORLD_SIZE"] = str(ranks.size)
    os.environ["LOCAL_RANK"] = str(torch.cuda.current_device() if device_type == "cuda" else ranks.local_rank)
    os.environ["LOCAL_WORLD_SIZE"] = str(ranks.local_size)
    if address:
        os.environ["MASTER_ADDR"], os.environ["MASTER_PORT"] = map(str, address)
