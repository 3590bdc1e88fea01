"""What scripts and PyTorch-Ignite take from `horovod.torch.mpi_ops`; all of it is in `hvd_gossip.torch` too."""

# ruff: noqa: F401

from __future__ import annotations

from hvd_gossip.comm.collectives.operation import HorovodInternalError
from hvd_gossip.comm.collectives.process_set import ProcessSet, add_process_set, global_process_set, remove_process_set
from hvd_gossip.torch.basics import (
    ccl_built,
    cross_rank,
    cross_size,
    cuda_built,
    ddl_built,
    gloo_built,
    gloo_enabled,
    init,
    is_homogeneous,
    is_initialized,
    local_rank,
    local_size,
    mpi_built,
    mpi_enabled,
    mpi_threads_supported,
    nccl_built,
    rank,
    rocm_built,
    shutdown,
    size,
    start_timeline,
    stop_timeline,
)
from hvd_gossip.torch.collective_ops.allgather import (
    allgather,
    allgather_async,
    grouped_allgather,
    grouped_allgather_async,
    sparse_allreduce_async,
)
from hvd_gossip.torch.collective_ops.allreduce import (
    allreduce,
    allreduce_,
    allreduce_async,
    allreduce_async_,
    grouped_allreduce,
    grouped_allreduce_,
    grouped_allreduce_async,
    grouped_allreduce_async_,
)
from hvd_gossip.torch.collective_ops.alltoall import alltoall, alltoall_async
from hvd_gossip.torch.collective_ops.barrier import barrier, join
from hvd_gossip.torch.collective_ops.broadcast import broadcast, broadcast_, broadcast_async, broadcast_async_
from hvd_gossip.torch.collective_ops.reduce_op import Adasum, Average, Max, Min, Product, ReduceOp, Sum
from hvd_gossip.torch.collective_ops.reducescatter import (
    grouped_reducescatter,
    grouped_reducescatter_async,
    reducescatter,
    reducescatter_async,
)
from hvd_gossip.torch.collective_ops.submission import poll, synchronize
from hvd_gossip.torch.compression import Compression
