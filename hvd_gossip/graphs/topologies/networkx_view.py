"""A topology that networkx can read."""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from functools import cached_property
from typing import TYPE_CHECKING, Any

import scipy

from hvd_gossip.graphs.topologies.base import Row, Topology

if TYPE_CHECKING:
    import networkx as nx

__all__ = ["NetworkxView"]


class NetworkxView(Topology):
    """A topology that also answers as a directed networkx graph whose loops carry the self-weights.

    That graph is built when it is first asked for, and cannot be changed. `degree` is the topology's number.

    Args:
        topology: what is shown.

    Example:
        >>> import networkx as nx
        >>> from hvd_gossip.graphs import ring
        >>> nx.to_numpy_array(NetworkxView(ring(2))).tolist()
        [[0.5, 0.5], [0.5, 0.5]]
    """

    def __init__(self, topology: Topology) -> None:
        super().__init__(topology.name, topology.n)
        self.topology = topology

    def row(self, rank: int) -> Row:
        return self.topology.row(rank)

    @property
    def edge_key(self) -> Hashable:
        return self.topology.edge_key

    def fingerprint(self) -> bytes:
        return self.topology.fingerprint()

    def matrix(self) -> scipy.sparse.csr_array:
        return self.topology.matrix()

    def to_networkx(self) -> nx.DiGraph:
        """Return a directed networkx graph with loops; the attribute `weight` of an edge j -> i is W[i, j]."""
        graph = self.topology.to_networkx()
        graph.add_weighted_edges_from((rank, rank, float(self.row(rank).self_weight)) for rank in range(self.n))
        return graph

    @cached_property
    def _graph(self) -> nx.DiGraph:
        import networkx as nx

        return nx.freeze(self.to_networkx())

    @property
    def edges(self) -> Any:
        """The edges of the networkx graph."""
        return self._graph.edges

    def __getattr__(self, name: str) -> Any:
        # Copying and pickling ask for these before there is a topology.
        if name.startswith("__") or name == "topology":
            raise AttributeError(name)
        return getattr(self.topology if hasattr(self.topology, name) else self._graph, name)

    def __len__(self) -> int:
        return self.n

    def __iter__(self) -> Iterator[int]:
        return iter(range(self.n))

    def __getitem__(self, rank: int) -> Any:
        return self._graph[rank]
