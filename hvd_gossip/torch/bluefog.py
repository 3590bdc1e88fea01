"""BlueFog's names for what has another name here."""

from __future__ import annotations

from enum import Enum
from typing import Any

import torch
from torch import nn

from hvd_gossip.torch.basics import cross_rank, cross_size
from hvd_gossip.torch.collective_ops.allgather import allgather_async
from hvd_gossip.torch.collective_ops.allreduce import allreduce_async, allreduce_async_
from hvd_gossip.torch.collective_ops.broadcast import broadcast_async, broadcast_async_
from hvd_gossip.torch.gossip_optimizer import GossipOptimizer
from hvd_gossip.torch.neighbor_ops.context import operations, synchronize
from hvd_gossip.torch.optimizer import DistributedOptimizer

__all__ = [
    "CommunicationType",
    "DistributedAdaptThenCombineOptimizer",
    "DistributedAdaptWithCombineOptimizer",
    "DistributedAllreduceOptimizer",
    "DistributedGradientAllreduceOptimizer",
    "DistributedHierarchicalNeighborAllreduceOptimizer",
    "DistributedNeighborAllreduceOptimizer",
    "DistributedWinPutOptimizer",
    "allgather_nonblocking",
    "allreduce_nonblocking",
    "allreduce_nonblocking_",
    "broadcast_nonblocking",
    "broadcast_nonblocking_",
    "machine_rank",
    "machine_size",
    "wait",
]

machine_rank, machine_size, wait = cross_rank, cross_size, synchronize
allgather_nonblocking = allgather_async
allreduce_nonblocking, allreduce_nonblocking_ = allreduce_async, allreduce_async_
broadcast_nonblocking, broadcast_nonblocking_ = broadcast_async, broadcast_async_


class CommunicationType(Enum):
    """What an optimizer averages parameters by."""

    neighbor_allreduce = "neighbor_allreduce"
    hierarchical_neighbor_allreduce = "hierarchical_neighbor_allreduce"
    allreduce = "allreduce"
    empty = "empty"


def DistributedAdaptThenCombineOptimizer(
    optimizer: torch.optim.Optimizer,
    model: nn.Module,
    communication_type: CommunicationType = CommunicationType.neighbor_allreduce,
    num_steps_per_communication: int = 1,
) -> GossipOptimizer:
    """Make an optimizer distributed that updates, then averages parameters on the graph of `set_topology`.

    Args:
        optimizer: any torch optimizer.
        model: whose parameters it trains.
        communication_type: with `hierarchical_neighbor_allreduce` machines average on an exponential graph.
        num_steps_per_communication: the ranks average in every so many steps.

    Returns:
        What `DistributedOptimizer` returns, which has more options.

    Example:
        >>> import hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> model = nn.Linear(2, 1)
        >>> optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        >>> hvd.DistributedAdaptThenCombineOptimizer(optimizer, model) is optimizer
        True
    """
    return distribute(optimizer, model, "atc", communication_type, num_steps_per_communication)


def DistributedAdaptWithCombineOptimizer(
    optimizer: torch.optim.Optimizer,
    model: nn.Module,
    communication_type: CommunicationType = CommunicationType.neighbor_allreduce,
    num_steps_per_communication: int = 1,
) -> GossipOptimizer:
    """Make an optimizer distributed that averages parameters while gradients are computed, then updates.

    Arguments are those of `DistributedAdaptThenCombineOptimizer`.
    """
    return distribute(optimizer, model, "awc", communication_type, num_steps_per_communication)


def DistributedNeighborAllreduceOptimizer(
    optimizer: torch.optim.Optimizer, model: nn.Module, num_steps_per_communication: int = 1
) -> GossipOptimizer:
    """Call `DistributedAdaptWithCombineOptimizer` to average with the neighbors."""
    return distribute(optimizer, model, "awc", CommunicationType.neighbor_allreduce, num_steps_per_communication)


def DistributedHierarchicalNeighborAllreduceOptimizer(
    optimizer: torch.optim.Optimizer, model: nn.Module, num_steps_per_communication: int = 1
) -> GossipOptimizer:
    """Call `DistributedAdaptWithCombineOptimizer` to average with the neighbors of the machine."""
    kind = CommunicationType.hierarchical_neighbor_allreduce
    return distribute(optimizer, model, "awc", kind, num_steps_per_communication)


def DistributedAllreduceOptimizer(
    optimizer: torch.optim.Optimizer, model: nn.Module, num_steps_per_communication: int = 1
) -> GossipOptimizer:
    """Call `DistributedAdaptWithCombineOptimizer` to average parameters over all ranks."""
    return distribute(optimizer, model, "awc", CommunicationType.allreduce, num_steps_per_communication)


def DistributedGradientAllreduceOptimizer(
    optimizer: torch.optim.Optimizer, model: nn.Module, num_steps_per_communication: int = 1
) -> GossipOptimizer:
    """Make an optimizer distributed that averages gradients over all ranks, after so many backward passes."""
    return DistributedOptimizer(
        optimizer,
        model.named_parameters(),
        backward_passes_per_step=num_steps_per_communication,
        algorithm="allreduce",
        allreduce_backend="mpi",
    )


def DistributedWinPutOptimizer(
    optimizer: torch.optim.Optimizer, model: nn.Module, num_steps_per_communication: int = 1
) -> GossipOptimizer:
    """Make an optimizer distributed whose ranks keep their own pace and average in pairs (AD-PSGD).

    Raises:
        ValueError: another number of steps than 1.
    """
    if num_steps_per_communication != 1:
        raise ValueError(
            "got num_steps_per_communication: ranks average whenever they can; use algorithm='adpsgd:rate='"
        )
    return DistributedOptimizer(optimizer, model.named_parameters(), graph=operations().topology, algorithm="adpsgd")


def distribute(
    optimizer: torch.optim.Optimizer, model: nn.Module, order: str, kind: CommunicationType, period: int
) -> GossipOptimizer:
    """Make an optimizer distributed that averages parameters by one of BlueFog's operations."""
    if kind is CommunicationType.empty:
        raise ValueError("got CommunicationType.empty, which averages nothing: use the optimizer as it is")
    algorithm = f"dpsgd:order={order}"
    if period != 1:
        algorithm = f"periodic_gossip:period={period},base=({algorithm})"
    options: dict[CommunicationType, dict[str, Any]] = {
        CommunicationType.neighbor_allreduce: {"graph": operations().topology},
        CommunicationType.hierarchical_neighbor_allreduce: {"group_size": "node"},
        CommunicationType.allreduce: {"graph": "complete"},
    }
    return DistributedOptimizer(optimizer, model.named_parameters(), algorithm=algorithm, **options[kind])
