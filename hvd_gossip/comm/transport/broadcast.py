"""Tensors from one rank to all."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from hvd_gossip.comm.runtime import mpi as MPI
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.allreduce import CHUNK_BYTES
from hvd_gossip.comm.transport.staging import mpi_buffer

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

__all__ = ["broadcast_", "broadcast_bytes"]


def broadcast_(world: World, tensor: Tensor, root: int) -> Tensor:
    """Overwrite a tensor with that of rank `root`, bit for bit, and return it.

    Args:
        world: the ranks.
        tensor: any shape, any dtype; the same on every rank.
        root: whose values are sent.
    """
    work = tensor.detach().to("cpu").resolve_conj().resolve_neg().contiguous()
    # As bytes, so that NaNs keep their bits and every dtype can travel.
    world.attempt(lambda: broadcast_bytes(world.comm, mpi_buffer(work), root))
    with torch.no_grad():
        if world.rank != root:
            tensor.copy_(work)
    return tensor


def broadcast_bytes(comm: Intracomm, data: Any, root: int) -> None:
    """Overwrite memory with that of rank `root`; as many bytes on every rank."""
    for start in range(0, len(data), CHUNK_BYTES):
        chunk = data[start : start + CHUNK_BYTES]
        comm.Bcast([chunk, len(chunk), MPI.BYTE], root=root)
