"""The cost of an averaging step: bytes, messages and seconds, by a model of the machine.

A message costs its overhead at the sender and at the receiver, and all of them together the latency of their link once.
The ranks of a node share its link to the network, and every link transfers in both directions at the same time:

`t = o max_i(out_i + in_i) + latency + max(inter-node bytes / bandwidth, intra-node bytes / bandwidth)`

Source: Culler et al., LogP: Towards a Realistic Model of Parallel Computation (1993), doi:10.1145/155332.155333.
"""

from __future__ import annotations

import math
from numbers import Real
from typing import NamedTuple

import numpy as np

from hvd_gossip.graphs.analysis.machine import Machine
from hvd_gossip.graphs.topologies.base import Topology, check_topology, edges_of

__all__ = [
    "Cost",
    "gossip_cost",
    "message_size",
    "step_cost",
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
    """Return the cost of a step in which every rank sends all its parameters to each of its out-neighbors.

    Args:
        topology: the graph of the round.
        parameters: the number of parameters of the model.
        machine: the nodes and links.
        bytes_per_parameter: the size of a parameter in a message.
        nodes: the node of each replica, numbers from 0 on, shape [n] (default: replicas follow each other on nodes).

    Raises:
        ValueError: parameters or bytes_per_parameter is not positive and finite, or W has too many weights.

    Example:
        >>> from hvd_gossip.graphs import ring
        >>> gossip_cost(ring(8), 1e6, Machine()).bytes
        8000000.0
    """
    check_topology(topology)
    size = message_size(parameters, bytes_per_parameter)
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
        if isinstance(value, bool) or not isinstance(value, Real) or not 0 < value < math.inf:
            raise ValueError(f"got {name} = {value!r}, expected a finite number above 0")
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
