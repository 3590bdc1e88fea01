"""BlueFog's optimizers, and its names for what has another name here."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from enum import Enum
from functools import cached_property
from typing import Any

import scipy
import torch
from torch import Tensor, nn

from hvd_gossip.comm.runtime import collective_checks
from hvd_gossip.comm.runtime.group_size import ranks_of_node
from hvd_gossip.graphs import MatrixTopology, StaticSchedule, Topology
from hvd_gossip.torch.basics import cross_rank, cross_size
from hvd_gossip.torch.collective_ops.allgather import allgather_async
from hvd_gossip.torch.collective_ops.allreduce import allreduce_async, allreduce_async_
from hvd_gossip.torch.collective_ops.broadcast import broadcast_async, broadcast_async_
from hvd_gossip.torch.collective_ops.submission import synchronize
from hvd_gossip.torch.gossip_optimizer import GossipOptimizer
from hvd_gossip.torch.neighbor_ops.topology import fingerprint_of, operations
from hvd_gossip.torch.neighbor_ops.weights import GivenWeights, one_of, parse_given_weights, topology_of
from hvd_gossip.torch.optimizer import DistributedOptimizer
from hvd_gossip.torch.replacements import MACHINE_WEIGHTS, RANK_WEIGHTS, FixedAttributes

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

Models = nn.Module | Sequence[nn.Module]
CACHED_GRAPHS = 64
"""Graphs of given weights that an optimizer remembers: scripts go through the same few again and again."""


class CommunicationType(Enum):
    """The operation with which a BlueFog-style optimizer averages parameters."""

    neighbor_allreduce = "neighbor_allreduce"
    hierarchical_neighbor_allreduce = "hierarchical_neighbor_allreduce"
    allreduce = "allreduce"
    empty = "empty"


def DistributedAdaptThenCombineOptimizer(
    optimizer: torch.optim.Optimizer,
    model: Models,
    communication_type: CommunicationType = CommunicationType.neighbor_allreduce,
    num_steps_per_communication: int = 1,
) -> GossipOptimizer:
    """Wrap an optimizer so that it first updates the parameters and then averages them with the neighbors.

    Each step uses the current graph of `set_topology` and the optimizer's attributes `communication_type`,
    `self_weight`, `src_weights` and `dst_weights` (for machines, `src_machine_weights` and `dst_machine_weights`).

    Args:
        optimizer: Any PyTorch optimizer.
        model: The model that the optimizer trains, or a list of models.
        communication_type: How to average. With `hierarchical_neighbor_allreduce`, machines average on the graph of
            `set_machine_topology`.
        num_steps_per_communication: The number of steps between two averages.

    Returns:
        The wrapped optimizer, as from `DistributedOptimizer`, which offers more options.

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
    model: Models,
    communication_type: CommunicationType = CommunicationType.neighbor_allreduce,
    num_steps_per_communication: int = 1,
) -> GossipOptimizer:
    """Wrap an optimizer so that it averages the parameters while gradients are computed, and then updates them.

    See `DistributedAdaptThenCombineOptimizer` for the arguments.
    """
    return distribute(optimizer, model, "awc", communication_type, num_steps_per_communication)


def DistributedNeighborAllreduceOptimizer(
    optimizer: torch.optim.Optimizer, model: Models, num_steps_per_communication: int = 1
) -> GossipOptimizer:
    """Return a `DistributedAdaptWithCombineOptimizer` that averages parameters with neighboring ranks."""
    return distribute(optimizer, model, "awc", CommunicationType.neighbor_allreduce, num_steps_per_communication)


def DistributedHierarchicalNeighborAllreduceOptimizer(
    optimizer: torch.optim.Optimizer, model: Models, num_steps_per_communication: int = 1
) -> GossipOptimizer:
    """Return a `DistributedAdaptWithCombineOptimizer` that averages parameters with neighboring machines."""
    kind = CommunicationType.hierarchical_neighbor_allreduce
    return distribute(optimizer, model, "awc", kind, num_steps_per_communication)


def DistributedAllreduceOptimizer(
    optimizer: torch.optim.Optimizer, model: Models, num_steps_per_communication: int = 1
) -> GossipOptimizer:
    """Return a `DistributedAdaptWithCombineOptimizer` that averages parameters over all ranks."""
    return distribute(optimizer, model, "awc", CommunicationType.allreduce, num_steps_per_communication)


def DistributedGradientAllreduceOptimizer(
    optimizer: torch.optim.Optimizer, model: Models, num_steps_per_communication: int = 1
) -> GossipOptimizer:
    """Wrap an optimizer so that it averages gradients over all ranks.

    Gradients accumulate for `num_steps_per_communication` backward passes before they are averaged.
    """
    return DistributedOptimizer(
        optimizer,
        named_parameters(model),
        backward_passes_per_step=num_steps_per_communication,
        algorithm="allreduce",
        allreduce_backend="mpi",
    )


def DistributedWinPutOptimizer(
    optimizer: torch.optim.Optimizer,
    model: Models,
    num_steps_per_communication: int = 1,
    window_prefix: str | None = None,
) -> GossipOptimizer:
    """Wrap an optimizer for asynchronous training, in which ranks average in pairs at their own pace (AD-PSGD).

    The optimizer uses the graph that `set_topology` has set at the time of this call. Call its `set_graph` method to
    change the graph. `window_prefix` has no effect, because optimizers never interfere with each other.

    Raises:
        ValueError: If `num_steps_per_communication` is not 1.
    """
    if num_steps_per_communication != 1:
        raise ValueError(
            "num_steps_per_communication must be 1, because the ranks average asynchronously. To average less often, "
            "use algorithm='adpsgd:rate=...'."
        )
    context = operations()
    distributed = DistributedOptimizer(optimizer, named_parameters(model), graph=context.topology, algorithm="adpsgd")
    fingerprint, check_attributes = fingerprint_of(context.topology), distributed.gossip.before_step

    def check(optimizer: GossipOptimizer) -> None:
        check_attributes(optimizer)
        # There is no step in which all ranks could change over together.
        if fingerprint_of(context.topology) != fingerprint:
            raise ValueError(
                "DistributedWinPutOptimizer does not follow set_topology. Call optimizer.set_graph(graph) instead."
            )

    distributed.gossip.before_step = check
    return distributed


def named_parameters(model: Models) -> Iterator[tuple[str, Tensor]]:
    """Yield names and parameters of a model, or of a list of them.

    Raises:
        ValueError: it is something else.
    """
    if isinstance(model, Sequence) and all(isinstance(part, nn.Module) for part in model):
        model = nn.ModuleList(model)
    if not isinstance(model, nn.Module):
        raise ValueError(f"model must be a torch.nn.Module or a list of modules, but got {type(model).__name__}.")
    yield from model.named_parameters()


def distribute(
    optimizer: torch.optim.Optimizer, model: Models, order: str, kind: CommunicationType, period: int
) -> GossipOptimizer:
    """Make an optimizer distributed that averages parameters by one of BlueFog's operations."""
    algorithm = f"dpsgd:order={order}"
    if period != 1:
        algorithm = f"periodic_gossip:period={period},base=({algorithm})"
    follower = GraphFollower(kind, period)
    group_size = "node" if follower.of_machines else None
    distributed = DistributedOptimizer(
        optimizer, named_parameters(model), algorithm=algorithm, graph=follower.graph, group_size=group_size
    )
    settings = {**dict.fromkeys(follower.attributes), "communication_type": kind, "enable_topo_check": False}
    vars(distributed).update(settings)
    check_attributes = FixedAttributes(distributed, but=settings)

    def prepare(optimizer: GossipOptimizer) -> None:
        check_attributes(optimizer)
        follower.follow(optimizer)

    distributed.gossip.before_step = prepare
    return distributed


class GraphFollower:
    """Gives an optimizer the graph that its script asks for in BlueFog's ways.

    Args:
        kind: what it averages by at first.
        period: it does so in every so many steps.

    Attributes:
        of_machines: whether machines average, rather than ranks.
        attributes: those of the optimizer that hold weights.
        graph: what the script has asked for last.
    """

    def __init__(self, kind: CommunicationType, period: int) -> None:
        self._context, self._period = operations(), period
        self._world = self._context.world
        self.of_machines = kind is CommunicationType.hierarchical_neighbor_allreduce
        self._gossip = kind if self.of_machines else CommunicationType.neighbor_allreduce
        self._group_size = ranks_of_node(self._world) if self.of_machines else 1
        self._n = self._world.size // self._group_size
        self._words = MACHINE_WEIGHTS if self.of_machines else RANK_WEIGHTS
        self.attributes = ("self_weight", *self._words[0], *self._words[1])
        self._graphs: dict[int, StaticSchedule] = {}
        self._has_weights = False
        self.graph = self._world.run_collectively(lambda: self._graph_of(kind))

    def follow(self, optimizer: GossipOptimizer) -> None:
        """Set the graph of the step that begins, if it is another; nothing is sent unless there are weights."""
        if (optimizer.gossip.step_count + 1) % self._period:
            return
        settings = vars(optimizer)
        kind = settings["communication_type"]
        graph = self._graph_of(kind)
        if kind is self._gossip and (self._has_weights or any(settings[name] is not None for name in self.attributes)):
            graph = self._graph_of_weights(settings) or graph
        if graph != self.graph:
            optimizer.gossip.methods.set_graph(graph)
            self.graph = graph

    def _graph_of(self, kind: Any) -> str | Topology | StaticSchedule:
        if kind is self._gossip:
            return (self._context.machine_topology or "exponential") if self.of_machines else self._context.topology
        if kind is CommunicationType.allreduce:
            return "complete"
        if kind is CommunicationType.empty and not self.of_machines:
            return self._no_edges
        if isinstance(kind, CommunicationType):
            raise ValueError(
                f"An optimizer cannot change from {self._gossip} to {kind}. Create a new one with "
                f"DistributedAdaptThenCombineOptimizer(optimizer, model, {kind})."
            )
        raise ValueError(f"communication_type must be a member of CommunicationType, but got {kind!r}.")

    @cached_property
    def _no_edges(self) -> StaticSchedule:
        return for_some_steps(MatrixTopology("empty", scipy.sparse.identity(self._n)))

    def _graph_of_weights(self, settings: dict[str, Any]) -> StaticSchedule | None:
        """Return the graph of the weights of all ranks, or None if all have taken theirs back."""
        ranks = self._world

        def parse() -> GivenWeights | None:
            sources, destinations = (one_of(**{word: settings[word] for word in words}) for words in self._words)
            return parse_given_weights(self._n, settings["self_weight"], sources, destinations, self.of_machines)

        given, error, _ = collective_checks.run(parse)
        # One sum names the weights of all ranks, which travel only when they are new.
        numbers = [given is not None or error is not None, collective_checks.digest((ranks.rank, given, error))]
        givers, key = ranks.allreduce_sum(numbers, "compare the weights set on its optimizer (optimizer.step)")
        self._has_weights = givers > 0
        if self._has_weights and key not in self._graphs:
            ranks.raise_collectively(error)
            rows = ranks.allgather(given)
            self._graphs[key] = for_some_steps(ranks.run_collectively(lambda: topology_of(rows, self._group_size)))
            if len(self._graphs) > CACHED_GRAPHS:
                del self._graphs[next(iter(self._graphs))]
        return self._graphs.get(key)


def for_some_steps(topology: Topology) -> StaticSchedule:
    """Return the schedule of a graph that others follow, so that it need not lead to consensus by itself."""
    schedule = StaticSchedule(topology)
    schedule.validated = True
    return schedule
