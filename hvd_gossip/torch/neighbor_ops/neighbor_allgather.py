"""The tensors of all in-neighbors on each rank, under BlueFog's name."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.comm.collectives import exchanges
from hvd_gossip.comm.collectives.coordinator import Handle
from hvd_gossip.comm.collectives.neighbor_queue import Channel
from hvd_gossip.comm.collectives.operation import Plan
from hvd_gossip.graphs import Row
from hvd_gossip.torch.collective_ops.submission import check_dense, describe_rows
from hvd_gossip.torch.neighbor_ops.topology import NeighborContext, fingerprint_of, operations, static_topology
from hvd_gossip.torch.neighbor_ops.weights import parse_neighbors
from hvd_gossip.utils.accelerator import handed_over
from hvd_gossip.utils.tensors import contiguous_values

__all__ = ["neighbor_allgather", "neighbor_allgather_nonblocking"]


def neighbor_allgather(
    tensor: Tensor,
    *,
    graph: Any = None,
    src_ranks: Iterable[int] | None = None,
    dst_ranks: Iterable[int] | None = None,
    enable_topo_check: bool = True,
    name: str | None = None,
) -> Tensor:
    """Gather a tensor from the in-neighbors and concatenate the results along the first dimension.

    The results are in the order of `src_ranks`, or in rank order if the neighbors come from a graph.

    Args:
        tensor: A tensor of any dtype. Only its first dimension may differ between ranks. A scalar counts as one row.
        graph: A graph name, a `Topology` or a networkx graph. Default: the graph of `set_topology`.
        src_ranks: The ranks to receive from in this call, regardless of the graph. Requires `dst_ranks`.
        dst_ranks: The ranks to send to in this call. Requires `src_ranks`.
        enable_topo_check: Accepted for compatibility with BlueFog. The ranks always check that their calls match.
        name: The name of the operation, identical on all ranks. Unnamed operations are matched by call order.

    Raises:
        ValueError: On every rank, if only one end of an edge lists it, a tensor is not dense, or the dtypes, row shapes
            or graphs differ between ranks.

    Example:
        >>> import torch, hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> len(hvd.neighbor_allgather(torch.ones(2), graph="complete")) == 2 * (hvd.size() - 1)
        True
    """
    return _allgather(tensor, graph, src_ranks, dst_ranks, name, False)


def neighbor_allgather_nonblocking(
    tensor: Tensor,
    *,
    graph: Any = None,
    src_ranks: Iterable[int] | None = None,
    dst_ranks: Iterable[int] | None = None,
    enable_topo_check: bool = True,
    name: str | None = None,
) -> Handle:
    """Start `neighbor_allgather` in the background, and return a handle for `poll` and `synchronize`."""
    return _allgather(tensor, graph, src_ranks, dst_ranks, name, True)


def _allgather(
    tensor: Tensor,
    graph: Any,
    src_ranks: Iterable[int] | None,
    dst_ranks: Iterable[int] | None,
    name: str | None,
    nonblocking: bool,
) -> Any:
    context = operations()

    def prepare() -> Plan:
        check_dense(tensor)
        # The values at the time of the call are sent.
        sent = torch.atleast_1d(contiguous_values(tensor)).to("cpu", copy=nonblocking)
        finish = handed_over(lambda rows: rows.to(tensor.device), [tensor])
        text, rank = f"neighbor_allgather of {describe_rows(tensor)}", context.world.rank
        if src_ranks is not None or dst_ranks is not None:
            row, order = build_row(context, src_ranks, dst_ranks)

            def gather_once(channel: Channel) -> Tensor:
                waiting_for = channel.waiting_for(row.sources.tolist(), "in neighbor_allgather")
                with waiting_for, channel.graphs.of_row(row) as communicator:
                    return exchanges.neighbor_allgather(communicator, sent, order)

            return Plan(f"{text}, on dynamic edges", gather_once, finish, row=row)
        topology = context.topology if graph is None else static_topology(graph, context.world.size)

        def gather(channel: Channel) -> Tensor:
            sources = topology.row(rank).sources.tolist()
            waiting_for = channel.waiting_for(sources, f"in neighbor_allgather on graph {topology.name!r}")
            communicator = channel.graphs[topology]
            with waiting_for:
                return exchanges.neighbor_allgather(communicator, sent, sorted(sources))

        return Plan(f"{text}, on graph {topology.name!r}", gather, finish, fingerprint=fingerprint_of(topology))

    return context.queue.submit("neighbor_allgather", name, prepare, nonblocking)


def build_row(context: NeighborContext, src_ranks: Any, dst_ranks: Any) -> tuple[Row, list[int]]:
    """Return the neighbors that a call names, sorted by rank, and the sources in the order of the call.

    Raises:
        ValueError: only one of the two, or a rank that is no other one.
    """
    if src_ranks is None or dst_ranks is None:
        raise ValueError("src_ranks and dst_ranks must be passed together. Omit both to use the graph's neighbors.")
    order = list(parse_neighbors("src_ranks", src_ranks, context.world))
    sources = np.array(sorted(order), dtype=np.int64)
    destinations = np.array(sorted(parse_neighbors("dst_ranks", dst_ranks, context.world)), dtype=np.int64)
    return Row(0.0, sources, np.zeros(len(sources)), destinations), order
