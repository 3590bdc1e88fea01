"""Which ranks form a replica, and which hold the same shard.

`torch.distributed.tensor` takes long to import, so only scripts that have sharded parameters load it.
"""

from __future__ import annotations

import sys
import weakref
from collections import Counter
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor, nn

from hvd_gossip.comm.runtime import world
from hvd_gossip.comm.runtime.collective_checks import collective_error, digest
from hvd_gossip.comm.runtime.group_size import ranks_of_node
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.default_group import BACKENDS, choose_device, connecting_on_demand, start_default_group
from hvd_gossip.utils.option_checks import check_integer
from hvd_gossip.utils.torch_internals import is_fsdp1_parameter, local_tensor

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

__all__ = ["Sharding", "describe_sharding", "find_sharding", "init_device_mesh", "is_sharded", "local", "reshard"]

_peers: weakref.WeakKeyDictionary[World, dict[tuple, World]] = weakref.WeakKeyDictionary()
"""For each way of sharding a world's replicas, the ranks that hold the same shard as this one."""


class Sharding(NamedTuple):
    """This rank's place among sharded replicas.

    Attributes:
        mesh: the ranks of its replica.
        peers: the ranks that hold the same shard, one of each replica.
        replicas: the number of the replica of each rank, which is its rank among its peers.
    """

    mesh: DeviceMesh
    peers: World
    replicas: list[int]


def init_device_mesh(shard_size: int | None = None, device_type: str | None = None) -> DeviceMesh:
    """Start `torch.distributed` on the ranks of MPI, and return a mesh with the dimensions "replicate" and "shard".

    Pass `mesh["shard"]` to `fully_shard`. No `MASTER_ADDR` and no second launcher are needed. If `torch.distributed` is
    already initialized, it is used as it is. All ranks must call this function, after `init`.

    Args:
        shard_size: The number of consecutive ranks that share one replica. By default, each node has one replica.
        device_type: "cuda" or "cpu". The default is "cuda" if it is available. With "cuda", the GPU whose number is
            `local_rank()` becomes the current device, unless the rank sees only one. NCCL is bound to it.

    Raises:
        ValueError: On every rank, if `shard_size` does not divide the number of ranks, or as in `init_process_group`.
    """
    ranks = world.current()
    device_type = choose_device(ranks, device_type)

    def check() -> None:
        if shard_size is not None and ranks.size % check_integer("shard_size", shard_size):
            raise ValueError(f"shard_size must divide the number of ranks, {ranks.size}, but got {shard_size}.")

    ranks.run_collectively(check)
    ranks.check_same("shard_size", shard_size)
    size = shard_size or ranks_of_node(ranks, "shard_size")
    shape = (ranks.size // size, size)
    with connecting_on_demand():
        start_default_group(ranks, BACKENDS[device_type])
        return torch.distributed.init_device_mesh(device_type, shape, mesh_dim_names=("replicate", "shard"))


def is_sharded(value: Any) -> bool:
    """Return whether a value is a `DTensor`."""
    module = sys.modules.get("torch.distributed.tensor")
    return module is not None and isinstance(value, module.DTensor)


def local(tensor: Any) -> Tensor:
    """Return this rank's shard of a `DTensor`, in the same memory; other values are returned as they are."""
    return local_tensor(tensor).detach() if is_sharded(tensor) else tensor


def describe_sharding(tensor: Any) -> str:
    """Return how a tensor is sharded, in words that are the same on all ranks; nothing for a plain one."""
    return f", {tensor.placements[0]} on {tensor.device_mesh.size()} ranks" if is_sharded(tensor) else ""


def reshard(model: nn.Module) -> None:
    """Free the gathered parameters that FSDP keeps after a forward pass; they would hide the shards, and go stale."""
    if fsdp := sys.modules.get("torch.distributed.fsdp"):
        for module in model.modules():
            if isinstance(module, fsdp.FSDPModule):
                module.reshard()


def find_sharding(ranks: World, tensors: Iterable[Tensor]) -> Sharding | None:
    """Return how the replicas are sharded, or None if all tensors are plain ones. All ranks call this together.

    Raises:
        ValueError: on every rank, when the tensors are sharded in an unsupported way, or differently between replicas.
    """
    tensors = list(tensors)
    mesh = ranks.run_collectively(lambda: common_mesh(tensors, ranks.size))
    # A digest stands for the ranks of a replica, since there may be thousands.
    own = None if mesh is None else ((digest(mesh.mesh.tolist()), mesh.size()), mesh.get_local_rank())
    places = ranks.allgather(own)
    if not any(places):
        return None
    members = Counter(place and place[0] for place in places)
    if None in members or any(count != size for (_, size), count in members.items()):
        raise collective_error("The replicas are sharded differently: not every rank is in the mesh of one replica.")
    ranks.check_same("the number of shards of a replica", mesh.size())
    ranks.check_same("the sharding of the parameters", list(map(describe_sharding, tensors)))
    numbers = {replica: number for number, replica in enumerate(members)}
    replicas = [numbers[replica] for replica, _ in places]
    known = _peers.setdefault(ranks, {})
    if tuple(places) not in known:
        known[tuple(places)] = ranks.split(mesh.get_local_rank(), key=replicas[ranks.rank], is_inspected=True)
    return Sharding(mesh, known[tuple(places)], replicas)


def common_mesh(tensors: Iterable[Any], size: int) -> Any:
    """Return the mesh of the sharded tensors, or None if there are none.

    Raises:
        ValueError: they are not sharded by FSDP2 over the ranks of one replica.
    """
    mesh = None
    for tensor in tensors:
        if size > 1 and is_fsdp1_parameter(tensor):
            raise ValueError("The model is sharded by FullyShardedDataParallel (FSDP1). Use fully_shard instead.")
        if not is_sharded(tensor):
            continue
        if tensor.device_mesh.ndim > 1 and tensor.placements[0].is_replicate():
            raise ValueError(
                "The model is sharded on a mesh that already averages gradients over the replicas (HSDP). Pass only "
                "mesh['shard'] to fully_shard."
            )
        if tensor.device_mesh.ndim > 1 or not tensor.placements[0].is_shard():
            raise ValueError(
                f"Only parameters that are sharded on a one-dimensional mesh are supported, but got the placements "
                f"{tensor.placements}. Use fully_shard without tensor parallelism."
            )
        if mesh is not None and tensor.device_mesh != mesh:
            raise ValueError("The parameters are sharded on different meshes. Pass the same mesh to every fully_shard.")
        mesh = tensor.device_mesh
    return mesh
