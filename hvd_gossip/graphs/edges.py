"""From the edges that a user gives to a checked W."""

from __future__ import annotations

import math
import operator
import warnings
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import scipy

from hvd_gossip.graphs import stationary
from hvd_gossip.graphs.topologies.base import Topology, check_replicas, matrix_from_edges
from hvd_gossip.graphs.topologies.matrix import MatrixTopology
from hvd_gossip.graphs.topologies.rounding import undo_rounding
from hvd_gossip.graphs.weights import RULES, matrix_by_rule, reweight
from hvd_gossip.utils import spec_string

if TYPE_CHECKING:
    import networkx as nx

__all__ = ["GIVEN", "Edges", "Pairs", "from_edges", "from_networkx", "from_pairs"]

GIVEN = "given"
Pairs = Iterable[Sequence[int]]
"""Undirected edges, each a pair of ranks."""


class Edges(NamedTuple):
    """Edges, in arrays of shape [m].

    Attributes:
        rows: the receiving ranks, int64.
        columns: the sending ranks, int64.
        weights: float64, NaN where an edge has none.
        lines: where they stand in their file, int64; 0 without a file.
    """

    rows: np.ndarray
    columns: np.ndarray
    weights: np.ndarray
    lines: np.ndarray

    def take(self, chosen: np.ndarray) -> Edges:
        """Return the edges that indices or a mask choose."""
        return Edges(*(values[chosen] for values in self))

    def both_ways(self) -> Edges:
        """Return the edges, followed by their opposites."""
        opposite = self._replace(rows=self.columns, columns=self.rows).take(self.rows != self.columns)
        return Edges(*map(np.concatenate, zip(self, opposite, strict=True)))

    def where(self, chosen: np.ndarray) -> str:
        """Return the first lines of some edges for a message, as " (lines 1, 4)"."""
        lines = [str(line) for line in np.unique(self.lines[chosen])[:7] if line]
        return f" (line{'s' * (len(lines) > 1)} {', '.join(lines[:6])}{', ...' * (len(lines) > 6)})" if lines else ""


def from_pairs(name: str, n: int, pairs: Pairs) -> Topology:
    """Return the undirected graph of pairs of ranks, with Metropolis weights; loops and repetitions are ignored.

    Raises:
        ValueError: an edge is no pair of ranks from 0 to n - 1, or the graph is not connected.
    """
    n = check_replicas(name, n)
    ends = np.array([_pair(name, n, pair) for pair in pairs], dtype=np.int64).reshape(-1, 2)
    edges = Edges(ends[:, 0], ends[:, 1], np.full(len(ends), math.nan), np.zeros(len(ends), dtype=np.int64))
    return from_edges(name, n, edges, directed=False, weights=None)


def _pair(name: str, n: int, pair: Sequence[int]) -> tuple[int, int]:
    with suppress(TypeError, ValueError):
        i, j = map(operator.index, pair)
        if 0 <= i < n and 0 <= j < n:
            return i, j
    raise ValueError(f"graph {name!r}: an edge must be a pair of ranks from 0 to {n - 1}, but got {pair!r}.")


def from_networkx(graph: nx.Graph, weights: str | None = None, name: str | None = None) -> Topology:
    r"""Return the topology of a networkx graph.

    An edge j -> i means that i receives from j. An undirected edge stands for both directions. With `weights="given"`,
    the `weight` attribute of an edge is W[i, j], and the weight of a self-loop is W[i, i]. Without a self-loop, W[i, i]
    is chosen so that the row sums to 1. With a weight rule, self-loops are ignored and parallel edges count once.

    Args:
        graph: any networkx graph. If its nodes are 0 to n - 1 (as numbers, or as the strings that networkx reads from
            files), they are used as ranks. Otherwise, ranks are assigned in the graph's node order.
        weights: "given", or a weight rule of `reweight` (default: "given" if an edge has a weight, else
            "metropolis", or "uniform" for a directed graph).
        name: a name for the topology (default: the graph's name, or "networkx").

    Raises:
        ValueError: the graph is empty or not connected; given weights are missing, negative, not finite, or sum to more
            than 1; or the rule requires a symmetric graph and this graph is directed.

    Warns:
        UserWarning: W is not doubly stochastic (the message says what the replicas converge to), or the nodes are
            numbers other than 0 to n - 1 and are not in ascending order.

    Example:
        >>> import networkx as nx
        >>> from_networkx(nx.petersen_graph()).row(0).sources.tolist()
        [1, 4, 5]
    """
    import networkx as nx

    if not isinstance(graph, nx.Graph):
        raise ValueError(f"expected a networkx graph, but got {graph!r}.")
    name = name or graph.name or "networkx"
    n = check_replicas(name, graph.number_of_nodes())
    ranks = _ranks(name, list(graph.nodes))
    edges = [(ranks[i], ranks[j], data.get("weight")) for j, i, data in graph.edges(data=True)]
    rows, columns = (np.array([edge[end] for edge in edges], dtype=np.int64) for end in (0, 1))
    values = np.array([_weight(name, *edge) if weights in (None, GIVEN) else math.nan for edge in edges])
    return from_edges(name, n, Edges(rows, columns, values, np.zeros_like(rows)), graph.is_directed(), weights)


def _ranks(name: str, nodes: list[Any]) -> dict[Any, int]:
    """Return the rank of each node."""
    numbers: list[float] = []
    with suppress(TypeError, ValueError, OverflowError):
        numbers = [float(node) for node in nodes]
    if set(numbers) == set(range(len(nodes))):
        return dict(zip(nodes, map(int, numbers), strict=True))
    if numbers != sorted(numbers):
        warnings.warn(
            f"graph {name!r}: the nodes are numbers, but not 0 to {len(nodes) - 1}, so ranks are assigned in the "
            f"graph's node order, starting with node {nodes[0]!r}. Number the nodes from 0 to choose their ranks.",
            stacklevel=3,
        )
    return {node: rank for rank, node in enumerate(nodes)}


def _weight(name: str, i: int, j: int, weight: Any) -> float:
    """Return the weight of an edge j -> i, which may be text, or NaN if it has none."""
    if weight is None:
        return math.nan
    with suppress(TypeError, ValueError, OverflowError):
        weight = float(weight)
        if 0 <= weight < math.inf:
            return float(weight)
    raise ValueError(
        f"graph {name!r}: edge {j} -> {i} has the weight {weight!r}, expected a finite number of at least 0"
    )


def from_edges(name: str, n: int, edges: Edges, directed: bool, weights: str | None) -> Topology:
    """Return the topology of a list of edges.

    Args:
        name: the name or spec string of the topology.
        n: the number of replicas.
        edges: the edges; each stands for both directions unless `directed`.
        directed: whether an edge stands for one direction alone.
        weights: as for `from_networkx`.

    Raises:
        ValueError: as for `from_networkx`.

    Warns:
        UserWarning: W is not doubly stochastic; the message tells what the replicas converge to.
    """
    edges = edges if directed else edges.both_ways()
    if weights == GIVEN or (weights is None and not np.isnan(edges.weights).all()):
        topology = _with_given_weights(name, n, edges)
    else:
        topology = _with_rule(name, n, edges, weights)
    stationary.check_consensus(topology)
    return stationary.warn_if_drifting(topology)


def _with_rule(name: str, n: int, edges: Edges, rule: str | None) -> Topology:
    """Return the topology of directed edges with the weights of a rule, or of the default rule if it is None."""
    spec_string.check_choice("rule for weights", rule or "uniform", (*RULES, GIVEN))
    keys = np.sort((edges.rows * n + edges.columns)[edges.rows != edges.columns])
    keys = keys[np.diff(keys, prepend=-1) > 0]
    rows, columns = np.divmod(keys, n)
    is_symmetric = np.array_equal(keys, np.sort(columns * n + rows))
    default = "metropolis" if is_symmetric else "uniform"
    topology = MatrixTopology(name, matrix_by_rule(n, rows, columns, default))
    if rule in (None, default):
        return topology
    # `from_edges` warns of the final weights.
    with warnings.catch_warnings(action="ignore"):
        return reweight(topology, str(rule))


def _with_given_weights(name: str, n: int, edges: Edges) -> Topology:
    """Return the topology of directed edges with their own weights; those of parallel edges are added."""
    rows, columns, values, _ = edges
    if (missing := np.isnan(values)).any():
        raise ValueError(
            f"graph {name!r}: weights='given' requires a weight on every edge, but an edge has no "
            f"weight{edges.where(missing)}. Add the missing weights, or choose a weight rule."
        )
    sums = np.bincount(rows, weights=values, minlength=n)
    has_loop = np.bincount(rows[rows == columns], minlength=n) > 0
    excess = np.where(has_loop, np.abs(sums - 1), sums - 1)
    if (sums <= 1 + 1e-9).all() and (excess[has_loop] <= 1e-9).all():
        # Checkpoints hold a fingerprint of these very bits.
        return MatrixTopology(name, matrix_from_edges(n, rows, columns, values / np.maximum(sums, 1.0)[rows]))
    if (matrix := undo_rounding(scipy.sparse.coo_array((values, (rows, columns)), shape=(n, n)), has_loop)) is not None:
        return MatrixTopology(name, matrix)
    worst = int(np.argmax(excess))
    expected = "exactly 1 including its self-loop" if has_loop[worst] else "at most 1"
    raise ValueError(
        f"graph {name!r}: the incoming weights of replica {worst} sum to {sums[worst]:.12g}, expected "
        f"{expected}{edges.where(rows == worst)}. "
        f"{'If they are rounded, write more digits. ' if excess[worst] < 0.1 else ''}If they are not mixing weights, "
        "set weights=metropolis."
    )
