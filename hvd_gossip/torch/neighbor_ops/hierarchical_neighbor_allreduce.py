"""The weighted average of the means of neighboring machines, under BlueFog's name."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import numpy as np
from torch import Tensor

from hvd_gossip.comm.mixers.hierarchical import HierarchicalMixer, ranks_of_node
from hvd_gossip.comm.runtime import world
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.operation_signature import OperationSignature, check_operation
from hvd_gossip.graphs import MatrixTopology, StaticSchedule, Topology
from hvd_gossip.torch.neighbor_ops.context import fingerprint_of, static_topology
from hvd_gossip.torch.neighbor_ops.neighbor_allreduce import Weights
from hvd_gossip.torch.neighbor_ops.operands import (
    apply_to_vector,
    check_averageable,
    describe,
    describe_name,
    parse_weight,
    parse_weights,
)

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
    graph: Any = "exponential",
) -> Tensor:
    """Return the weighted average of the means of this machine and its neighbors; the tensor stays as it is.

    `y_i = w_a mean_a + sum_b w_ab mean_b` on each rank i of machine a, mean_b that of the ranks of machine b

    Args:
        tensor: any shape, floating-point or complex, the same on every rank.
        self_weight: w_a, the same on all ranks of a machine; given together with neighbor_machine_weights, or neither.
        neighbor_machine_weights: w_ab by machine; with w_a they sum to 1. Machines are numbered from 0.
        send_neighbor_machines: accepted as BlueFog does; it follows from the weights of the others.
        enable_topo_check: accepted as BlueFog does; ranks always compare what they ask for.
        name: the same on all ranks.
        graph: of machines, where no weights are given: a name, a `Topology`, a graph of networkx.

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

    def parse() -> tuple[float, dict[int, float]] | None:
        check_averageable(tensor)
        if (self_weight is None) != (neighbor_machine_weights is None):
            raise ValueError("got one of self_weight and neighbor_machine_weights: give both, or none")
        if self_weight is None:
            return None
        weights = parse_weights("neighbor_machine_weights", neighbor_machine_weights)
        if unknown := [machine for machine in weights if not 0 <= machine < machines]:
            raise ValueError(f"neighbor_machine_weights names machine {unknown[0]}: expected 0 to {machines - 1}")
        return parse_weight("self_weight", self_weight), weights

    rows = ranks.allgather(ranks.run_collectively(parse))[::per_machine]
    topology = ranks.run_collectively(
        lambda: static_topology(graph, machines) if None in rows else topology_of(machines, rows)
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


def topology_of(machines: int, rows: list[tuple[float, dict[int, float]]]) -> Topology:
    """Return the graph of machines with these weights: of each its own, and those of its neighbors."""
    matrix = np.zeros((machines, machines))
    for machine, (own, weights) in enumerate(rows):
        for other, weight in weights.items():
            matrix[machine, other] = weight
        matrix[machine, machine] += own
    return MatrixTopology("of this call", matrix)


def mixer_of(ranks: World, topology: Topology, per_machine: int) -> HierarchicalMixer:
    """Return what averages on a graph of machines: that of the last call, if it was on the same graph."""
    global _last
    key = fingerprint_of(topology)
    if _last is None or _last[0] is not ranks or _last[1] != key:
        if _last is not None and _last[0] is ranks:
            _last[2].free()
        _last = ranks, key, HierarchicalMixer(ranks, StaticSchedule(topology), [per_machine] * topology.n)
    return _last[2]
