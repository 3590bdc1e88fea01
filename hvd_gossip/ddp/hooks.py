"""The hooks that hand the gradients of DistributedDataParallel and of FSDP2 to an `Int4State`."""

# DistributedDataParallel compares the annotations of a hook with classes, so they must not be strings.

from functools import partial

import torch
import torch.distributed as dist

from hvd_gossip.balance.monitor import Obstacle, training
from hvd_gossip.ddp.state import Int4State

__all__ = ["int4_hook", "register_fsdp_hook"]


def int4_hook(state: Int4State, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
    """Average a bucket of gradients, quantized to 4 bits with error feedback between nodes.

    Register it with `model.register_comm_hook(Int4State(), int4_hook)`, on all ranks.

    Args:
        state: has the process group, and keeps the quantization scales and the residuals.
        bucket: the gradients that DistributedDataParallel passes.

    Returns:
        A future of the mean, which has the same bits on all ranks.

    Raises:
        TypeError: If `state` is not an `Int4State`.
    """
    check_state(state)
    return state.average(bucket.buffer(), bucket.parameters(), bucket.is_last())


def register_fsdp_hook(model: torch.nn.Module, state: Int4State) -> None:
    """Average the gradients of a model between its replicas, in 4 bits between nodes, in place of HSDP's allreduce.

    Call `fully_shard` with only the mesh of one replica, such as `mesh["shard"]`, and then this function on all ranks.

    Args:
        model: a model that `fully_shard` has sharded.
        state: its process group has the ranks that hold the same shard, such as `mesh.get_group("replicate")`.

    Raises:
        TypeError: If `state` is not an `Int4State`.
        ValueError: If the model is not sharded, or its mesh contains other ranks of the state's process group.
    """
    # Importing FSDP takes time, which users of DistributedDataParallel should not pay.
    from torch.distributed.fsdp import FSDPModule

    check_state(state)
    units = [module for module in model.modules() if isinstance(module, FSDPModule)]
    if not units:
        raise ValueError("register_fsdp_hook needs a sharded model. Call fully_shard first, or use int4_hook with DDP.")
    others = set(dist.get_process_group_ranks(state.process_group or dist.group.WORLD)) - {dist.get_rank()}
    meshes = {getattr(parameter, "device_mesh", None) for parameter in model.parameters()}
    if any(mesh is not None and not others.isdisjoint(mesh.mesh.flatten().tolist()) for mesh in meshes):
        raise ValueError(
            "The model's mesh must not contain the ranks of other replicas, and the state's process group must contain "
            'only those. Use fully_shard(..., mesh=mesh["shard"]) and Int4State(mesh.get_group("replicate")).'
        )
    training.obstacle = Obstacle.SHARDS
    for unit in units:
        unit.set_all_reduce_hook(partial(average_shard, state, unit))


def average_shard(state: Int4State, unit: torch.nn.Module, gradients: torch.Tensor) -> None:
    # On a GPU, only FSDP's stream for the allreduce waits here.
    state.average(gradients, [unit]).wait()


def check_state(state: object) -> None:
    if not isinstance(state, Int4State):
        raise TypeError(f"The state of the 4-bit hook must be an Int4State, but got {type(state).__name__}.")
