"""The graphs of ranks and of machines that a script sets, reads, or puts together from weights; BlueFog's names."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np
import scipy

from hvd_gossip.comm.mixers.hierarchical import ranks_of_node
from hvd_gossip.comm.runtime import world
from hvd_gossip.graphs import MatrixTopology, Topology, from_networkx, reweight
from hvd_gossip.graphs.topologies.networkx_view import NetworkxView
from hvd_gossip.torch.neighbor_ops.context import fingerprint_of, operations, static_topology
from hvd_gossip.torch.neighbor_ops.operands import parse_scales, parse_weight, parse_weights

__all__ = [
    "GetRecvWeights",
    "GetSendWeights",
    "GivenWeights",
    "InferDestinationFromSourceRanks",
    "InferSourceFromDestinationRanks",
    "in_neighbor_machine_ranks",
    "in_neighbor_ranks",
    "load_machine_topology",
    "load_topology",
    "out_neighbor_machine_ranks",
    "out_neighbor_ranks",
    "parse_given_weights",
    "set_machine_topology",
    "set_topology",
    "topology_of",
]


def set_topology(graph: Any = "exponential", is_weighted: bool | None = None, *, topology: Any = None) -> bool:
    """Set the graph of neighbor operations that name none, and of BlueFog's optimizers; every rank has to call it.

    Args:
        graph: a name as "ring", a `Topology`, or a graph of networkx.
        is_weighted: False gives a rank and each of its in-neighbors the same weight; otherwise the graph's weights
            count. Left out for a graph of networkx, there is one warning if these are not uniform, as BlueFog's are.
        topology: BlueFog's word for `graph`.

    Returns:
        True, which scripts for BlueFog check.

    Raises:
        ValueError: no graph, or an operation is under way whose handle is held and has not been synchronized.
    """
    context = operations()
    context.topology = common_topology(graph if topology is None else topology, is_weighted, context.world.size)
    return True


def set_machine_topology(topology: Any, is_weighted: bool | None = None) -> bool:
    """Set the graph of machines for hierarchical averages, as `set_topology` does for ranks."""
    context = operations()
    machines = context.world.size // ranks_of_node(context.world)
    context.machine_topology = common_topology(topology, is_weighted, machines)
    return True


def common_topology(graph: Any, is_weighted: bool | None, n: int) -> Topology:
    """Return the graph that a script sets, once all ranks have the same and no operation is under way."""
    import networkx as nx

    context = operations()
    ranks, graph = context.world, "exponential" if graph is None else graph

    def check() -> Topology:
        if context.pending:
            raise ValueError(
                f"{len(context.pending)} operations are under way: synchronize their handles before the graph changes"
            )
        if is_weighted is None or is_weighted:
            return static_topology(graph, n)
        if isinstance(graph, nx.Graph):
            return static_topology(from_networkx(graph, "uniform"), n)
        return reweight(static_topology(graph, n), "uniform")

    topology = ranks.run_collectively(lambda: ranks.warn_on_rank_0(check))
    ranks.check_same("the graph", (topology.name, fingerprint_of(topology)))
    if is_weighted is None and isinstance(graph, nx.Graph) and ranks.rank == 0:
        rows = map(topology.row, range(n))
        if not all(np.allclose(row.source_weights, row.self_weight) for row in rows):
            context.warn_once(
                "the weights of this graph are not uniform, and they count, while BlueFog would average uniformly: "
                "write is_weighted=True to keep them, or is_weighted=False for BlueFog's"
            )
    return topology


def load_topology() -> NetworkxView:
    """Return the graph of `set_topology`: a `Topology` that also reads as a networkx graph with loops."""
    return NetworkxView(operations().topology)


def load_machine_topology() -> NetworkxView:
    """Return the graph of `set_machine_topology` as `load_topology` does; it is exponential until one is set."""
    context = operations()
    return NetworkxView(context.machine_topology or static_topology("exponential", context.world.cross_size))


def in_neighbor_ranks() -> list[int]:
    """Return the ranks that this rank receives from in the graph of `set_topology`."""
    return operations().topology.row(world.current().rank).sources.tolist()


def out_neighbor_ranks() -> list[int]:
    """Return the ranks that this rank sends to in that graph."""
    return operations().topology.row(world.current().rank).destinations.tolist()


def in_neighbor_machine_ranks() -> list[int]:
    """Return the machines that this one receives from in the graph of `set_machine_topology`."""
    return load_machine_topology().row(world.current().cross_rank).sources.tolist()


def out_neighbor_machine_ranks() -> list[int]:
    """Return the machines that this one sends to in that graph."""
    return load_machine_topology().row(world.current().cross_rank).destinations.tolist()


def GetRecvWeights(topo: Any, rank: int) -> tuple[float, dict[int, float]]:
    """Return the weight that a rank gives to itself, and those that it gives to its in-neighbors.

    Args:
        topo: a `Topology`, or a graph of networkx, in which a rank without a loop keeps what is missing to 1.
        rank: the receiver.

    Example:
        >>> from hvd_gossip.graphs import ring
        >>> GetRecvWeights(ring(2).to_networkx(), 0)
        (0.5, {1: 0.5})
    """
    row = (topo if isinstance(topo, Topology) else from_networkx(topo)).row(rank)
    return float(row.self_weight), dict(zip(row.sources.tolist(), row.source_weights.tolist(), strict=True))


def GetSendWeights(topo: Any, rank: int) -> tuple[float, dict[int, float]]:
    """Return the weight that a rank gives to itself, and those that its out-neighbors give to it."""
    topology = topo if isinstance(topo, Topology) else from_networkx(topo)
    row = topology.row(rank)
    weights = {other: GetRecvWeights(topology, other)[1][rank] for other in row.destinations.tolist()}
    return float(row.self_weight), weights


def InferSourceFromDestinationRanks(dst_ranks: Iterable[int], construct_adjacency_matrix: bool = False) -> Any:
    """Return the ranks that name this one as a destination; every rank has to call it.

    Args:
        dst_ranks: the ranks that this one sends to.
        construct_adjacency_matrix: whether uniform weights are returned too, as an array in which [j, i] is the
            weight that i gives to j.

    Raises:
        ValueError: on every rank, when one names something else than other ranks.
    """
    return other_ends("dst_ranks", dst_ranks, construct_adjacency_matrix)


def InferDestinationFromSourceRanks(src_ranks: Iterable[int], construct_adjacency_matrix: bool = False) -> Any:
    """Return the ranks that name this one as a source; the counterpart of `InferSourceFromDestinationRanks`."""
    return other_ends("src_ranks", src_ranks, construct_adjacency_matrix)


def other_ends(name: str, neighbors: Iterable[int], with_matrix: bool) -> Any:
    """Return the ranks that have this one among their neighbors, and uniform weights if they are asked for."""
    ranks = world.current()

    def parse() -> list[int]:
        others = list(parse_scales(name, neighbors))
        if odd := [other for other in others if other == ranks.rank or not 0 <= other < ranks.size]:
            raise ValueError(f"{name} names rank {odd[0]}: expected other ranks of 0 to {ranks.size - 1}")
        return others

    named = ranks.allgather(ranks.run_collectively(parse))
    found = [rank for rank, others in enumerate(named) if ranks.rank in others]
    if not with_matrix:
        return found
    edges = np.array([np.isin(range(ranks.size), [rank, *others]) for rank, others in enumerate(named)])
    edges = edges if name == "dst_ranks" else edges.T
    return found, edges / edges.sum(axis=0)


class GivenWeights(NamedTuple):
    """The weights that a script gives for one rank or machine.

    Attributes:
        own: of itself.
        sources: of what it receives.
        destinations: factors of what it sends; None leaves it to the others to name their sources.
    """

    own: float
    sources: dict[int, float]
    destinations: dict[int, float] | None


def parse_given_weights(
    n: int, self_weight: Any, sources: Any, destinations: Any, of_machines: bool
) -> GivenWeights | None:
    """Return the weights that are given for one of n ranks or machines, or None if there are none.

    Raises:
        ValueError: some are missing, are no numbers, or belong to nobody.
    """
    if self_weight is None and sources is None and destinations is None:
        return None
    unit, word = ("machine", "machine_weights") if of_machines else ("rank", "weights")
    if self_weight is None or sources is None:
        raise ValueError(f"got weights without self_weight or src_{word}: give both, or none")
    given = GivenWeights(
        parse_weight("self_weight", self_weight),
        parse_weights(f"src_{word}", sources),
        None if destinations is None else parse_scales(f"dst_{word}", destinations),
    )
    for side, others in (("src", given.sources), ("dst", given.destinations or {})):
        if unknown := [other for other in others if not 0 <= other < n]:
            raise ValueError(f"{side}_{word} names {unit} {unknown[0]}: expected 0 to {n - 1}")
    return given


def topology_of(by_rank: Sequence[GivenWeights | None], group_size: int) -> Topology:
    """Return the graph of the weights that all ranks have given, each for its group of so many ranks.

    Raises:
        ValueError: a rank has given none, the ranks of a group differ, only one end names an edge, or the weights are
            not those of an average.
    """
    if None in by_rank:
        raise ValueError(f"rank {by_rank.index(None)} has no weights, but others have: give them on all ranks, or none")
    rows = [given for given in by_rank[::group_size] if given]
    if odd := [rank for rank, given in enumerate(by_rank) if given != rows[rank // group_size]]:
        raise ValueError(f"rank {odd[0]} has other weights than the first rank of its machine: give them the same")
    matrix = scipy.sparse.dok_array((len(rows), len(rows)))
    for i, row in enumerate(rows):
        if lost := [other for other in row.destinations or () if i not in rows[other].sources]:
            raise ValueError(f"edge {i} -> {lost[0]} is listed by its sender alone: name it at both ends")
        matrix[i, i] = row.own
        for j, weight in row.sources.items():
            scales = rows[j].destinations
            if i != j and scales is not None and i not in scales:
                raise ValueError(f"edge {j} -> {i} is listed by its receiver alone: name it at both ends")
            matrix[i, j] += weight * (scales or {}).get(i, 1.0)
    try:
        return MatrixTopology("of the given weights", matrix)
    except ValueError as error:
        raise ValueError(
            f"{error}; for other weights than those of an average call neighbor_allreduce, or write "
            "DistributedOptimizer(optimizer, graph=..., algorithm='push_sum')"
        ) from None
