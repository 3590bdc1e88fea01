"""The parameters of a model from one rank to all."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from torch import Tensor

from hvd_gossip.comm.collectives.broadcast import broadcast
from hvd_gossip.comm.collectives.operation import Plan
from hvd_gossip.comm.collectives.process_set import global_process_set, place_of
from hvd_gossip.torch.collective_ops.submission import capture, deliver_all, run
from hvd_gossip.torch.neighbor_ops.operands import check_dense, describe, unexpanded
from hvd_gossip.torch.runners import cancel_exchanges, declare_replaced

__all__ = ["broadcast_parameters", "named_tensors"]


def broadcast_parameters(params: Mapping[str, Any] | Iterable[Any], root_rank: int = 0) -> None:
    """Overwrite tensors with those of rank `root_rank`, in place.

    Args:
        params: `model.state_dict()`, `model.named_parameters()`, or `model.parameters()`.
        root_rank: whose values are taken.

    Raises:
        ValueError: on every rank, when names, shapes or dtypes differ between ranks.

    Example:
        >>> import torch, hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> hvd.broadcast_parameters(torch.nn.Linear(2, 3).state_dict(), root_rank=0)
    """
    tensors: list[Tensor] = []

    def prepare() -> Plan:
        root = place_of("root_rank", root_rank, global_process_set)
        pairs = [(name, unexpanded(tensor)) for name, tensor in named_tensors(params)]
        if isinstance(params, Mapping):
            # Ranks may have filled their dictionaries in different orders.
            pairs.sort(key=lambda pair: str(pair[0]))
        for _, tensor in pairs:
            check_dense(tensor)
        tensors[:] = [tensor for _, tensor in pairs]
        values = [capture(tensor) for tensor in tensors]
        parameters = ", ".join(f"{name} ({describe(tensor)})" for name, tensor in pairs)
        text = f"a broadcast from root_rank = {root_rank} of the parameters {parameters}"
        deliver = deliver_all(tensors, in_place=True)

        def finish(results: list[Tensor]) -> None:
            # The result of the last operation is kept, and no average overlaps while tensors of a state dict live.
            deliver(results)

        return Plan(text, lambda comm: [broadcast(comm, value(), root) for value in values], finish)

    cancel_exchanges()
    run(global_process_set, "broadcast_parameters", None, prepare)
    declare_replaced(tensors)


def named_tensors(params: Mapping[str, Any] | Iterable[Any]) -> list[tuple[str, Tensor]]:
    """Return names and tensors of a state dict, of named parameters, or of parameters without names."""
    if isinstance(params, Tensor) or not isinstance(params, Mapping | Iterable):
        raise ValueError(f"got params of type {type(params).__name__}: expected model.state_dict() or the like")
    items = list(params.items()) if isinstance(params, Mapping) else list(params)
    pairs = [item if isinstance(item, tuple) else (str(index), item) for index, item in enumerate(items)]
    return [(name, value) for name, value in pairs if isinstance(value, Tensor)]
