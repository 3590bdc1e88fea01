"""A tensor, or the parameters of a model, from one rank to all."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.comm.collectives import exchanges
from hvd_gossip.comm.collectives.coordinator import Handle
from hvd_gossip.comm.collectives.operation import Plan
from hvd_gossip.comm.collectives.process_set import ProcessSet, global_process_set, place_of
from hvd_gossip.comm.runtime import world
from hvd_gossip.comm.transport import broadcast as transport
from hvd_gossip.torch.collective_ops.allreduce import allreduce
from hvd_gossip.torch.collective_ops.submission import (
    check_dense,
    describe,
    of_one,
    plan_each,
    run,
    start,
    unexpanded,
)
from hvd_gossip.torch.engine.registry import cancel_exchanges, replacing
from hvd_gossip.torch.sharded.mesh import describe_sharding, find_sharding, is_sharded, local

__all__ = ["broadcast", "broadcast_", "broadcast_async", "broadcast_async_", "broadcast_parameters"]

KIND = "broadcast"


def _plan(tensor: Tensor, root_rank: int, process_set: ProcessSet, in_place: bool = False) -> Plan:
    """Return how a tensor is broadcast, once the arguments are right."""
    check_dense(tensor, in_place)
    root = place_of("root_rank", root_rank, process_set)
    text = f"{KIND} from root_rank = {root_rank} of {describe(tensor)}"
    return of_one(plan_each(text, [tensor], partial(exchanges.broadcast, root=root), in_place))


class _Broadcast(torch.autograd.Function):
    """The gradient of the root is the mean over ranks, as in Horovod; the values of other ranks are not used."""

    @staticmethod
    def forward(ctx: Any, tensor: Tensor, root_rank: int, name: str | None, process_set: ProcessSet) -> Tensor:
        ctx.process_set = process_set
        result = run(process_set, KIND, name, lambda: _plan(tensor, root_rank, process_set))
        ctx.is_root = place_of("root_rank", root_rank, process_set) == process_set.rank()
        return result

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None, None, None]:
        mean = allreduce(gradients[0], process_set=ctx.process_set)
        return (mean if ctx.is_root else torch.zeros_like(mean)), None, None, None


def broadcast(
    tensor: Tensor, root_rank: int, name: str | None = None, process_set: ProcessSet = global_process_set
) -> Tensor:
    """Return the tensor of `root_rank` on all ranks. The input is not modified.

    Args:
        tensor: A tensor with the same shape and dtype on every rank. The operation is differentiable.
        root_rank: The rank that sends. This is its global `hvd.rank()`, even within a process set.
        name: The name of the operation, identical on all ranks. Unnamed operations are matched by call order.
        process_set: The ranks that take part.

    Raises:
        ValueError: On every rank, if the roots, dtypes or shapes differ between ranks, the root does not exist, or a
            rank has called `join`.

    Example:
        >>> import hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> hvd.broadcast(torch.tensor(hvd.rank()), root_rank=0).item()
        0
    """
    return _Broadcast.apply(tensor, root_rank, name, process_set)


def broadcast_(
    tensor: Tensor, root_rank: int, name: str | None = None, process_set: ProcessSet = global_process_set
) -> Tensor:
    """Apply `broadcast` in place and return the tensor."""
    return run(process_set, KIND, name, lambda: _plan(tensor, root_rank, process_set, in_place=True))


def broadcast_async(
    tensor: Tensor, root_rank: int, name: str | None = None, process_set: ProcessSet = global_process_set
) -> Handle:
    """Start `broadcast` in the background, and return a handle for `poll` and `synchronize`."""
    return start(process_set, KIND, name, lambda: _plan(tensor, root_rank, process_set))


def broadcast_async_(
    tensor: Tensor, root_rank: int, name: str | None = None, process_set: ProcessSet = global_process_set
) -> Handle:
    """Start `broadcast_` in the background, and return a handle for `poll` and `synchronize`."""
    return start(process_set, KIND, name, lambda: _plan(tensor, root_rank, process_set, in_place=True))


def broadcast_parameters(params: Mapping[str, Any] | Iterable[Any], root_rank: int = 0) -> None:
    """Overwrite the parameters on all ranks with those of `root_rank`, in place.

    Args:
        params: `model.state_dict()`, `model.named_parameters()`, or `model.parameters()`.
        root_rank: The rank whose values are sent. Sharded parameters are sent by all ranks of its replica.

    Raises:
        ValueError: On every rank, if the names, shapes or dtypes differ between ranks.

    Example:
        >>> import torch, hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> hvd.broadcast_parameters(torch.nn.Linear(2, 3).state_dict(), root_rank=0)
    """
    writes = ExitStack()
    sharded: list[Tensor] = []

    def prepare() -> Plan:
        root = place_of("root_rank", root_rank, global_process_set)
        pairs = [(name, unexpanded(tensor)) for name, tensor in named_tensors(params)]
        if isinstance(params, Mapping):
            # Ranks may have filled their dictionaries in different orders.
            pairs.sort(key=lambda pair: str(pair[0]))
        for _, tensor in pairs:
            check_dense(local(tensor))
        sharded[:] = [tensor for _, tensor in pairs if is_sharded(tensor)]
        tensors = [tensor for _, tensor in pairs if not is_sharded(tensor)]
        writes.enter_context(replacing(tensors))
        parameters = ", ".join(f"{name} ({describe(tensor)}{describe_sharding(tensor)})" for name, tensor in pairs)
        text = f"a broadcast from root_rank = {root_rank} of the parameters {parameters}"
        plan = plan_each(text, tensors, partial(exchanges.broadcast, root=root), in_place=True)

        def finish(results: list[Tensor]) -> None:
            # The result of the last operation is kept, and no average overlaps while tensors of a state dict live.
            plan.finish(results)

        return plan._replace(finish=finish)

    cancel_exchanges()
    with writes:
        run(global_process_set, "broadcast_parameters", None, prepare)
    if sharded and (sharding := find_sharding(world.current(), sharded)):
        shards = list(map(local, sharded))
        with replacing(shards, sharding.peers):
            for shard in shards:
                transport.broadcast_(sharding.peers, shard, sharding.replicas[root_rank])


def named_tensors(params: Mapping[str, Any] | Iterable[Any]) -> list[tuple[str, Tensor]]:
    """Return names and tensors of a state dict, of named parameters, or of parameters without names."""
    if isinstance(params, Tensor) or not isinstance(params, Mapping | Iterable):
        raise ValueError(
            f"params must be model.state_dict() or a similar collection of tensors, but got {type(params).__name__}."
        )
    items = list(params.items()) if isinstance(params, Mapping) else list(params)
    pairs = [item if isinstance(item, tuple) else (str(index), item) for index, item in enumerate(items)]
    return [(name, value) for name, value in pairs if isinstance(value, Tensor)]
