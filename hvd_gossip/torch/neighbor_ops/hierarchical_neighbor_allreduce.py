"""The weighted average of the means of neighboring machines, under BlueFog's name."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from torch import Tensor

from hvd_gossip.comm.mixers.hierarchical import HierarchicalMixer, ranks_of_node
from hvd_gossip.comm.runtime import world
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.operation_signature import OperationSignature, check_operation
from hvd_gossip.graphs import StaticSchedule, Topology
from hvd_gossip.torch.neighbor_ops.context import fingerprint_of, operations, static_topology
from hvd_gossip.torch.neighbor_ops.neighbor_allreduce import Scales, Weights
from hvd_gossip.torch.neighbor_ops.operands import (
    apply_to_vector,
    check_averageable,
    describe,
    describe_name,
    one_of,
)
from hvd_gossip.torch.neighbor_ops.topology import GivenWeights, parse_given_weights, topology_of

__all__ = ["hierarchical_neighbor_allreduce"]

# Communicators are kept as long as the graph stays the same.
_last: tuple[World, bytes, HierarchicalMixer] | None = None


def hierarchical_neighbor_allreduce(
    tensor: Tensor,
    self_weight: float | None = None,
    neighbor_machine_weights: Weights | None = None,
    send_neighbor_machines: Iterable[int] | None = None,
    enable_topo_check: bool = False,
    name: str | None = None,
    *,
    src_machine_weights: Weights | None = None,
    dst_machine_weights: Scales | None = None,
    graph: Any = None,
) -> Tensor:
    """Return the weighted average of the means of this machine and its neighbors; the tensor stays as it is.

    `y_i = w_a mean_a + sum_b w_ab mean_b` on each rank i of machine a, mean_b that of the ranks of machine b

    Args:
        tensor: any shape, floating-point or complex, the same on every rank.
        self_weight: w_a, the same on all ranks of a machine; given together with src_machine_weights, or neither.
        neighbor_machine_weights: BlueFog's older word for src_machine_weights.
        send_neighbor_machines: its older word for dst_machine_weights.
        enable_topo_check: accepted as BlueFog does; ranks always compare what they ask for.
        name: the same on all ranks.
        src_machine_weights: w_ab by machine; with w_a they sum to 1. Machines are numbered from 0.
        dst_machine_weights: the machines that this one sends to, or by machine a factor of their weight for it.
        graph: of machines, where no weights are given (default: that of `set_machine_topology`).

    Raises:
        ValueError: on every rank, when machines have different numbers of ranks, or an argument is impossible.

    Example:
        >>> import torch, hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> hvd.hierarchical_neighbor_allreduce(torch.ones(2)).tolist()
        [1.0, 1.0]
    """
    ranks = world.current()
    per_machine = ranks_of_node(ranks)
    machines = ranks.size // per_machine

    default = operations().machine_topology or "exponential"

    def parse() -> GivenWeights | None:
        check_averageable(tensor)
        sources = one_of(src_machine_weights=src_machine_weights, neighbor_machine_weights=neighbor_machine_weights)
        destinations = one_of(dst_machine_weights=dst_machine_weights, send_neighbor_machines=send_neighbor_machines)
        return parse_given_weights(machines, self_weight, sources, destinations, of_machines=True)

    rows, graph = ranks.allgather(ranks.run_collectively(parse)), default if graph is None else graph
    topology = ranks.run_collectively(
        lambda: topology_of(rows, per_machine) if any(rows) else static_topology(graph, machines)
    )
    check_operation(
        ranks,
        lambda: OperationSignature(
            f"hierarchical_neighbor_allreduce of {describe(tensor)} on graph {topology.name!r} of machines"
            f"{describe_name(name)}",
            fingerprint_of(topology),
        ),
    )
    mixer = mixer_of(ranks, topology, per_machine)
    mixer.set_round(0, 0)
    return apply_to_vector(tensor, False, lambda vector: mixer.mix([vector]))


def mixer_of(ranks: World, topology: Topology, per_machine: int) -> HierarchicalMixer:
    """Return what averages on a graph of machines: that of the last call, if it was on the same graph."""
    global _last
    key = fingerprint_of(topology)
    if _last is None or _last[0] is not ranks or _last[1] != key:
        if _last is not None and _last[0] is ranks:
            _last[2].free()
        _last = ranks, key, HierarchicalMixer(ranks, StaticSchedule(topology), [per_machine] * topology.n)
    return _last[2]
