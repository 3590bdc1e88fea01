"""Graphs given by a text file of edges."""

from __future__ import annotations

import ast
import math
import re
import warnings
from array import array
from collections.abc import Iterator
from functools import lru_cache

import numpy as np

from hvd_gossip.graphs.edges import GIVEN, Edges, from_edges
from hvd_gossip.graphs.registry import register
from hvd_gossip.graphs.topologies.base import Topology, check_replicas
from hvd_gossip.utils import spec_string
from hvd_gossip.utils.number_tables import Header, Line, read_table, to_number
from hvd_gossip.utils.option_checks import check_flag

__all__ = ["file"]

ONE_WAY = "Each line is an undirected edge. Set directed=true if it means SOURCE -> DESTINATION only."
MAX_LINE = 10_000
EXPECTED = "expected SOURCE DESTINATION [WEIGHT]"
EXPECTED_WEIGHT = "expected a weight that is a finite number of at least 0"
SOURCE = ("source", "src", "from", "sender", "u")
DESTINATION = ("destination", "target", "dst", "dest", "to", "receiver", "v")
WEIGHT = ("weight", "weights", "w")
INDEX = "if the first column is the index of pandas, write the table with header=False, index=False"


@register
def file(n: int, path: str, directed: bool = False, weights: str | None = None) -> Topology:
    r"""Read a graph from a text file with one edge per line, in the format `SOURCE DESTINATION [WEIGHT]`.

    Ranks are numbered from 0 to n - 1, and WEIGHT is W[DESTINATION, SOURCE]. Edges are undirected unless `directed` is
    set. Comments start with `#`, `%` or `//`. Edge lists written by networkx, NumPy, pandas and spreadsheets are
    supported, up to 256 MB and 20,000,000 lines.

    Args:
        n: the number of replicas.
        path: the path of the file.
        directed: whether a line means only SOURCE -> DESTINATION rather than both directions.
        weights: "given", or a weight rule of `reweight` (default: "given" if there is a third column, else
            "metropolis", or "uniform" for a directed graph).

    Raises:
        ValueError: the file cannot be read, a line is not a valid edge, the ranks are not 0 to n - 1, or
            `from_networkx` would reject the graph.

    Warns:
        UserWarning: W is not doubly stochastic (the message says what the replicas converge to), a column is ignored,
            or the file appears to describe a directed graph.

    Example:
        >>> import tempfile
        >>> with tempfile.NamedTemporaryFile("w", suffix=".edges") as edges:
        ...     print("0 1", "1 2", "2 0", sep="\n", file=edges, flush=True)
        ...     file(3, edges.name).row(0).sources.tolist()
        [1, 2]
    """
    name = spec_string.label("file", path=path, directed=directed or None, weights=weights)
    n, directed = check_replicas(name, n), check_flag("directed", directed, graph=name)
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
            f"rank {missing} is not connected, because it appears in no line. The file must contain all ranks from 0 "
            f"to {n - 1}."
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
        advice = "List it only once." if listed.rows[earlier] == listed.rows[later] else ONE_WAY
        raise ValueError(f"edge {columns[later]} - {rows[later]} has the weights {both}. {advice}")
    return Edges(rows, columns, weights, lines).take(np.sort(first))


def _undirected_in_doubt(name: str, n: int, edges: Edges, one_way: Edges, weights: str | None) -> Topology:
    """Return the graph of undirected edges, and tell of any sign that the directed ones, `one_way`, are meant."""
    try:
        topology = from_edges(name, n, edges, False, weights)
    except ValueError as error:
        if not _is_valid_if_directed(n, one_way, weights):
            raise
        # Its advice, other weights, would give another graph.
        cause = str(error).removeprefix(f"graph {name!r}: ").partition(". ")[0].removesuffix(".")
        raise ValueError(f"graph {name!r}: {cause}. {ONE_WAY}") from error
    if len(edges.rows) < len(one_way.rows) < len(edges.both_ways().rows):
        where = one_way.where(~np.isin(one_way.lines, edges.lines))
        warnings.warn(f"graph {name!r}: only some edges are listed in both directions{where}. {ONE_WAY}", stacklevel=2)
    return topology


def _is_valid_if_directed(n: int, edges: Edges, weights: str | None) -> bool:
    with warnings.catch_warnings(action="ignore", category=UserWarning):
        try:
            from_edges("", n, edges, True, weights)
        except ValueError:
            return False
    return True


def read_edges(path: str, n: int, directed: bool, needs_weights: bool) -> Edges:
    """Return the edge of each line.

    Args:
        path: the file.
        n: the number of replicas.
        directed: whether it matters which column is the source.
        needs_weights: whether the weights are those of W; a rule does not mind what numbers they are.

    Raises:
        ValueError: the file cannot be read, or a line is no edge; the message names the line, but not the file.
    """
    _check_index(path, n, needs_weights)
    has_warned = False
    rows, columns, weights, numbers = array("q"), array("q"), array("d"), array("q")
    for line, cells in _ordered_cells(path, directed):
        source, destination, weight = _numbers(line, cells)
        columns.append(_rank(line, source, n))
        rows.append(_rank(line, destination, n))
        if needs_weights and weight is not None and not 0 <= weight < math.inf:
            raise line.error(EXPECTED_WEIGHT)
        weights.append(math.nan if weight is None else weight)
        numbers.append(line.number)
        if line.attributes and not has_warned and (others := _attributes(line.attributes)[1]):
            warnings.warn(f"{path}, line {line.number}: ignoring the attributes {others}", stacklevel=2)
            has_warned = True
    return Edges(np.asarray(rows), np.asarray(columns), np.asarray(weights), np.asarray(numbers))


def _check_index(path: str, n: int, needs_weights: bool) -> None:
    """Tell of a file that looks like INDEX SOURCE DESTINATION; refuse it unless it can also be read as it stands."""
    first, last, ranks = None, -1.0, set[float]()
    fits = True
    for line in read_table(path, MAX_LINE):
        try:
            index, source, destination = map(to_number, line.cells)
        except ValueError:
            return
        ends = {end for end in (source, destination) if end.is_integer() and 0 <= end < n}
        if index <= last or len(ends) < 2:
            return
        first, last = first or line, index
        ranks |= ends
        fits = fits and index < n and (destination <= 1 or not needs_weights)
    if first and len(ranks) == n:
        error = first.error(f"{EXPECTED}, but the first column counts up and the other two hold ranks; {INDEX}")
        if not fits:
            raise error
        warnings.warn(f"{path}, {error}", stacklevel=2)


def _ordered_cells(path: str, directed: bool) -> Iterator[tuple[Line, list[str]]]:
    """Yield each line with its source, its destination and its weight, if it has one."""
    header = None
    columns: list[int] = []
    for line in read_table(path, MAX_LINE):
        if isinstance(line, Header):
            header, columns = line, _named_columns(line, directed)
            header.warn_of_others(path, columns)
        elif header:
            yield line, header.select(line, columns)
        else:
            filled = [column for column, cell in enumerate(line.cells) if cell]
            columns = columns or filled[:2]
            if filled[:2] != columns:
                raise line.error(f"{EXPECTED} in the same columns as above" + f"; {INDEX}" * (columns == [1, 2]))
            yield line, [line.cells[column] for column in filled]


def _named_columns(header: Header, directed: bool) -> list[int]:
    source, destination, weight = (header.columns(words) for words in (SOURCE, DESTINATION, WEIGHT))
    others = [column for column in header.columns() if column not in weight]
    if len(weight) <= 1:
        if len(source) == len(destination) == 1 and source != destination:
            return source + destination + weight
        if len(others) == 2 and not directed:
            return others + weight
    raise header.error(f"{EXPECTED} as numbers, or the header source,target[,weight]; put # before a title")


def _numbers(line: Line, cells: list[str]) -> tuple[float, float, float | None]:
    if len(cells) > 3:
        advice = f"; {INDEX}" if len(cells) == 4 else ""
        raise line.error(f"{EXPECTED}; use a header for more columns, or MatrixTopology for a matrix{advice}")
    try:
        source, destination, weight = cells if len(cells) == 3 else (*cells, "")
        if line.attributes:
            if weight:
                raise ValueError("a column between the ranks and the attributes")
            weight, _ = _attributes(line.attributes)
        return to_number(source), to_number(destination), to_number(weight) if weight else None
    except ValueError, SyntaxError, RecursionError, MemoryError:  # the last two are how Python refuses deep nesting
        raise line.error(f"{EXPECTED} as numbers; put # before other text") from None


@lru_cache(maxsize=256)
def _attributes(text: str) -> tuple[str, str]:
    """Return the weight in networkx's dictionary behind an edge, or "", and the other names; nothing is evaluated."""
    attributes = ast.parse(text, mode="eval").body
    if not isinstance(attributes, ast.Dict):
        raise ValueError("no dictionary")
    values = {ast.unparse(key): value for key, value in zip(attributes.keys, attributes.values, strict=True) if key}
    name = next((key for key in ("'weight'", *values) if key in values and key.strip("' ").lower() in WEIGHT), None)
    weight = ast.unparse(values.pop(name)) if name else ""
    # NumPy 2 writes its numbers as np.float64(0.25).
    return re.sub(r"^np\.(?:float|u?int)\d+\((.*)\)$", r"\1", weight), ", ".join(values)


def _rank(line: Line, value: float, n: int) -> int:
    if not value.is_integer():
        raise line.error(f"{EXPECTED} with integer ranks; use MatrixTopology for a matrix")
    if not 0 <= value < n:
        raise line.error(f"but rank {value:.15g} does not exist. Ranks are numbered from 0 to {n - 1}.")
    return int(value)
