"""The graphs of ranks and of machines that a script sets and reads, under BlueFog's names."""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from typing import Any

import numpy as np

from hvd_gossip.comm.collectives.neighbor_queue import NeighborQueue
from hvd_gossip.comm.mixers.neighbor import NeighborMixer
from hvd_gossip.comm.runtime import world
from hvd_gossip.comm.runtime.group_size import ranks_of_node
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.graphs import Topology, from_networkx, reweight, schedule
from hvd_gossip.graphs.fitted_ada import SCRIPT_SPEC, is_unfitted
from hvd_gossip.graphs.topologies.networkx_view import NetworkxView
from hvd_gossip.torch.neighbor_ops.weights import parse_neighbors
from hvd_gossip.utils.user_warning import warn_user

__all__ = [
    "GetRecvWeights",
    "GetSendWeights",
    "InferDestinationFromSourceRanks",
    "InferSourceFromDestinationRanks",
    "NeighborContext",
    "fingerprint_of",
    "in_neighbor_machine_ranks",
    "in_neighbor_ranks",
    "load_machine_topology",
    "load_topology",
    "operations",
    "out_neighbor_machine_ranks",
    "out_neighbor_ranks",
    "set_machine_topology",
    "set_topology",
    "static_topology",
]


class NeighborContext:
    """What the neighbor operations on the ranks of a world share.

    Args:
        ranks: the world.

    Attributes:
        topology: the graph of operations that name none.
        machine_topology: that of machines, once it has been set.
        machine_mixer: the fingerprint of the graph of the last hierarchical average, and what has averaged on it.
        queue: where operations are submitted.
    """

    def __init__(self, ranks: World) -> None:
        self.world = ranks
        self.topology: Topology = static_topology("exponential", ranks.size)
        self.machine_topology: Topology | None = None
        self.machine_mixer: tuple[bytes, NeighborMixer] | None = None
        self.queue = NeighborQueue(ranks)
        self._warnings: set[str] = set()

    def warn_once(self, message: str) -> None:
        """Warn, unless this has been said before."""
        if message not in self._warnings:
            self._warnings.add(message)
            warn_user(message)


_operations: NeighborContext | None = None


def operations() -> NeighborContext:
    """Return the operations of the current world."""
    global _operations
    ranks = world.current()
    if _operations is None or _operations.world is not ranks:
        ranks.barrier("call its first neighbor operation")
        _operations = NeighborContext(ranks)
    return _operations


def static_topology(graph: Any, n: int) -> Topology:
    """Return a static graph from a name, a `Topology` or a networkx graph.

    Raises:
        ValueError: a schedule that changes, or no graph.
    """
    if isinstance(graph, NetworkxView):
        graph = graph.topology
    ranks = world.current()
    if not isinstance(graph, str | Topology):
        import networkx as nx

        if not isinstance(graph, nx.Graph):
            raise ValueError(
                f"graph must be a name such as 'ring', a Topology or a networkx graph, but got {type(graph).__name__}. "
                "For a mixing matrix W, pass MatrixTopology('name', W)."
            )
        graph = ranks.warn_on_rank_0(lambda: from_networkx(graph))
    graph_schedule = ranks.warn_on_rank_0(lambda: schedule(graph, n))
    if graph_schedule.period != 1:
        spec = SCRIPT_SPEC if is_unfitted(graph_schedule.name) else graph_schedule.name
        raise ValueError(
            f"graph {graph_schedule.name!r} changes from round to round. Pass the graph of a single round: "
            f"hvd_gossip.graphs.schedule({spec!r}, {n})(round, epoch)"
        )
    return graph_schedule(0, 0)


@lru_cache(maxsize=16)
def fingerprint_of(topology: Topology) -> bytes:
    """Return the digest that tells edges and weights of a graph from others."""
    return topology.fingerprint()


def set_topology(graph: Any = "exponential", is_weighted: bool | None = None, *, topology: Any = None) -> bool:
    """Set the default graph for neighbor operations and BlueFog-style optimizers. Every rank must call this function.

    Args:
        graph: A name such as "ring", a `Topology`, or a networkx graph.
        is_weighted: If False, a rank gives equal weights to itself and each in-neighbor. Otherwise the graph's weights
            are used. BlueFog defaults to equal weights, so omitting this argument for a networkx graph with unequal
            weights causes a one-time warning.
        topology: BlueFog's name for `graph`.

    Returns:
        True, for compatibility with BlueFog.

    Raises:
        ValueError: If the argument is not a graph, or you hold the handle of an operation that is still in progress and
            has not been synchronized.
    """
    context = operations()
    context.topology = common_topology(graph if topology is None else topology, is_weighted, context.world.size)
    return True


def set_machine_topology(topology: Any, is_weighted: bool | None = None) -> bool:
    """Set the graph of machines for hierarchical averaging, as `set_topology` does for ranks."""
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
        if pending := context.queue.pending:
            raise ValueError(
                f"{pending} operations are still in progress. Synchronize their handles before changing the graph."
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
                "This graph's weights are not uniform. hvd_gossip uses them, whereas BlueFog would average uniformly. "
                "Pass is_weighted=True to keep them, or is_weighted=False for BlueFog's behavior."
            )
    return topology


def load_topology() -> NetworkxView:
    """Return the graph of `set_topology` as a `Topology` that can also be read as a networkx graph with self-loops."""
    return NetworkxView(operations().topology)


def load_machine_topology() -> NetworkxView:
    """Return the graph of `set_machine_topology`, like `load_topology`. The default is the exponential graph."""
    context = operations()
    return NetworkxView(context.machine_topology or static_topology("exponential", context.world.cross_size))


def in_neighbor_ranks() -> list[int]:
    """Return the ranks that this rank receives from in the graph of `set_topology`."""
    return operations().topology.row(world.current().rank).sources.tolist()


def out_neighbor_ranks() -> list[int]:
    """Return the ranks that this rank sends to in the graph of `set_topology`."""
    return operations().topology.row(world.current().rank).destinations.tolist()


def in_neighbor_machine_ranks() -> list[int]:
    """Return the machines that this machine receives from in the graph of `set_machine_topology`."""
    return load_machine_topology().row(world.current().cross_rank).sources.tolist()


def out_neighbor_machine_ranks() -> list[int]:
    """Return the machines that this machine sends to in the graph of `set_machine_topology`."""
    return load_machine_topology().row(world.current().cross_rank).destinations.tolist()


def GetRecvWeights(topo: Any, rank: int) -> tuple[float, dict[int, float]]:
    """Return the weight that a rank gives to itself, and the weights that it gives to its in-neighbors.

    Args:
        topo: A `Topology` or a networkx graph. A rank without a self-loop gives itself 1 minus its other weights.
        rank: The receiving rank.

    Example:
        >>> from hvd_gossip.graphs import ring
        >>> GetRecvWeights(ring(2).to_networkx(), 0)
        (0.5, {1: 0.5})
    """
    row = (topo if isinstance(topo, Topology) else from_networkx(topo)).row(rank)
    return float(row.self_weight), dict(zip(row.sources.tolist(), row.source_weights.tolist(), strict=True))


def GetSendWeights(topo: Any, rank: int) -> tuple[float, dict[int, float]]:
    """Return the weight that a rank gives to itself, and the weights that its out-neighbors give to it."""
    topology = topo if isinstance(topo, Topology) else from_networkx(topo)
    row = topology.row(rank)
    weights = {other: GetRecvWeights(topology, other)[1][rank] for other in row.destinations.tolist()}
    return float(row.self_weight), weights


def InferSourceFromDestinationRanks(dst_ranks: Iterable[int], construct_adjacency_matrix: bool = False) -> Any:
    """Return the ranks that list this rank as a destination. Every rank must call this function.

    Args:
        dst_ranks: The ranks that this rank sends to.
        construct_adjacency_matrix: Whether to also return a matrix of uniform weights, in which entry [j, i] is the
            weight that rank i gives to rank j.

    Raises:
        ValueError: On every rank, if any `dst_ranks` contains something other than the numbers of other ranks.
    """
    return other_ends("dst_ranks", dst_ranks, construct_adjacency_matrix)


def InferDestinationFromSourceRanks(src_ranks: Iterable[int], construct_adjacency_matrix: bool = False) -> Any:
    """Return the ranks that list this rank as a source. This is the inverse of `InferSourceFromDestinationRanks`."""
    return other_ends("src_ranks", src_ranks, construct_adjacency_matrix)


def other_ends(name: str, neighbors: Iterable[int], with_matrix: bool) -> Any:
    """Return the ranks that have this one among their neighbors, and uniform weights if they are asked for."""
    ranks = world.current()
    named = ranks.allgather(ranks.run_collectively(lambda: list(parse_neighbors(name, neighbors, ranks))))
    found = [rank for rank, others in enumerate(named) if ranks.rank in others]
    if not with_matrix:
        return found
    edges = np.array([np.isin(range(ranks.size), [rank, *others]) for rank, others in enumerate(named)])
    edges = edges if name == "dst_ranks" else edges.T
    return found, edges / edges.sum(axis=0)
