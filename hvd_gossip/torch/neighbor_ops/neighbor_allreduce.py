"""The weighted average of a tensor with those of the neighbors, or of one other rank, under BlueFog's names."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.comm.collectives.coordinator import Handle
from hvd_gossip.comm.collectives.neighbor_queue import Channel
from hvd_gossip.comm.collectives.operation import Plan
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.graphs import Row, Topology
from hvd_gossip.mixing.dtypes import accumulation_dtype, is_inexact
from hvd_gossip.torch.collective_ops.submission import check_dense, describe, overwrite
from hvd_gossip.torch.neighbor_ops.topology import fingerprint_of, operations, static_topology
from hvd_gossip.torch.neighbor_ops.weights import (
    Scales,
    Weights,
    parse_neighbors,
    parse_rank,
    parse_weight,
    parse_weights,
)
from hvd_gossip.torch.replacements import refuses_keywords
from hvd_gossip.utils.accelerator import handed_over
from hvd_gossip.utils.tensors import contiguous_values

__all__ = [
    "apply_to_vector",
    "check_averageable",
    "describe_name",
    "neighbor_allreduce",
    "neighbor_allreduce_",
    "neighbor_allreduce_nonblocking",
    "neighbor_allreduce_nonblocking_",
    "pair_gossip",
    "pair_gossip_",
    "pair_gossip_nonblocking",
]


@refuses_keywords
def neighbor_allreduce(
    tensor: Tensor,
    *,
    graph: Any = None,
    self_weight: float | None = None,
    src_weights: Weights | None = None,
    dst_weights: Scales | None = None,
    enable_topo_check: bool = True,
    name: str | None = None,
) -> Tensor:
    """Return the weighted average of a tensor and the neighbors' tensors. The input is not modified.

    Rank i gets `y_i = w_i x_i + sum_j r_ij s_ji x_j`. Sums are computed in at least float32.

    A dense ring lattice :ref:`travels in slices <ada:Dense graphs travel in slices>`, unless a rank passes its own
    weights or `enable_topo_check` is off.

    Args:
        tensor: A floating-point or complex tensor with the same shape and dtype on every rank.
        graph: A graph name, a `Topology` or a networkx graph. Default: the graph of `set_topology`.
        self_weight: The weight w_i. Pass it together with `src_weights`, or omit both to use the graph's weights.
        src_weights: A dictionary that maps each source rank j to r_ij.
        dst_weights: A dictionary that maps each destination rank j to s_ij, or a list of destinations with s = 1. If it
            is given, `src_weights` and `dst_weights` define the edges, regardless of the graph.
        enable_topo_check: Whether the ranks first check that their calls match, which costs one small allreduce.
        name: The name of the operation, identical on all ranks. Unnamed operations are matched by call order.

    Raises:
        ValueError: On every rank, if the arguments contradict each other or the graph, only one end of an edge lists
            it, or the dtypes, shapes or graphs differ between ranks. The nonblocking forms raise the error in
            `synchronize`.

    Example:
        >>> import torch, hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> hvd.neighbor_allreduce(torch.ones(2), graph="ring").tolist()
        [1.0, 1.0]
    """
    return _allreduce(tensor, False, False, graph, self_weight, src_weights, dst_weights, enable_topo_check, name)


@refuses_keywords
def neighbor_allreduce_(
    tensor: Tensor,
    *,
    graph: Any = None,
    self_weight: float | None = None,
    src_weights: Weights | None = None,
    dst_weights: Scales | None = None,
    enable_topo_check: bool = True,
    name: str | None = None,
) -> Tensor:
    """Apply `neighbor_allreduce` in place and return the tensor."""
    return _allreduce(tensor, True, False, graph, self_weight, src_weights, dst_weights, enable_topo_check, name)


@refuses_keywords
def neighbor_allreduce_nonblocking(
    tensor: Tensor,
    *,
    graph: Any = None,
    self_weight: float | None = None,
    src_weights: Weights | None = None,
    dst_weights: Scales | None = None,
    enable_topo_check: bool = True,
    name: str | None = None,
) -> Handle:
    """Start `neighbor_allreduce` in the background, and return a handle for `poll` and `synchronize`."""
    return _allreduce(tensor, False, True, graph, self_weight, src_weights, dst_weights, enable_topo_check, name)


@refuses_keywords
def neighbor_allreduce_nonblocking_(
    tensor: Tensor,
    *,
    graph: Any = None,
    self_weight: float | None = None,
    src_weights: Weights | None = None,
    dst_weights: Scales | None = None,
    enable_topo_check: bool = True,
    name: str | None = None,
) -> Handle:
    """Start `neighbor_allreduce_` in the background. Do not use the tensor until `synchronize` returns it."""
    return _allreduce(tensor, True, True, graph, self_weight, src_weights, dst_weights, enable_topo_check, name)


def _allreduce(
    tensor: Tensor,
    in_place: bool,
    nonblocking: bool,
    graph: Any,
    self_weight: float | None,
    src_weights: Weights | None,
    dst_weights: Scales | None,
    enable_topo_check: bool,
    name: str | None,
) -> Any:
    context, is_dynamic = operations(), dst_weights is not None
    world = context.world

    def prepare() -> Plan:
        check_averageable(tensor, in_place)
        scales = parse_neighbors("dst_weights", dst_weights, world) if is_dynamic else {}
        topology = context.topology if graph is None else static_topology(graph, world.size)
        row = build_row(world, topology, self_weight, src_weights, is_dynamic, scales)

        def average(channel: Channel, vector: Tensor) -> None:
            sources = row.sources.tolist()
            if is_dynamic:
                with channel.waiting_for(sources, "in neighbor_allreduce"):
                    channel.dynamic.average(row, vector, scales)
                return
            place = f"in neighbor_allreduce on graph {topology.name!r}"
            if enable_topo_check and topology.lattice and all_use_graph_weights(channel, src_weights):
                channel.slices.prepare(topology, row)
                with channel.waiting_for(channel.slices.peers, place):
                    channel.slices.average([vector], [vector])
            else:
                with channel.waiting_for(sources, place):
                    channel.average.average(channel.graphs[topology], row, vector)

        where = "dynamic edges" if is_dynamic else f"graph {topology.name!r}"
        text = f"neighbor_allreduce of {describe(tensor)} on {where}"
        act = averaging(tensor, in_place, average)
        return Plan(text, act, row=row) if is_dynamic else Plan(text, act, fingerprint=fingerprint_of(topology))

    return context.queue.submit("neighbor_allreduce", name, prepare, nonblocking, enable_topo_check)


def all_use_graph_weights(channel: Channel, src_weights: Weights | None) -> bool:
    """Return whether no rank has passed weights of its own, which the owner of a slice would not know."""
    return not any(channel.checks.allreduce_sum([src_weights is not None], "begin neighbor_allreduce"))


def build_row(
    world: World,
    topology: Topology,
    self_weight: float | None,
    src_weights: Weights | None,
    is_dynamic: bool,
    scales: Weights,
) -> Row:
    """Return this rank's neighbors and weights: the graph's, or those that the call names.

    Raises:
        ValueError: only one of self_weight and src_weights, or a rank that is no neighbor.
    """
    if (self_weight is None) != (src_weights is None):
        raise ValueError("self_weight and src_weights must be passed together. Omit both to use the graph's weights.")
    if is_dynamic and src_weights is None:
        raise ValueError("dst_weights also requires self_weight and src_weights.")
    row = topology.row(world.rank)
    if src_weights is None or self_weight is None:
        return row
    own, by_source = parse_weight("self_weight", self_weight), parse_weights("src_weights", src_weights)
    allowed = set(range(world.size)) - {world.rank} if is_dynamic else set(row.sources.tolist())
    if unknown := sorted(set(by_source) - allowed):
        raise ValueError(f"src_weights may only contain the ranks {sorted(allowed)}, but got rank {unknown[0]}.")
    sources = np.array(sorted(by_source) if is_dynamic else row.sources.tolist(), dtype=np.int64)
    weights = np.array([by_source.get(source, 0.0) for source in sources.tolist()])
    destinations = np.array(sorted(scales), dtype=np.int64) if is_dynamic else row.destinations
    return Row(own, sources, weights, destinations)


def pair_gossip(
    tensor: Tensor,
    target_rank: int,
    self_weight: float = 0.5,
    pair_weight: float = 0.5,
    name: str | None = None,
) -> Tensor:
    """Return the weighted average of a tensor with that of one other rank. Only these two ranks make the call.

    Rank i with partner j gets `y_i = w x_i + v x_j`.

    Args:
        tensor: A floating-point or complex tensor with the same shape and dtype on both ranks.
        target_rank: The other rank.
        self_weight: The weight w of this rank's tensor.
        pair_weight: The weight v of the other rank's tensor.
        name: The name of the operation, identical on both ranks.

    Raises:
        ValueError: If `target_rank` is not another rank. Also on both ranks, if a tensor is not supported, or the
            dtypes or shapes differ.
    """
    return _gossip(tensor, target_rank, self_weight, pair_weight, False, False, name)


def pair_gossip_(tensor: Tensor, target_rank: int, self_weight: float = 0.5, pair_weight: float = 0.5) -> Tensor:
    """Apply `pair_gossip` in place and return the tensor."""
    return _gossip(tensor, target_rank, self_weight, pair_weight, True, False)


def pair_gossip_nonblocking(
    tensor: Tensor, target_rank: int, self_weight: float = 0.5, pair_weight: float = 0.5
) -> Handle:
    """Start `pair_gossip` in the background, and return a handle for `poll` and `synchronize`."""
    return _gossip(tensor, target_rank, self_weight, pair_weight, False, True)


def _gossip(
    tensor: Tensor,
    target_rank: int,
    self_weight: float,
    pair_weight: float,
    in_place: bool,
    nonblocking: bool,
    name: str | None = None,
) -> Any:
    context = operations()
    world, peer = context.world, parse_rank("target_rank", target_rank)
    if peer == world.rank or not 0 <= peer < world.size:
        raise ValueError(
            f"target_rank must be another rank between 0 and {world.size - 1}, but got {peer} on rank {world.rank}."
        )

    def prepare() -> Plan:
        check_averageable(tensor, in_place)
        own, other = parse_weight("self_weight", self_weight), parse_weight("pair_weight", pair_weight)
        row = Row(own, np.array([peer]), np.array([other]), np.array([peer]))
        text = f"pair_gossip of {describe(tensor)}{describe_name(name)}"
        return Plan(text, averaging(tensor, in_place, lambda pair, vector: pair.average(row, vector, tag=1)))

    return context.queue.submit_pair("pair_gossip", peer, prepare, nonblocking)


def averaging(tensor: Tensor, in_place: bool, average: Callable[[Any, Tensor], None]) -> Callable[[Any], Tensor]:
    """Return the act of a plan that calls `average(transport, vector)` with the values that a tensor has now."""
    result = tensor if in_place else tensor.detach().clone()
    return handed_over(lambda transport: apply_to_vector(result, partial(average, transport)), [result])


def check_averageable(tensor: Any, in_place: bool = False) -> None:
    """Check that a tensor can be averaged.

    Raises:
        ValueError: it has no floating-point or complex numbers, or cannot be written in place.
    """
    check_dense(tensor, in_place)
    if not is_inexact(tensor):
        raise ValueError(
            f"Expected a floating-point or complex tensor, but got {tensor.dtype}. Convert it with float()."
        )


def describe_name(name: str | None) -> str:
    """Return the name of an operation as it follows its description; nothing if it has none."""
    return "" if name is None else f", name {name!r}"


def apply_to_vector(tensor: Tensor, function: Callable[[Tensor], None]) -> Tensor:
    """Let a function change a tensor as a flat vector, and return the tensor."""
    if torch.is_inference_mode_enabled():
        # The function may keep buffers for later calls, which could not write to inference tensors.
        with torch.inference_mode(False):
            return apply_to_vector(tensor, function)
    out = tensor.detach()
    values = contiguous_values(out)
    if values.element_size() == 1 or values.dtype == torch.complex32:
        # The kernels know neither 8-bit floats nor complex numbers of half precision.
        values = values.to(accumulation_dtype(values.dtype))
    elif values.is_inference():
        values = values.clone()
    function(values.as_strided((values.numel(),), (1,)))
    if values.data_ptr() != out.data_ptr():
        overwrite(out, values)
    return tensor
