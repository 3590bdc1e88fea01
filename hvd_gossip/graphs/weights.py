"""Rules that derive the weights of W from the edges of a graph.

W is row-stochastic. With d_i the number of in-neighbors of rank i, and W the graph's own weights:

============  =============================================  ======================================================
rule          W[i, j] for an edge j -> i                     doubly stochastic
============  =============================================  ======================================================
uniform       `1/(d_i + 1)`                                  if all degrees are equal
metropolis    `1/(1 + max(d_i, d_j))`                        always; needs a symmetric graph
max_degree    `1/(1 + largest degree of the graph)`          if every rank has as many in- as out-neighbors
lazy          half of W, that is `(I + W)/2`                 if W is
1/n           `1/n`                                          if every rank has as many in- as out-neighbors
fastest       the symmetric W >= 0 with the largest gap      always; needs a symmetric graph and cvxpy
============  =============================================  ======================================================
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Hashable
from functools import lru_cache

import numpy as np
import scipy

from hvd_gossip.graphs import stationary
from hvd_gossip.graphs.adaptive import needs_feedback
from hvd_gossip.graphs.schedules import FunctionSchedule, Schedule, StaticSchedule
from hvd_gossip.graphs.topologies.base import Row, Topology, check_topology, edges_of, matrix_from_edges, self_weight_of
from hvd_gossip.graphs.topologies.cayley import Cayley
from hvd_gossip.graphs.topologies.matrix import MatrixTopology, metropolis_weights
from hvd_gossip.utils import spec_string

__all__ = [
    "RULES",
    "column_stochastic_schedule",
    "find_one_way_edge",
    "lazy_schedule",
    "matrix_by_rule",
    "reweight",
    "reweight_schedule",
]

EdgeRule = Callable[[np.ndarray, np.ndarray, int, int], np.ndarray]
"""From the in-degrees of the receiving and of the sending end of each edge, the largest degree and n, to weights."""

EDGE_RULES: dict[str, EdgeRule] = {
    "uniform": lambda d_i, d_j, max_degree, n: 1 / (1 + d_i),
    "metropolis": lambda d_i, d_j, max_degree, n: metropolis_weights(d_i, d_j),
    "max_degree": lambda d_i, d_j, max_degree, n: np.full(len(d_i), 1 / (1 + max_degree)),
    "1/n": lambda d_i, d_j, max_degree, n: np.full(len(d_i), 1 / n),
}
"""The rules that determine the weight of an edge from degrees."""
RULES = (*EDGE_RULES, "lazy", "fastest")
SYMMETRIC_RULES = ("metropolis", "fastest")
"""The rules that need a symmetric graph."""
PROBED_RANKS = 8
"""The first ranks, which are enough to recognize most graphs that are not regular."""
MAX_FASTEST_REPLICAS = 100
"""Larger graphs are refused: the semidefinite program takes about a minute for 100 replicas."""


def reweight(topology: Topology, rule: str) -> Topology:
    r"""Return a graph with the same edges, weighted according to a rule.

    Args:
        topology: any graph. Only the rule "lazy" uses its existing weights.
        rule: "uniform", "metropolis", "max_degree", "lazy", "1/n" or "fastest". See `hvd_gossip.graphs.weights` for the
            formulas.

    Raises:
        ValueError: the rule is unknown, the rule requires a symmetric graph and this graph is directed, or "fastest" is
            used without cvxpy or with more than 100 replicas.

    Warns:
        UserWarning: the new W is not doubly stochastic. The message says what the replicas converge to.

    Example:
        >>> from hvd_gossip.graphs import ring
        >>> round(reweight(ring(4), "lazy").row(0).self_weight, 3)
        0.667

    Source: Xiao and Boyd, Fast linear iterations for distributed averaging (2004), doi:10.1016/j.sysconle.2004.02.022
    (metropolis, max_degree).
    """
    check_topology(topology)
    spec_string.check_choice("rule for weights", rule, RULES)
    name = spec_string.with_option(topology.name, weights=rule)
    if isinstance(topology, Cayley) and rule == "lazy":
        return topology.with_weights(name, scale=0.5)
    if isinstance(topology, Cayley) and (rule not in SYMMETRIC_RULES or topology.symmetric) and rule in EDGE_RULES:
        degree = topology.degrees()[0][:1]
        return topology.with_weights(name, float(EDGE_RULES[rule](degree, degree, int(degree[0]), topology.n)[0]))
    if rule in SYMMETRIC_RULES and not topology.symmetric and (edge := find_one_way_edge(topology)) is not None:
        i, j = edge
        raise ValueError(
            f"weights {rule!r} require a symmetric graph, but {topology.name!r} is directed: replica {i} receives "
            f"from {j}, but {j} does not receive from {i}. Use uniform, max_degree or lazy."
        )
    if rule == "fastest":
        return MatrixTopology(name, fastest(topology.full_matrix()))
    return stationary.warn_if_drifting(Reweighted(name, topology, rule))


def reweight_schedule(schedule: Schedule, rule: str) -> Schedule:
    """Return a schedule with the same edges and the weights of a rule in every round.

    Raises:
        ValueError: as for `reweight`; or the graphs depend on measurements; or the rule is "fastest" and the schedule
            has no period.

    Warns:
        UserWarning: W is not doubly stochastic in some round; the message tells what the replicas converge to.
    """
    if needs_feedback(schedule):
        raise ValueError(
            f"graph {schedule.name!r} depends on measurements and does not support the option weights, but got "
            f"{rule!r}."
        )
    if rule == "fastest" and schedule.period is None:
        raise ValueError(
            f"graph {schedule.name!r} has no period, so weights 'fastest' would have to be optimized in every round. "
            "Use another weight rule."
        )

    @lru_cache(maxsize=schedule.period or 4)
    def reweight_silently(topology: Topology) -> Topology:
        # `validate_schedule` warns once for the whole schedule.
        with warnings.catch_warnings(action="ignore", category=UserWarning):
            return reweight(topology, rule)

    reweighted = _map_rounds(schedule, spec_string.with_option(schedule.name, weights=rule), reweight_silently)
    stationary.validate_schedule(reweighted)
    return reweighted


def column_stochastic_schedule(schedule: Schedule) -> Schedule:
    """Return a schedule with the same edges and the column-stochastic weights of push-sum."""
    return _map_topologies(schedule, f"{schedule.name} (pushing)", ColumnStochastic)


def lazy_schedule(schedule: Schedule) -> Schedule:
    """Return a schedule with `(I + W)/2` in place of W, which has no negative eigenvalue if W is symmetric."""
    return _map_topologies(schedule, f"{schedule.name} (lazy)", lambda topology: reweight(topology, "lazy"))


def _map_topologies(schedule: Schedule, name: str, function: Callable[[Topology], Topology]) -> Schedule:
    """Apply a function that keeps the edges to the graph of each round; a static schedule stays one."""
    return StaticSchedule(function(schedule(0))) if schedule.period == 1 else _map_rounds(schedule, name, function)


def _map_rounds(schedule: Schedule, name: str, function: Callable[[Topology], Topology]) -> FunctionSchedule:
    degree, random = getattr(schedule, "degree", None), getattr(schedule, "random", False)
    by = getattr(schedule, "by", None)
    return FunctionSchedule(
        name, schedule.n, lambda round, epoch: function(schedule(round, epoch)), schedule.period, degree, random, by=by
    )


class SameEdges(Topology):
    """The edges of a base graph, to which subclasses give other weights."""

    def __init__(self, name: str, base: Topology) -> None:
        super().__init__(name, base.n)
        self.base = base

    @property
    def edge_key(self) -> Hashable:
        return self.base.edge_key

    def degrees(self) -> tuple[np.ndarray, np.ndarray]:
        return self.base.degrees()

    def in_degrees(self, ranks: np.ndarray) -> np.ndarray:
        return self.base.in_degrees(ranks)


class Reweighted(SameEdges):
    """The edges of a graph with the weights of a rule; a row needs no more than the rows of its sources.

    Args:
        name: the name or spec string of the new graph.
        base: the graph.
        rule: a key of `EDGE_RULES`, or "lazy".
    """

    def __init__(self, name: str, base: Topology, rule: str) -> None:
        super().__init__(name, base)
        self.rule = rule
        self._max_degree = base.degree if rule == "max_degree" else 0

    def row(self, rank: int) -> Row:
        row = self.base.row(rank)
        if self.rule == "lazy":
            return Row((1 + row.self_weight) / 2, row.sources, row.source_weights / 2, row.destinations)
        degrees = np.full(len(row.sources), len(row.sources))
        source_degrees = self.base.in_degrees(row.sources) if self.rule == "metropolis" else degrees
        weights = EDGE_RULES[self.rule](degrees, source_degrees, self._max_degree, self.n)
        return Row(self_weight_of(weights), row.sources, weights, row.destinations)

    def fingerprint(self) -> bytes:
        return self.base.fingerprint() + super().fingerprint()

    def max_nnz(self) -> int:
        return self.base.max_nnz() + self.n

    def matrix(self) -> scipy.sparse.csr_array:
        matrix = self.base.matrix()
        if self.rule == "lazy":
            return scipy.sparse.csr_array((scipy.sparse.eye_array(self.n) + matrix) / 2)
        return matrix_by_rule(self.n, *edges_of(matrix), self.rule)

    @property
    def symmetric(self) -> bool:
        if not self.base.symmetric:
            return super().symmetric
        return self.rule != "uniform" or self._neighbors_have_equal_degrees()

    @property
    def doubly_stochastic(self) -> bool:
        # On a symmetric graph, uniform weights have a stationary distribution in proportion to the degrees plus 1. It
        # is even, and W doubly stochastic, exactly where neighbors have equal degrees, which makes W symmetric.
        return self.symmetric if self.base.symmetric else super().doubly_stochastic

    def _neighbors_have_equal_degrees(self) -> bool:
        for rank in range(min(self.n, PROBED_RANKS)):
            sources = self.base.row(rank).sources
            if (self.base.in_degrees(sources) != len(sources)).any():
                return False
        degrees = self.base.degrees()[0]
        if (degrees == degrees[0]).all():
            return True
        edges = self.full_matrix().tocoo()
        return bool((degrees[edges.row] == degrees[edges.col]).all())


class ColumnStochastic(SameEdges):
    """The edges of a graph with weights by which each replica divides its value evenly.

    `P[i, j] = 1/(e_j + 1)` for an edge j -> i and for i = j, where e_j is the number of out-neighbors of j. Columns sum
    to 1, rows in general do not.

    Args:
        base: the graph; its own weights are ignored.

    Example:
        >>> from hvd_gossip.graphs import star
        >>> ColumnStochastic(star(3)).matrix().toarray().sum(axis=0).tolist()
        [1.0, 1.0, 1.0]

    Source: Assran, Loizou, Ballas and Rabbat, Stochastic Gradient Push for Distributed Deep Learning (2018),
    arXiv:1811.10792.
    """

    def __init__(self, base: Topology) -> None:
        super().__init__(f"{base.name} (pushing)", base)

    def row(self, rank: int) -> Row:
        row = self.base.row(rank)
        out_degrees = [len(self.base.row(int(source)).destinations) for source in row.sources]
        source_weights = 1 / (np.array(out_degrees, dtype=np.float64) + 1)
        return row._replace(self_weight=1 / (len(row.destinations) + 1), source_weights=source_weights)

    def matrix(self) -> scipy.sparse.csr_array:
        pattern = self.base.matrix() + scipy.sparse.eye_array(self.n, format="csr")
        pattern.data = np.ones_like(pattern.data)
        return (pattern @ scipy.sparse.diags_array(1 / pattern.sum(axis=0))).tocsr()

    def max_nnz(self) -> int:
        return self.base.max_nnz()

    def fingerprint(self) -> bytes:
        return self.base.fingerprint()


def find_one_way_edge(topology: Topology) -> tuple[int, int] | None:
    """Return ranks (i, j) such that i receives from j but j not from i, or None if the edges are symmetric."""
    pattern = topology.matrix().astype(bool).astype(np.int8)
    difference = (pattern - pattern.T).tocoo()
    one_way = np.flatnonzero(difference.data > 0)
    return (int(difference.row[one_way[0]]), int(difference.col[one_way[0]])) if len(one_way) else None


def matrix_by_rule(n: int, rows: np.ndarray, columns: np.ndarray, rule: str) -> scipy.sparse.csr_array:
    """Return W of directed edges columns -> rows with the weights of a rule.

    Args:
        n: the number of replicas.
        rows: the receiving end of each edge, int64 of shape [m]; no edge twice, no loops.
        columns: the sending end of each edge, int64 of shape [m].
        rule: a key of `EDGE_RULES`.
    """
    in_degrees, out_degrees = np.bincount(rows, minlength=n), np.bincount(columns, minlength=n)
    max_degree = int(max(in_degrees.max(), out_degrees.max()))
    weights = EDGE_RULES[rule](in_degrees[rows], in_degrees[columns], max_degree, n)
    return matrix_from_edges(n, rows, columns, weights)


def fastest(matrix: scipy.sparse.csr_array) -> scipy.sparse.csr_array:
    r"""Return the symmetric, non-negative W on the edges of a graph that has the largest spectral gap.

    `min_W ||W - 11^T/n||_2` subject to `W = W^T >= 0`, `W 1 = 1`, and `W[i, j] = 0` where there is no edge.

    Args:
        matrix: any W of the graph, shape [n, n], of which only the positions of the edges matter.

    Returns:
        W as a float64 CSR array of shape [n, n]. Weights are truncated to 9 digits, so that all ranks have the same.

    Raises:
        ValueError: cvxpy is not installed, or n is above 100.

    Example:
        >>> from hvd_gossip.graphs import reweight, ring
        >>> reweight(ring(4), "fastest").row(0).source_weights.round(3).tolist()  # doctest: +SKIP
        [0.333, 0.333]

    Source: Boyd, Diaconis and Xiao, Fastest Mixing Markov Chain on a Graph (2004), doi:10.1137/S0036144503423264.
    """
    n = matrix.shape[0]
    if n > MAX_FASTEST_REPLICAS:
        raise ValueError(
            f"weights 'fastest' support at most {MAX_FASTEST_REPLICAS} replicas, but got {n}. Use another weight rule."
        )
    upper = scipy.sparse.triu(matrix, k=1).tocoo()
    weights = _solve(n, tuple(upper.row.tolist()), tuple(upper.col.tolist()))
    data = np.concatenate([weights, weights])
    indices = (np.concatenate([upper.row, upper.col]), np.concatenate([upper.col, upper.row]))
    edges = scipy.sparse.coo_array((data, indices), shape=(n, n)).tocsr()
    return (edges + scipy.sparse.diags_array(np.maximum(0.0, 1 - edges.sum(axis=1)))).tocsr()


@lru_cache(maxsize=64)
def _solve(n: int, rows: tuple[int, ...], columns: tuple[int, ...]) -> np.ndarray:
    """Return the optimal weights of the edges (rows, columns), a float64 array of shape [m]."""
    try:
        import cvxpy as cp
    except ImportError as error:
        raise ValueError("weights 'fastest' require cvxpy. Install it with `pip install cvxpy`.") from error
    if not rows:
        return np.zeros(0)
    edges = range(len(rows))
    incidence = scipy.sparse.coo_array(
        (np.tile([1.0, -1.0], len(rows)), (np.stack([rows, columns], axis=1).ravel(), np.repeat(edges, 2))),
        shape=(n, len(rows)),
    ).tocsr()
    variable, norm = cp.Variable(len(rows), nonneg=True), cp.Variable()
    deviation = np.eye(n) - incidence @ cp.diag(variable) @ incidence.T - np.full((n, n), 1 / n)
    constraints = [deviation << norm * np.eye(n), deviation >> -norm * np.eye(n), abs(incidence) @ variable <= 1]
    # For graphs of about a hundred replicas the solver does not reach its default tolerance of 1e-8.
    tolerances = dict.fromkeys(("tol_gap_abs", "tol_gap_rel", "tol_feas"), 1e-7)
    cp.Problem(cp.Minimize(norm), constraints).solve(solver=cp.CLARABEL, **tolerances)
    weights = np.maximum(np.floor(np.asarray(variable.value) * 1e9) / 1e9, 0.0)
    return weights / max(1.0, float((abs(incidence) @ weights).max()))
