"""The state of an optimizer from one rank to all."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

import torch

from hvd_gossip.comm.collectives.process_set import global_process_set, place_of
from hvd_gossip.comm.runtime import world
from hvd_gossip.torch.collective_ops.objects import broadcast_to
from hvd_gossip.torch.engine.loaded_state import without_own_state
from hvd_gossip.torch.engine.trained_parameters import parameter_keys, parameters_of
from hvd_gossip.torch.optimizer_templates import prepare_template
from hvd_gossip.torch.sharded.mesh import find_sharding
from hvd_gossip.torch.sharded.states import broadcast_sharded_state
from hvd_gossip.utils.torch_internals import call_before_state_dict

__all__ = ["broadcast_optimizer_state"]


def broadcast_optimizer_state(optimizer: torch.optim.Optimizer, root_rank: int = 0, model: Any = None) -> None:
    """Copy the optimizer state of `root_rank` to all ranks, including hyperparameters, momentum and step counts.

    The other ranks may have different hyperparameters, or no state yet. For a distributed optimizer, the state of the
    algorithm is broadcast too, such as DiLoCo's outer momentum. State that corrects for one rank's data, as in gradient
    tracking, is reset. As in Horovod, an optimizer without state ends up with zero gradients on its parameters.

    Args:
        optimizer: Any PyTorch optimizer, plain or distributed.
        root_rank: The rank whose state is sent. With a sharded model, all ranks of its replica send theirs.
        model: Accepted for compatibility with Horovod. It is not needed, even for sparse parameters.

    Raises:
        ValueError: On every rank, if the optimizers differ in class or in their number of parameters.

    Example:
        >>> import hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters(), lr=0.1 * (hvd.rank() + 1))
        >>> hvd.broadcast_optimizer_state(optimizer, root_rank=0)
        >>> optimizer.param_groups[0]["lr"]
        0.1
    """
    ranks = world.current()
    state_dict = None
    ranks.check_same(
        "the optimizer (class, parameters of each group)", ranks.run_collectively(lambda: shape(optimizer))
    )
    runner = getattr(optimizer, "gossip", None)
    if runner is not None:
        runner.cancel_pending()
    sharding = find_sharding(ranks, parameters_of(optimizer))
    is_root = ranks.rank == root_rank
    if sharding:
        ranks.run_collectively(lambda: place_of("root_rank", root_rank, global_process_set))
        ranks.check_same("root_rank", root_rank)
        is_root = sharding.replicas[ranks.rank] == sharding.replicas[root_rank]
    if is_root:
        state_dict = optimizer.state_dict()
        if runner is not None and not runner.algorithm.capabilities.shares_state:
            state_dict["hvd_gossip"] = without_own_state(state_dict["hvd_gossip"])
    if sharding:
        state_dict = broadcast_sharded_state(sharding, optimizer, state_dict, root_rank)
    else:
        state_dict = broadcast_to(lambda: optimizer.param_groups[0]["params"][0].device, state_dict, root_rank)
    if not is_root:
        load_received(optimizer, state_dict)
    elif runner is not None:
        # The root forgets what it has noticed about its parameters since the last step, as the others do.
        runner.load_algorithm_state(state_dict["hvd_gossip"])
    if not optimizer.state:
        add_gradients(optimizer)
        call_before_state_dict(optimizer, prepare_template)


def load_received(optimizer: Any, state_dict: Any) -> None:
    """Load a state dict that nobody else holds. PyTorch would rebuild its byte strings at about 1 MB per second."""
    strings = []

    def take_out(optimizer: Any, loaded: Any) -> None:
        for position, parameter in zip(parameter_keys(loaded), parameters_of(optimizer), strict=False):
            state = loaded["state"].get(position)
            for key in byte_keys(state):
                strings.append((parameter, key, state[key]))
                state[key] = b""

    def put_back(optimizer: Any) -> None:
        for parameter, key, value in strings:
            optimizer.state[parameter][key] = value

    states = state_dict.get("state") if isinstance(optimizer, torch.optim.Optimizer) else None
    with ExitStack() as hooks:
        # With hooks, a subclass that overrides `load_state_dict` still sees the strings.
        if isinstance(states, dict) and any(map(byte_keys, states.values())):
            hooks.enter_context(optimizer.register_load_state_dict_pre_hook(take_out))
            hooks.enter_context(optimizer.register_load_state_dict_post_hook(put_back, prepend=True))
        optimizer.load_state_dict(state_dict)


def byte_keys(state: Any) -> list[Any]:
    """Return the keys of the byte strings in the state of a parameter."""
    entries = state.items() if isinstance(state, dict) else ()
    return [key for key, value in entries if isinstance(value, bytes | bytearray)]


def shape(optimizer: Any) -> tuple[str, list[int]]:
    """Return the class of an optimizer, and the number of parameters in each of its groups.

    Raises:
        ValueError: it is something else.
    """
    if not isinstance(optimizer, torch.optim.Optimizer):
        raise ValueError(f"optimizer must be a torch.optim.Optimizer, but got {type(optimizer).__name__}.")
    return type(optimizer).__name__, [len(group["params"]) for group in optimizer.param_groups]


def add_gradients(optimizer: torch.optim.Optimizer) -> None:
    """Give trained parameters without a gradient one of zeros."""
    if isinstance(optimizer, torch.optim.SparseAdam):
        return
    for parameter in parameters_of(optimizer):
        if parameter.requires_grad and parameter.grad is None:
            parameter.grad = torch.zeros_like(parameter)
