"""The module that a training script imports in place of `horovod.torch`.

>>> import hvd_gossip.torch as hvd

Names and arguments are Horovod's; `DistributedOptimizer` takes `graph`, `algorithm` and more besides. Nothing starts
before `init()`.
"""

from __future__ import annotations

from hvd_gossip.balance.loader import BalancedLoader
from hvd_gossip.balance.monitor import StepTimes
from hvd_gossip.comm.collectives.operation import HorovodInternalError
from hvd_gossip.comm.collectives.process_set import ProcessSet, add_process_set, global_process_set, remove_process_set
from hvd_gossip.torch import elastic, mpi_ops
from hvd_gossip.torch.averaging import averaged, consensus_distance, merge
from hvd_gossip.torch.basics import (
    ccl_built,
    cross_rank,
    cross_size,
    cuda_built,
    ddl_built,
    gloo_built,
    gloo_enabled,
    horovod_built,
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
from hvd_gossip.torch.bluefog import (
    CommunicationType,
    DistributedAdaptThenCombineOptimizer,
    DistributedAdaptWithCombineOptimizer,
    DistributedAllreduceOptimizer,
    DistributedGradientAllreduceOptimizer,
    DistributedHierarchicalNeighborAllreduceOptimizer,
    DistributedNeighborAllreduceOptimizer,
    DistributedWinPutOptimizer,
    allgather_nonblocking,
    allreduce_nonblocking,
    allreduce_nonblocking_,
    broadcast_nonblocking,
    broadcast_nonblocking_,
    machine_rank,
    machine_size,
    wait,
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
from hvd_gossip.torch.collective_ops.broadcast import (
    broadcast,
    broadcast_,
    broadcast_async,
    broadcast_async_,
    broadcast_parameters,
)
from hvd_gossip.torch.collective_ops.objects import allgather_object, broadcast_object
from hvd_gossip.torch.collective_ops.reduce_op import Adasum, Average, Max, Min, Product, ReduceOp, Sum
from hvd_gossip.torch.collective_ops.reducescatter import (
    grouped_reducescatter,
    grouped_reducescatter_async,
    reducescatter,
    reducescatter_async,
)
from hvd_gossip.torch.collective_ops.submission import poll, synchronize
from hvd_gossip.torch.compression import Compression
from hvd_gossip.torch.gossip_optimizer import GossipOptimizer
from hvd_gossip.torch.neighbor_ops.hierarchical_neighbor_allreduce import hierarchical_neighbor_allreduce
from hvd_gossip.torch.neighbor_ops.neighbor_allgather import neighbor_allgather, neighbor_allgather_nonblocking
from hvd_gossip.torch.neighbor_ops.neighbor_allreduce import (
    neighbor_allreduce,
    neighbor_allreduce_,
    neighbor_allreduce_nonblocking,
    neighbor_allreduce_nonblocking_,
    pair_gossip,
    pair_gossip_,
    pair_gossip_nonblocking,
)
from hvd_gossip.torch.neighbor_ops.topology import (
    GetRecvWeights,
    GetSendWeights,
    InferDestinationFromSourceRanks,
    InferSourceFromDestinationRanks,
    in_neighbor_machine_ranks,
    in_neighbor_ranks,
    load_machine_topology,
    load_topology,
    out_neighbor_machine_ranks,
    out_neighbor_ranks,
    set_machine_topology,
    set_topology,
)
from hvd_gossip.torch.optimizer import DistributedOptimizer
from hvd_gossip.torch.optimizer_state import broadcast_optimizer_state
from hvd_gossip.torch.probing import Probe, probe
from hvd_gossip.torch.process_group import init_process_group
from hvd_gossip.torch.replacements import refuse_name
from hvd_gossip.torch.sharded.mesh import init_device_mesh
from hvd_gossip.torch.sharded.states import ReplicaState
from hvd_gossip.torch.stopping import should_stop
from hvd_gossip.torch.sync_batch_norm import SyncBatchNorm
from hvd_gossip.utils import inherited_garbage

__all__ = [
    "Adasum",
    "Average",
    "BalancedLoader",
    "CommunicationType",
    "Compression",
    "DistributedAdaptThenCombineOptimizer",
    "DistributedAdaptWithCombineOptimizer",
    "DistributedAllreduceOptimizer",
    "DistributedGradientAllreduceOptimizer",
    "DistributedHierarchicalNeighborAllreduceOptimizer",
    "DistributedNeighborAllreduceOptimizer",
    "DistributedOptimizer",
    "DistributedWinPutOptimizer",
    "GetRecvWeights",
    "GetSendWeights",
    "GossipOptimizer",
    "HorovodInternalError",
    "InferDestinationFromSourceRanks",
    "InferSourceFromDestinationRanks",
    "Max",
    "Min",
    "Probe",
    "ProcessSet",
    "Product",
    "ReduceOp",
    "ReplicaState",
    "StepTimes",
    "Sum",
    "SyncBatchNorm",
    "add_process_set",
    "allgather",
    "allgather_async",
    "allgather_nonblocking",
    "allgather_object",
    "allreduce",
    "allreduce_",
    "allreduce_async",
    "allreduce_async_",
    "allreduce_nonblocking",
    "allreduce_nonblocking_",
    "alltoall",
    "alltoall_async",
    "averaged",
    "barrier",
    "broadcast",
    "broadcast_",
    "broadcast_async",
    "broadcast_async_",
    "broadcast_nonblocking",
    "broadcast_nonblocking_",
    "broadcast_object",
    "broadcast_optimizer_state",
    "broadcast_parameters",
    "ccl_built",
    "consensus_distance",
    "cross_rank",
    "cross_size",
    "cuda_built",
    "ddl_built",
    "elastic",
    "global_process_set",
    "gloo_built",
    "gloo_enabled",
    "grouped_allgather",
    "grouped_allgather_async",
    "grouped_allreduce",
    "grouped_allreduce_",
    "grouped_allreduce_async",
    "grouped_allreduce_async_",
    "grouped_reducescatter",
    "grouped_reducescatter_async",
    "hierarchical_neighbor_allreduce",
    "horovod_built",
    "in_neighbor_machine_ranks",
    "in_neighbor_ranks",
    "init",
    "init_device_mesh",
    "init_process_group",
    "is_homogeneous",
    "is_initialized",
    "join",
    "load_machine_topology",
    "load_topology",
    "local_rank",
    "local_size",
    "machine_rank",
    "machine_size",
    "merge",
    "mpi_built",
    "mpi_enabled",
    "mpi_ops",
    "mpi_threads_supported",
    "nccl_built",
    "neighbor_allgather",
    "neighbor_allgather_nonblocking",
    "neighbor_allreduce",
    "neighbor_allreduce_",
    "neighbor_allreduce_nonblocking",
    "neighbor_allreduce_nonblocking_",
    "out_neighbor_machine_ranks",
    "out_neighbor_ranks",
    "pair_gossip",
    "pair_gossip_",
    "pair_gossip_nonblocking",
    "poll",
    "probe",
    "rank",
    "reducescatter",
    "reducescatter_async",
    "remove_process_set",
    "rocm_built",
    "set_machine_topology",
    "set_topology",
    "should_stop",
    "shutdown",
    "size",
    "sparse_allreduce_async",
    "start_timeline",
    "stop_timeline",
    "synchronize",
    "wait",
]

# Type checkers would take every name for granted if they saw this.
globals()["__getattr__"] = refuse_name

inherited_garbage.freeze_in_children()
