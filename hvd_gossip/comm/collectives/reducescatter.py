"""The sum or mean of a tensor over all ranks, of which each rank gets some rows."""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch
from torch import Tensor

from hvd_gossip.comm.collectives.allreduce import CHUNK_BYTES, Reduction, prepare_values, reduced_dtype, restore
from hvd_gossip.comm.runtime import mpi as MPI
from hvd_gossip.mixing.dtypes import as_real

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

__all__ = ["reducescatter"]


def reducescatter(comm: Intracomm, tensor: Tensor, reduction: Reduction) -> Tensor:
    """Return this rank's rows of a tensor that is reduced over all ranks.

    Each rank gets as many rows; where that does not work out, the first ranks get one more.

    Args:
        comm: the ranks.
        tensor: contiguous, in main memory; shape and dtype are the same on every rank.
        reduction: "Average" or "Sum".
    """
    rank, size, dtype = comm.Get_rank(), comm.Get_size(), reduced_dtype(tensor.dtype)
    blocks = tensor.tensor_split(size)
    parts = [block.reshape(-1) for block in blocks]
    result = tensor.new_empty(blocks[rank].shape)
    length = max(1, CHUNK_BYTES // size // dtype.itemsize)
    for start in range(0, parts[0].numel(), length):
        chunks = [as_real(prepare_values(part[start : start + length], reduction)) for part in parts]
        out = result.view(-1)[start : start + length]
        total = out if out.dtype == dtype else torch.empty_like(out, dtype=dtype)
        comm.Reduce_scatter(torch.cat(chunks).numpy(), as_real(total).numpy(), list(map(len, chunks)), op=MPI.SUM)
        out.copy_(restore(total, tensor, reduction, size))
    return result
