"""The cost of an averaging step: bytes, messages and seconds, by a model of the machine.

A message costs its overhead at the sender and at the receiver, and all of them together the latency of their link once.
The ranks of a node share its link to the network, and every link transfers in both directions at the same time:

`t = o max_i(out_i + in_i) + latency + max(inter-node bytes / bandwidth, intra-node bytes / bandwidth)`

The members of a clique send slices in two phases, `2 (g - 1)/g` of the parameters each, and the latency counts twice.
So do the g members of a block of a dense lattice. In a third phase, they send `k/g` to the adjacent blocks.

Source: Culler et al., LogP: Towards a Realistic Model of Parallel Computation (1993), doi:10.1145/155332.155333;
Rabenseifner, Optimization of Collective Reduction Operations (2004), doi:10.1007/978-3-540-24685-5_1 (allreduce).
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from hvd_gossip.graphs.analysis.machine import Machine
from hvd_gossip.graphs.analysis.placement import place
from hvd_gossip.graphs.schedules import Schedule, as_schedule, distinct_topologies
from hvd_gossip.graphs.topologies.base import Topology, check_topology, edges_of
from hvd_gossip.graphs.topologies.cliques import Cliques
from hvd_gossip.graphs.topologies.derived import GroupMeans, sliced_cliques
from hvd_gossip.graphs.topologies.lattices import Lattice, halo_messages
from hvd_gossip.utils.option_checks import check_number

__all__ = [
    "Cost",
    "allreduce_seconds",
    "edge_cost",
    "gossip_cost",
    "group_cost",
    "message_size",
    "ring_allreduce_cost",
    "schedule_cost",
    "sends_slices",
    "staged_mean_seconds",
    "tree_allreduce_cost",
]


class Cost(NamedTuple):
    """The cost of one averaging step.

    Attributes:
        bytes: the bytes that the busiest rank sends.
        messages: the number of messages that it sends.
        link_bytes: the bytes that pass the busiest link in one direction.
        link: where this link is, "inside a node" or "between nodes".
        seconds: the duration of the step.
        limit: the largest part of it, in words.
    """

    bytes: float
    messages: float
    link_bytes: float
    link: str
    seconds: float
    limit: str


def gossip_cost(
    topology: Topology,
    parameters: float,
    machine: Machine,
    bytes_per_parameter: float = 4,
    nodes: np.ndarray | None = None,
) -> Cost:
    """Return the cost of a step on a graph.

    A rank sends all its parameters to each of its out-neighbors, except in cliques, dense lattices and groups, which
    send slices.

    Args:
        topology: the graph of the round.
        parameters: the number of parameters of the model.
        machine: the nodes and links.
        bytes_per_parameter: the size of a parameter in a message; 2 stands for float32 that is compressed to 16 bits.
        nodes: the node of each replica, numbers from 0 on, shape [n] (default: replicas follow each other on nodes).

    Raises:
        ValueError: parameters or bytes_per_parameter is not positive and finite, or W has too many weights.

    Example:
        >>> from hvd_gossip.graphs import complete, ring
        >>> gossip_cost(ring(8), 1e6, Machine()).bytes, gossip_cost(complete(8), 1e6, Machine()).bytes
        (8000000.0, 7000000.0)
    """
    check_topology(topology)
    size = message_size(parameters, bytes_per_parameter)
    if nodes is None:
        nodes = np.arange(topology.n) // machine.ranks_per_node
    is_compressed = bytes_per_parameter == 2
    full_size = 2 * size if is_compressed else size
    if isinstance(topology, GroupMeans):
        groups = Cliques(topology.groups)
        inside = clique_cost(groups, 2 * full_size, machine, nodes)
        nodes_of_groups = np.array(topology.nodes_of_groups(tuple(nodes.tolist())))
        between = gossip_cost(topology.between, parameters, machine, bytes_per_parameter, nodes_of_groups)
        return cost_in_turn(inside, between, int(groups.sizes.min()))
    if cliques := sliced_cliques(topology, is_compressed, tuple(nodes.tolist())):
        if topology.lattice and cliques.largest < topology.n:
            return lattice_cost(topology.lattice, cliques, size, full_size, machine, nodes)
        return clique_cost(cliques, size + full_size, machine, nodes)
    return edge_cost(topology, size, machine, nodes)


def sends_slices(topology: Topology) -> bool:
    """Return whether ranks may send less on a graph than all parameters along each edge."""
    return isinstance(topology, GroupMeans) or topology.lattice is not None or topology.cliques is not None


def clique_cost(cliques: Cliques, size: float, machine: Machine, nodes: np.ndarray) -> Cost:
    """Return the cost of a reduce-scatter and an allgather in each clique.

    Args:
        cliques: of the ranks.
        size: the bytes of all slices as they are scattered, plus their bytes as they are gathered.
        machine: the nodes and links.
        nodes: the node of each rank, numbers from 0 on, shape [n].
    """
    intra_bytes, inter_bytes = clique_bytes(cliques, size, nodes)
    peers = cliques.largest - 1
    sent_bytes = size * peers / cliques.largest
    link_bytes = float(intra_bytes.max()), float(np.bincount(nodes, inter_bytes).max())
    return step_cost(sent_bytes, 2.0 * peers, 4 * peers, *link_bytes, machine, latencies=2)


def clique_bytes(cliques: Cliques, size: float, nodes: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return what each rank sends to the members of its clique on its own node, and to those on other nodes."""
    near = Cliques(cliques.labels * (int(nodes.max()) + 1) + nodes).sizes
    bytes_per_peer = size / cliques.sizes
    return (near - 1) * bytes_per_peer, (cliques.sizes - near) * bytes_per_peer


def lattice_cost(
    lattice: Lattice, blocks: Cliques, size: float, returned_size: float, machine: Machine, nodes: np.ndarray
) -> Cost:
    """Return the cost of a lattice of several blocks, which scatter `size` bytes and gather `returned_size`."""
    intra_bytes, inter_bytes = clique_bytes(blocks, size + returned_size, nodes)
    firsts = blocks.starts[:-1]
    # Adjacent blocks share a node only if both lie within it.
    follows_border = nodes[firsts] != nodes[firsts - 1]
    for rows, leaves_node in ((lattice.after, follows_border), (lattice.before, np.roll(follows_border, -1))):
        halo_bytes = rows * size / blocks.sizes
        inter_bytes += halo_bytes * leaves_node[blocks.labels]
        intra_bytes += halo_bytes * ~leaves_node[blocks.labels]
    sent_bytes = float((intra_bytes + inter_bytes).max())
    messages = float((2 * (blocks.sizes - 1) + halo_messages(lattice, blocks)).max())
    link_bytes = float(intra_bytes.max()), float(np.bincount(nodes, inter_bytes).max())
    return step_cost(sent_bytes, messages, 2 * messages, *link_bytes, machine, latencies=3)


def staged_mean_seconds(n: int, stages: Sequence[Sequence[Sequence[int]]], size: float, machine: Machine) -> float:
    """Return the duration of a mean in which the owners of the same slice form the groups of the next stage.

    Args:
        n: the number of ranks.
        stages: the groups of each stage, whose members are ranks at first, and then groups of the previous stage.
        size: the bytes of the whole vector.
        machine: the nodes and links.
    """
    nodes = np.arange(n) // machine.ranks_per_node
    # Each row has the ranks that hold one slice of all inputs of the stage.
    holders = np.arange(n)[None]
    seconds = 0.0
    for groups in stages:
        labels = np.arange(n)
        for group in groups:
            labels[holders[:, group]] = holders[:, group[:1]]
        seconds += clique_cost(Cliques(labels), 2 * size / len(holders), machine, nodes).seconds
        owners = min(map(len, groups))
        holders = np.concatenate([holders[:, [group[place] for group in groups]] for place in range(owners)])
    return seconds


def edge_cost(topology: Topology, size: float, machine: Machine, nodes: np.ndarray | None = None) -> Cost:
    """Return the cost of a message of `size` bytes along each edge; the other arguments are those of `gossip_cost`."""
    destinations, sources = edges_of(topology.full_matrix())
    if nodes is None:
        nodes = np.arange(topology.n) // machine.ranks_per_node
    is_intra = nodes[sources] == nodes[destinations]

    def max_bytes(index: np.ndarray, count: int) -> float:
        return size * float(np.bincount(index, minlength=count).max(initial=0))

    intra_bytes = max(max_bytes(ranks[is_intra], topology.n) for ranks in (sources, destinations))
    inter_bytes = max(max_bytes(nodes[ranks[~is_intra]], int(nodes.max()) + 1) for ranks in (sources, destinations))
    sent = np.bincount(sources, minlength=topology.n)
    handled = int((sent + np.bincount(destinations, minlength=topology.n)).max(initial=0))
    return step_cost(size * float(sent.max()), float(sent.max()), handled, intra_bytes, inter_bytes, machine)


def message_size(parameters: float, bytes_per_parameter: float) -> float:
    """Return the size in bytes of a message with all parameters.

    Raises:
        ValueError: parameters or bytes_per_parameter is not positive and finite.
    """
    for name, value in (("parameters", parameters), ("bytes_per_parameter", bytes_per_parameter)):
        check_number(name, value, lambda x: 0 < x < math.inf, "a finite number above 0")
    return float(parameters * bytes_per_parameter)


def step_cost(
    sent_bytes: float,
    messages: float,
    handled: float,
    intra_bytes: float,
    inter_bytes: float,
    machine: Machine,
    latencies: float = 1,
) -> Cost:
    """Return the cost of a step from its parts.

    Args:
        sent_bytes: the bytes that the busiest rank sends.
        messages: the number of messages that it sends.
        handled: the largest number of messages that a rank sends and receives.
        intra_bytes: the bytes that pass the busiest link inside a node in one direction.
        inter_bytes: the bytes that pass the busiest link of a node to the network in one direction.
        machine: the nodes and links.
        latencies: how often the latency passes.
    """
    intra, inter = machine.intra_node, machine.inter_node
    used = [link for link, load in ((intra, intra_bytes), (inter, inter_bytes)) if load]
    parts = {
        "message overhead": handled * max((link.overhead for link in used), default=0.0),
        "latency": latencies * max((link.latency for link in used), default=0.0),
        "bandwidth inside nodes": intra_bytes / intra.bandwidth,
        "bandwidth between nodes": inter_bytes / inter.bandwidth,
    }
    transfer = max(parts["bandwidth inside nodes"], parts["bandwidth between nodes"])
    inter_is_busiest = inter_bytes / inter.bandwidth >= intra_bytes / intra.bandwidth
    return Cost(
        bytes=sent_bytes,
        messages=messages,
        link_bytes=inter_bytes if inter_is_busiest else intra_bytes,
        link="between nodes" if inter_is_busiest else "inside a node",
        seconds=parts["message overhead"] + parts["latency"] + transfer,
        limit=max(parts, key=lambda name: parts[name]) if used else "nothing is sent",
    )


def ring_allreduce_cost(n: int, parameters: float, machine: Machine, bytes_per_parameter: float = 4) -> Cost:
    r"""Return the cost of a ring allreduce: reduce-scatter and allgather in `2 (n - 1)` messages of 1/n of the size.

    `t = 2 (n - 1) (latency + 2 o) + 2 (n - 1)/n bytes / bandwidth`.

    Args:
        n: the number of ranks.
        parameters: the number of parameters of the model.
        machine: the nodes and links.
        bytes_per_parameter: the size of a parameter in a message.

    Example:
        >>> ring_allreduce_cost(4, 1e6, Machine()).bytes
        6000000.0
    """
    messages = 2.0 * (n - 1)
    sent_bytes = messages / n * message_size(parameters, bytes_per_parameter)
    has_several_nodes = n > machine.ranks_per_node
    intra_bytes = sent_bytes if machine.ranks_per_node > 1 or not has_several_nodes else 0.0
    inter_bytes = sent_bytes if has_several_nodes else 0.0
    return step_cost(sent_bytes, messages, 2 * messages, intra_bytes, inter_bytes, machine, latencies=messages)


def tree_allreduce_cost(n: int, parameters: float, machine: Machine, bytes_per_parameter: float = 4) -> Cost:
    r"""Return the cost of a tree allreduce: a reduction to one rank and a broadcast, in each node and between nodes.

    It takes `2 (ceil(log2 g) + ceil(log2 m))` consecutive messages with all parameters, for m nodes of g ranks.

    Args:
        n: the number of ranks.
        parameters: the number of parameters of the model.
        machine: the nodes and links.
        bytes_per_parameter: the size of a parameter in a message.

    Example:
        >>> tree_allreduce_cost(8, 1e6, Machine()).messages
        3.0
    """
    size = message_size(parameters, bytes_per_parameter)
    intra_depth = float((min(n, machine.ranks_per_node) - 1).bit_length())
    inter_depth = float((-(-n // machine.ranks_per_node) - 1).bit_length())
    depth, intra_bytes, inter_bytes = intra_depth + inter_depth, 2 * intra_depth * size, 2 * inter_depth * size
    cost = step_cost(depth * size, depth, 4 * depth, intra_bytes, inter_bytes, machine, latencies=2 * depth)
    # Messages inside and between nodes follow each other, so that their times are added, unlike those of gossip.
    intra_time, inter_time = intra_bytes / machine.intra_node.bandwidth, inter_bytes / machine.inter_node.bandwidth
    return cost._replace(seconds=cost.seconds - max(intra_time, inter_time) + (intra_time + inter_time))


def allreduce_seconds(n: int, parameters: float, machine: Machine, bytes_per_parameter: float) -> float:
    """Return the duration of an allreduce over a ring or a tree, whichever is faster."""
    costs = (ring_allreduce_cost, tree_allreduce_cost)
    return min(cost(n, parameters, machine, bytes_per_parameter).seconds for cost in costs)


def group_cost(
    topology: Topology, group_size: int, parameters: float, machine: Machine, bytes_per_parameter: float = 4
) -> Cost:
    """Return the cost of a step in which groups of ranks average inside, and then exchange one model with neighbors.

    Args:
        topology: the graph of the groups.
        group_size: the number of ranks of a group, which share a node.
        parameters: the number of parameters of the model.
        machine: the nodes and links.
        bytes_per_parameter: the size of a parameter in a message.

    Raises:
        ValueError: as for `gossip_cost`.
    """
    groups = replace(machine, ranks_per_node=max(1, machine.ranks_per_node // group_size))
    between = gossip_cost(topology, parameters, groups, bytes_per_parameter)
    if group_size == 1:
        return between
    inside = ring_allreduce_cost(group_size, parameters, machine, bytes_per_parameter)
    return cost_in_turn(inside, between, group_size)


def cost_in_turn(inside: Cost, between: Cost, slices: int) -> Cost:
    """Return the cost of an average inside of groups and one between them, which so many ranks of a group share."""
    slowest = max(inside, between, key=lambda cost: cost.seconds)
    return slowest._replace(
        bytes=inside.bytes + between.bytes / slices,
        messages=inside.messages + between.messages,
        seconds=inside.seconds + between.seconds,
    )


def schedule_cost(
    schedule: Topology | Schedule,
    parameters: float,
    machine: Machine,
    bytes_per_parameter: float = 4,
    group_size: int = 1,
) -> Cost:
    """Return the mean cost of a step over a period, or over the first 32 rounds of a schedule without one.

    The busiest link is that of the most expensive round. Replicas are placed on nodes as `place` does it.

    Args:
        schedule: a schedule or a topology, of replicas or of groups of them.
        parameters: the number of parameters of the model.
        machine: the nodes and links.
        bytes_per_parameter: the size of a parameter in a message.
        group_size: the number of ranks of a group.

    Raises:
        ValueError: as for `gossip_cost`.
    """
    topologies, counts = zip(*distinct_topologies(as_schedule(schedule)), strict=True)
    if group_size > 1:
        costs = [group_cost(graph, group_size, parameters, machine, bytes_per_parameter) for graph in topologies]
    else:
        nodes = np.arange(schedule.n) // machine.ranks_per_node
        nodes = nodes[place(schedule, nodes)]
        costs = [gossip_cost(graph, parameters, machine, bytes_per_parameter, nodes) for graph in topologies]
    most_expensive = max(costs, key=lambda cost: cost.seconds)
    values = [(cost.bytes, cost.messages, cost.seconds) for cost in costs]
    sent_bytes, messages, seconds = np.average(values, axis=0, weights=counts).tolist()
    return most_expensive._replace(bytes=sent_bytes, messages=messages, seconds=seconds)
