"""The weighted average of the means of neighboring machines, under BlueFog's name."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.comm.collectives.matching import check_operation
from hvd_gossip.comm.mixers.base import RankMixer
from hvd_gossip.comm.mixers.neighbor import NeighborMixer
from hvd_gossip.comm.mixers.surviving import SurvivingMixer
from hvd_gossip.comm.runtime import world
from hvd_gossip.comm.runtime.group_size import ranks_of_node
from hvd_gossip.graphs import StaticSchedule, Topology
from hvd_gossip.torch.collective_ops.submission import describe
from hvd_gossip.torch.neighbor_ops.neighbor_allreduce import apply_to_vector, check_averageable, describe_name
from hvd_gossip.torch.neighbor_ops.topology import NeighborContext, fingerprint_of, operations, static_topology
from hvd_gossip.torch.neighbor_ops.weights import (
    GivenWeights,
    Scales,
    Weights,
    one_of,
    parse_given_weights,
    topology_of,
)

__all__ = ["hierarchical_neighbor_allreduce"]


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
    """Average a tensor within each machine, and then with the neighboring machines. The input is not modified.

    Each rank of machine a gets `w_a mean_a + sum_b w_ab mean_b`, where mean_b is the average over machine b.

    Args:
        tensor: A floating-point or complex tensor with the same shape and dtype on every rank.
        self_weight: The weight w_a, identical on all ranks of a machine. Requires `src_machine_weights`.
        neighbor_machine_weights: BlueFog's older name for `src_machine_weights`.
        send_neighbor_machines: BlueFog's older name for `dst_machine_weights`.
        enable_topo_check: Accepted for compatibility with BlueFog. The ranks always check that their calls match.
        name: The name of the operation, identical on all ranks.
        src_machine_weights: The weights w_ab by machine, numbered from 0. Requires `self_weight`, with which they must
            sum to 1.
        dst_machine_weights: The machines to send to, or a dictionary that maps each of them to a factor on the weight
            that it gives to this machine.
        graph: The graph of machines, used if no weights are given. Default: the graph of `set_machine_topology`.

    Raises:
        ValueError: On every rank, if the machines have different numbers of ranks, or an argument is invalid.

    Example:
        >>> import torch, hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> hvd.hierarchical_neighbor_allreduce(torch.ones(2)).tolist()
        [1.0, 1.0]
    """
    ranks = world.current()
    per_machine = ranks_of_node(ranks)
    machines = ranks.size // per_machine
    context = operations()
    default = context.machine_topology or "exponential"

    def parse() -> GivenWeights | None:
        check_averageable(tensor)
        sources = one_of(src_machine_weights=src_machine_weights, neighbor_machine_weights=neighbor_machine_weights)
        destinations = one_of(dst_machine_weights=dst_machine_weights, send_neighbor_machines=send_neighbor_machines)
        return parse_given_weights(machines, self_weight, sources, destinations, of_machines=True)

    rows, graph = ranks.allgather(ranks.run_collectively(parse)), default if graph is None else graph
    topology = ranks.run_collectively(
        lambda: topology_of(rows, per_machine) if any(rows) else static_topology(graph, machines)
    )
    text = f"hierarchical_neighbor_allreduce of {describe(tensor)} on graph {topology.name!r} of machines"
    check_operation(ranks, lambda: text + describe_name(name), fingerprint_of(topology))
    mixer: RankMixer = mixer_of(context, topology, per_machine)
    if ranks.recovery is not None:
        mixer = SurvivingMixer(mixer, ranks.recovery)
    mixer.set_round(0, 0)
    # An inference tensor would have to be copied once more.
    with torch.inference_mode(False):
        result = tensor.detach().clone()
    return apply_to_vector(result, lambda vector: mixer.mix([vector]))


def mixer_of(context: NeighborContext, topology: Topology, per_machine: int) -> NeighborMixer:
    """Return what averages on a graph of machines: that of the last call, if it was on the same graph."""
    key = fingerprint_of(topology)
    if context.machine_mixer is None or context.machine_mixer[0] != key:
        if context.machine_mixer is not None:
            context.machine_mixer[1].free()
        mixer = NeighborMixer(context.world, StaticSchedule(topology), groups=[per_machine] * topology.n)
        context.machine_mixer = key, mixer
    return context.machine_mixer[1]
