"""Graphs given by a text file of edges."""

from __future__ import annotations

import warnings

import numpy as np

from hvd_gossip.graphs.families.edge_lines import read_edges
from hvd_gossip.graphs.families.networkx_graphs import GIVEN, Edges, from_edges
from hvd_gossip.graphs.option_checks import check_flag, check_replicas
from hvd_gossip.graphs.registry import register
from hvd_gossip.graphs.topologies.base import Topology
from hvd_gossip.utils import spec_string

__all__ = ["file"]

ONE_WAY = "a line counts both ways: give directed=true if it means SOURCE -> DESTINATION alone"


@register
def file(n: int, path: str, directed: bool = False, weights: str | None = None) -> Topology:
    r"""Return the graph of a text file with one edge per line: `SOURCE DESTINATION [WEIGHT]`, ranks from 0 to n - 1.

    A line counts both ways, unless the graph is `directed`. WEIGHT is W[DESTINATION, SOURCE], and `#` starts a comment.
    Edge lists are read as networkx, NumPy, pandas and spreadsheets write them, up to 256 MB and 20,000,000 lines.

    Args:
        n: the number of replicas.
        path: the path of the file.
        directed: whether a line stands for SOURCE -> DESTINATION alone, and not for both directions.
        weights: "given", or a rule of `reweight` (default: "given" if there is a third column, else "metropolis", or
            "uniform" for a directed graph).

    Raises:
        ValueError: the file cannot be read, has a line that is no edge, or names other ranks; or `from_networkx` would
            refuse the graph.

    Warns:
        UserWarning: W is not doubly stochastic; the message tells what the replicas converge to. Or a column is
            not read, or the file looks like that of a directed graph.

    Example:
        >>> import tempfile
        >>> with tempfile.NamedTemporaryFile("w", suffix=".edges") as edges:
        ...     print("0 1", "1 2", "2 0", sep="\n", file=edges, flush=True)
        ...     file(3, edges.name).row(0).sources.tolist()
        [1, 2]
    """
    name = spec_string.label("file", path=path, directed=directed or None, weights=weights)
    n, directed = check_replicas(name, n), check_flag(name, "directed", directed)
    try:
        listed = read_edges(path, n, directed, needs_weights=weights in (None, GIVEN))
        _check_ranks(listed, n)
        edges = _merge_repeated(listed, n, directed)
    except ValueError as error:
        raise ValueError(f"graph {name!r}: {error}") from error
    # Where each edge is listed once from its lower end, as is usual, some rank never sends or never receives.
    if directed or not all(np.bincount(ends, minlength=n).all() for ends in (listed.rows, listed.columns)):
        return from_edges(name, n, edges, directed, weights)
    return _undirected_in_doubt(name, n, edges, _merge_repeated(listed, n, directed=True), weights)


def _check_ranks(edges: Edges, n: int) -> None:
    """Check that each rank stands in the file."""
    ranks = np.union1d(edges.rows, edges.columns)
    if n > 1 and not len(ranks):
        raise ValueError("the file has no edges")
    if n > 1 and len(ranks) < n:
        missing = np.count_nonzero(ranks == np.arange(len(ranks)))
        raise ValueError(
            f"rank {missing} is not connected, since no line names it: numbers start at 0, expected all ranks from 0 "
            f"to {n - 1}"
        )


def _merge_repeated(listed: Edges, n: int, directed: bool) -> Edges:
    """Return each edge once, in the order of the file; undirected edges may be repeated in the opposite direction.

    Raises:
        ValueError: an edge has two weights.
    """
    rows, columns, weights, lines = listed
    if not directed:
        rows, columns = np.maximum(rows, columns), np.minimum(rows, columns)
    _, first, inverse = np.unique(rows * n + columns, return_index=True, return_inverse=True)
    is_equal = np.isclose(weights, weights[first][inverse], rtol=1e-12, atol=0, equal_nan=True)
    if not is_equal.all():
        later = np.argmin(is_equal)
        earlier = first[inverse[later]]
        both = " and ".join(f"{weights[at]} (line {lines[at]})".replace("nan", "none") for at in (earlier, later))
        advice = "give it once" if listed.rows[earlier] == listed.rows[later] else ONE_WAY
        raise ValueError(f"edge {columns[later]} - {rows[later]} has the weights {both}; {advice}")
    return Edges(rows, columns, weights, lines).take(np.sort(first))


def _undirected_in_doubt(name: str, n: int, edges: Edges, one_way: Edges, weights: str | None) -> Topology:
    """Return the graph of undirected edges, and tell of any sign that the directed ones, `one_way`, are meant."""
    try:
        topology = from_edges(name, n, edges, False, weights)
    except ValueError as error:
        if not _is_valid_if_directed(n, one_way, weights):
            raise
        # Its advice, other weights, would give another graph.
        cause = str(error).removeprefix(f"graph {name!r}: ").partition("; ")[0]
        raise ValueError(f"graph {name!r}: {cause}; {ONE_WAY}") from error
    if len(edges.rows) < len(one_way.rows) < len(edges.both_ways().rows):
        where = one_way.where(~np.isin(one_way.lines, edges.lines))
        warnings.warn(f"graph {name!r}: only some edges are listed in both directions{where}; {ONE_WAY}", stacklevel=2)
    return topology


def _is_valid_if_directed(n: int, edges: Edges, weights: str | None) -> bool:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", UserWarning)
        try:
            from_edges("", n, edges, True, weights)
        except ValueError:
            return False
    return True
