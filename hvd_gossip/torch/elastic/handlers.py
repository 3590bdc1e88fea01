"""How `TorchState` saves, restores and synchronizes each kind of value."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from hvd_gossip.comm.runtime import world
from hvd_gossip.comm.runtime.collective_checks import collective_error
from hvd_gossip.torch.averaging import named_averageable
from hvd_gossip.torch.collective_ops.broadcast import broadcast_parameters
from hvd_gossip.torch.collective_ops.objects import broadcast_object
from hvd_gossip.torch.collective_ops.submission import unexpanded
from hvd_gossip.torch.elastic.sampler import ElasticSampler
from hvd_gossip.torch.engine.loaded_state import without_own_state
from hvd_gossip.torch.engine.registry import cancel_exchanges
from hvd_gossip.torch.engine.replica_copy import counted_mean, moments_of
from hvd_gossip.torch.engine.trained_parameters import parameters_of
from hvd_gossip.torch.optimizer_state import broadcast_optimizer_state
from hvd_gossip.torch.sharded.mesh import is_sharded

__all__ = [
    "ModelStateHandler",
    "OptimizerStateHandler",
    "SamplerStateHandler",
    "StateDictHandler",
    "StateHandler",
    "average_replicas",
    "find_handler",
    "get_handler_registry",
    "set_handler_registry",
]


class StateHandler:
    """The base class for saving, restoring and synchronizing one kind of value in a `TorchState`.

    Keep the saved copy in attributes of the handler. A restarted job gets these attributes back, and calls `restore`.

    Args:
        value: The object that the script uses.
    """

    def __init__(self, value: Any) -> None:
        self.value = value

    def save(self) -> None:
        """Keep a copy of the value."""
        raise NotImplementedError

    def restore(self) -> None:
        """Write that copy back into the value."""
        raise NotImplementedError

    def sync(self) -> None:
        """Give all ranks the value of rank 0."""
        raise NotImplementedError

    def set_value(self, value: Any) -> None:
        """Handle another object from now on, and save it."""
        self.value = value
        self.save()


class StateDictHandler(StateHandler):
    """Handles any object with `state_dict` and `load_state_dict`, such as a scheduler or a `GradScaler`.

    Attributes:
        saved: The copy that `save` has made, or None if the state dict is part of the snapshot of a `TorchState`.
    """

    saved: Any = None

    def save(self) -> None:
        self.saved = copy.deepcopy(self.value.state_dict())

    def restore(self) -> None:
        if self.saved is not None:
            self.load(copy.deepcopy(self.saved))

    def load(self, state_dict: Any, has_other_ranks: bool = False) -> None:
        """Load a state dict, which may come from a job with other ranks."""
        self.value.load_state_dict(state_dict)

    def sync(self) -> None:
        self.value.load_state_dict(broadcast_object(self.value.state_dict()))

    @property
    def needs_no_copy(self) -> bool:
        """Whether the state dict is all there is to save."""
        kind = type(self)
        return kind.save is StateDictHandler.save and kind.restore is StateDictHandler.restore


class ModelStateHandler(StateDictHandler):
    """Handles a `torch.nn.Module`."""

    def __init__(self, model: nn.Module) -> None:
        if any(map(is_sharded, model.parameters())):
            raise collective_error(
                "TorchState cannot hold a sharded model, because a lost host would take its shard along. Save "
                "hvd.ReplicaState in checkpoints, and use hvd-gossip launch --max_restarts."
            )
        super().__init__(model)

    def sync(self) -> None:
        broadcast_parameters(self.value.state_dict(), root_rank=0)


class OptimizerStateHandler(StateDictHandler):
    """Handles a `torch.optim.Optimizer`, distributed or not."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        super().__init__(optimizer)

    def load(self, state_dict: Any, has_other_ranks: bool = False) -> None:
        runner = getattr(self.value, "gossip", None) if has_other_ranks else None
        if runner and (state := state_dict.get("hvd_gossip")):
            if not runner.algorithm.capabilities.shares_state:
                state = without_own_state(state)
            state_dict = {**state_dict, "hvd_gossip": state}
        self.value.load_state_dict(state_dict)

    def sync(self) -> None:
        broadcast_optimizer_state(self.value, root_rank=0)


class SamplerStateHandler(StateDictHandler):
    """Handles an `ElasticSampler`."""

    def __init__(self, sampler: ElasticSampler) -> None:
        super().__init__(sampler)


Registry = list[tuple[type, type[StateHandler]]]
_registry: Registry = [
    (nn.Module, ModelStateHandler),
    (torch.optim.Optimizer, OptimizerStateHandler),
    (ElasticSampler, SamplerStateHandler),
]


def get_handler_registry() -> Registry:
    """Return the list of pairs of a type and its handler class. `TorchState` uses the first pair that fits."""
    return _registry


def set_handler_registry(registry: Registry) -> None:
    """Replace that list."""
    global _registry
    _registry = registry


def find_handler(value: Any) -> StateHandler | None:
    """Return a new handler for a value, or None for an ordinary Python object."""
    for kind, handler in _registry:
        if isinstance(value, kind):
            return handler(value)
    # A pickled scheduler would come back with a copy of its optimizer.
    if not isinstance(value, type) and hasattr(value, "state_dict") and hasattr(value, "load_state_dict"):
        return StateDictHandler(value)
    return None


@torch.no_grad()
def average_replicas(values: Sequence[Any], is_counted: bool) -> None:
    """If the optimizers among some values gossip, give rank 0 the mean of the models and of the optimizers' moments.

    Args:
        values: those of a state.
        is_counted: whether this rank has one of the replicas.
    """
    ranks = world.current()
    runners = [value.gossip for value in values if hasattr(value, "gossip")]
    if not any(ranks.allgather(is_counted and not all(runner.shares_gradients for runner in runners))):
        return
    cancel_exchanges()
    tensors = averaged_tensors(values)
    layout = ranks.bcast([(key, tensor.shape, tensor.dtype) for key, tensor in tensors.items()])
    own = [tensors.get(key) if is_counted else None for key, _, _ in layout]
    counts = ranks.allreduce_sum([tensor is not None for tensor in own], "average the replicas")
    for (key, shape, dtype), tensor, count in zip(layout, own, counts, strict=True):
        if count:
            like = torch.empty(shape, dtype=dtype, device="cpu")
            mean = counted_mean(ranks, like, None if tensor is None else tensor.cpu(), count)
            if ranks.rank == 0 and key in tensors:
                tensors[key].copy_(mean)
    for runner in runners:
        runner.engine.continue_from_mean()


def averaged_tensors(values: Sequence[Any]) -> dict[tuple[Any, ...], Tensor]:
    """Return the tensors in which replicas differ, by keys that mean the same on all ranks."""
    tensors: dict[tuple[Any, ...], Tensor] = {}
    for index, value in enumerate(values):
        if isinstance(value, nn.Module):
            for name, tensor in named_averageable(value).items():
                if tensor.layout == torch.strided:
                    tensors[index, name] = unexpanded(tensor.detach())
        elif isinstance(value, torch.optim.Optimizer):
            for key, tensor in moments_of(value, parameters_of(value)).items():
                tensors[index, key] = tensor
    return tensors
