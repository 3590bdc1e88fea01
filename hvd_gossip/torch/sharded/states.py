"""The states of sharded replicas: in checkpoints of torch.distributed.checkpoint, and from one replica to all."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from hvd_gossip.comm.collectives.joined_steps import taking_skipped_steps
from hvd_gossip.comm.runtime import world
from hvd_gossip.mixing.dtypes import is_inexact
from hvd_gossip.torch.distributed_checkpoint import OptionWithState
from hvd_gossip.torch.engine.loaded_state import without_own_state
from hvd_gossip.torch.engine.runner import OptimizerRunner
from hvd_gossip.torch.engine.trained_parameters import parameter_keys, parameters_of
from hvd_gossip.torch.sharded.mesh import Sharding, find_sharding, is_sharded, local, reshard
from hvd_gossip.torch.sharded.resuming import loading_replicas, merged
from hvd_gossip.utils.torch_internals import is_saving_collectively, tree_map, wrap_checkpoint_loads
from hvd_gossip.utils.user_warning import warn_user

__all__ = ["ReplicaState", "adapt_to_layout", "broadcast_sharded_state"]


class ReplicaState:
    """The state of this rank's replica, for `save` and `load` of `torch.distributed.checkpoint`.

    That library assumes that all replicas are equal, and keeps only one value for each key. This class gives each
    replica keys of its own, so that training resumes exactly. The model may be sharded or not. If the job has another
    number of replicas or shards than the one that saved the checkpoint, all replicas start from the mean of the saved
    models and optimizer states.

    All ranks create this object together.

    Args:
        model: The model.
        optimizers: Its optimizer, or several of them.

    Example:
        Save with `dcp.save({"replicas": hvd.ReplicaState(model, optimizer)}, checkpoint_id=folder)`, and pass the same
        arguments to `dcp.load`.
    """

    def __init__(self, model: nn.Module, optimizers: torch.optim.Optimizer | Iterable[torch.optim.Optimizer]) -> None:
        self._model = model
        self._optimizers = [optimizers] if isinstance(optimizers, torch.optim.Optimizer) else list(optimizers)
        ranks = world.current()
        reshard(model)
        with taking_skipped_steps():
            sharding = find_sharding(ranks, model.parameters())
        replica = sharding.replicas[ranks.rank] if sharding else ranks.rank
        count = sharding.peers.size if sharding else ranks.size
        self._replica_key = f"replica_{replica}_of_{count}"
        self._rank_key = f"rank_{ranks.rank}_of_{ranks.size}"

    def __reduce_ex__(self, protocol: Any) -> Any:
        """Refuse to be pickled, which is what `dcp.save` does with an object inside another entry."""
        raise ValueError(
            "hvd.ReplicaState must be a top-level entry of the dictionary that dcp.save and dcp.load are given. To "
            "nest it, call its state_dict() and load_state_dict() yourself."
        )

    def state_dict(self) -> dict[str, Any]:
        """Return the sharded tensors under a key of the replica, and everything else under a key of the rank."""
        from torch.distributed.checkpoint.state_dict import get_model_state_dict, get_optimizer_state_dict

        wrap_checkpoint_loads(loading_replicas)
        # Otherwise a rank may call this alone.
        if is_saving_collectively():
            with taking_skipped_steps():
                world.current().barrier("save a checkpoint")
        reshard(self._model)
        state: dict[str, Any] = {"model": get_model_state_dict(self._model)}
        for index, optimizer in enumerate(self._optimizers):
            state[f"optimizer_{index}"] = get_optimizer_state_dict(self._model, optimizer)
        shards = select(state, is_sharded)
        rest = select(state, lambda value: not is_sharded(value))
        return {self._replica_key: shards, self._rank_key: rest}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load what `state_dict` has returned."""
        from torch.distributed.checkpoint.state_dict import set_model_state_dict

        state = merged(state_dict[self._replica_key], state_dict[self._rank_key])
        set_model_state_dict(self._model, state["model"])
        for index, optimizer in enumerate(self._optimizers):
            saved = state[f"optimizer_{index}"]
            # PyTorch expects a state for each parameter that requires a gradient, also for a new or an unused one.
            saved["state"] = {name: {} for name in (*parameter_keys(saved), *state["model"])} | saved["state"]
            self._load_optimizer(optimizer, saved, state.get("is_mean", False))

    def _load_optimizer(self, optimizer: torch.optim.Optimizer, saved: dict[str, Any], is_mean: bool) -> None:
        from torch.distributed.checkpoint.state_dict import set_optimizer_state_dict

        runner = getattr(optimizer, "gossip", None) if is_mean else None
        options = [value for group in saved["param_groups"] for value in group.values()]
        for option in options:
            if runner and isinstance(option, OptionWithState):
                option.state = adapt_to_layout(option.state, runner)
        # PyTorch drops the states of parameters that require no gradient.
        frozen = [p for p in parameters_of(optimizer) if not p.requires_grad and is_inexact(p)]
        set_requires_grad(frozen, True)
        try:
            set_optimizer_state_dict(self._model, optimizer, saved)
        finally:
            set_requires_grad(frozen, False)
        for parameter in parameters_of(optimizer):
            if getattr(optimizer, "state", {}).get(parameter) == {}:
                del optimizer.state[parameter]
        if runner:
            runner.engine.continue_from_mean()


def set_requires_grad(parameters: Iterable[Tensor], requires_grad: bool) -> None:
    for parameter in parameters:
        parameter.requires_grad = requires_grad


def adapt_to_layout(state: dict[str, Any], runner: OptimizerRunner) -> dict[str, Any]:
    """Return what a runner can use of the first replica's state, from a job with other replicas or shards."""
    is_same_shard = state.get("shard") == getattr(runner, "shard", None)
    if is_same_shard and runner.algorithm.capabilities.shares_state:
        return state
    if state.get("algorithm") and world.current().rank == 0:
        warn_user(
            f"The state of algorithm {state.get('method')!r} is reset, because it was saved with another number of "
            f"{'replicas' if is_same_shard else 'shards'}. The model and the optimizer's own state are restored."
        )
    state = without_own_state(state)
    state.pop("shard", None)
    return state


def select(tree: dict[str, Any], is_wanted: Callable[[Any], bool]) -> dict[str, Any]:
    """Return nested dictionaries with only some of their values."""
    entries = ((key, value) for key, value in tree.items() if isinstance(value, dict) or is_wanted(value))
    return {key: select(value, is_wanted) if isinstance(value, dict) else value for key, value in entries}


class Piece(NamedTuple):
    """A shard of a `DTensor` without its mesh, which differs between replicas."""

    values: Tensor
    placements: Any
    shape: torch.Size
    stride: tuple[int, ...]


def broadcast_sharded_state(
    sharding: Sharding, optimizer: torch.optim.Optimizer, state_dict: dict[str, Any] | None, root_rank: int
) -> dict[str, Any]:
    """Return the state dict of an optimizer as the rank with the same shard in the replica of `root_rank` passes it."""
    from torch.distributed.tensor import DTensor

    device = next(local(p).device for p in parameters_of(optimizer) if is_sharded(p))

    def pack(value: Any) -> Any:
        if is_sharded(value):
            return Piece(local(value).cpu(), value.placements, value.shape, value.stride())
        return value.cpu() if isinstance(value, Tensor) else value

    def unpack(value: Any) -> Any:
        if not isinstance(value, Piece):
            return value
        values = value.values.to(device)
        return DTensor.from_local(values, sharding.mesh, value.placements, shape=value.shape, stride=value.stride)

    received = sharding.peers.bcast(tree_map(pack, state_dict), sharding.replicas[root_rank])
    return tree_map(unpack, received, is_leaf=lambda value: isinstance(value, Piece))
