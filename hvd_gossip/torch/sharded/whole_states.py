"""Checkpoints of sharded replicas in a single file, with whole tensors, as Lightning saves them."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from hvd_gossip.comm.runtime import world
from hvd_gossip.comm.runtime.collective_checks import collective_error
from hvd_gossip.torch.engine.trained_parameters import parameter_keys, parameters_of
from hvd_gossip.torch.sharded.mesh import is_sharded, reshard
from hvd_gossip.torch.sharded.states import adapt_to_layout
from hvd_gossip.utils.torch_internals import tree_map

__all__ = ["gather_checkpoint", "mesh_of", "shard_model_state", "shard_optimizer_state"]

SHARDS = "hvd_gossip_shards"
"""The key of a list with the entry "hvd_gossip" of each shard, in the state of an optimizer."""


def mesh_of(model: nn.Module) -> Any:
    """Return the mesh of a sharded model, or None."""
    reshard(model)
    first: Any = next(filter(is_sharded, model.parameters()), None)
    return None if first is None else first.device_mesh


@torch.no_grad()
def gather_checkpoint(checkpoint: dict[str, Any], mesh: Any) -> dict[str, Any]:
    """Return a Lightning checkpoint with whole tensors in main memory on rank 0. Only its replica takes part."""
    if 0 not in mesh.mesh.tolist():
        return checkpoint
    is_root = world.current().rank == 0

    def gather(value: Any) -> Any:
        if not is_sharded(value):
            return value
        # The devices hold only one whole tensor at a time.
        whole = value.full_tensor()
        return whole.cpu() if is_root else None

    gathered = tree_map(gather, checkpoint)
    for state in gathered.get("optimizer_states", ()):
        if "hvd_gossip" in state:
            own = tree_map(lambda value: value.cpu() if isinstance(value, Tensor) else value, state["hvd_gossip"])
            entries = [None] * mesh.size() if is_root else None
            dist.gather_object(own, entries, dst=0, group=mesh.get_group())
            state[SHARDS] = entries
            state["hvd_gossip"] = entries and entries[0]
    return gathered


def shard_like(parameter: Any, value: Any) -> Any:
    """Return a whole tensor sharded as a parameter is. All ranks of a replica call this together.

    Raises:
        ValueError: the tensor is the shard of one rank.
    """
    if is_sharded(value):
        if value.device_mesh.size() > 1:
            raise collective_error("The checkpoint holds only rank 0's shard of the model, so training cannot resume.")
        value = value.to_local()
    if not is_sharded(parameter) or not isinstance(value, Tensor) or value.dim() == 0:
        return value
    from torch.distributed.tensor import Replicate, distribute_tensor

    placements = parameter.placements if value.shape == parameter.shape else [Replicate()]
    return distribute_tensor(value, parameter.device_mesh, placements)


def shard_model_state(model: nn.Module, state: dict[str, Any]) -> dict[str, Any]:
    """Return a state dict with whole tensors in the form that a model can load."""
    own = model.state_dict() if mesh_of(model) else {}
    # A copy keeps the versions of the modules, which are an attribute of the state dict.
    sharded = copy.copy(state)
    sharded.update({name: shard_like(own.get(name), value) for name, value in state.items()})
    return sharded


def shard_optimizer_state(optimizer: torch.optim.Optimizer, saved: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a state dict with whole tensors in the form that an optimizer can load."""
    parameters = parameters_of(optimizer)
    if SHARDS not in saved and not any(map(is_sharded, parameters)):
        return saved
    by_position = dict(zip(parameter_keys(saved), parameters, strict=False))
    state = dict(saved)
    state["state"] = {
        position: {name: shard_like(by_position.get(position), value) for name, value in entries.items()}
        for position, entries in saved["state"].items()
    }
    runner = getattr(optimizer, "gossip", None)
    if runner and "hvd_gossip" in saved:
        entries = state.pop(SHARDS, [])
        own = [entry for entry in entries if entry.get("shard") == getattr(runner, "shard", None)]
        state["hvd_gossip"] = own[0] if own else adapt_to_layout(saved["hvd_gossip"], runner)
    return state
