"""The lines of a file of edges: which column is what, and the numbers in them."""

from __future__ import annotations

import ast
import math
import re
from array import array
from collections.abc import Iterator
from functools import lru_cache

import numpy as np

from hvd_gossip.graphs.families.networkx_graphs import Edges
from hvd_gossip.utils.number_tables import Header, Line, read_table, to_number

__all__ = ["read_edges"]

MAX_LINE = 10_000
EXPECTED = "expected SOURCE DESTINATION [WEIGHT]"
SOURCE = ("source", "src", "from", "sender", "u")
DESTINATION = ("destination", "target", "dst", "dest", "to", "receiver", "v")
WEIGHT = ("weight", "weights", "w")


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
    rows, columns, weights, numbers = array("q"), array("q"), array("d"), array("q")
    for line, cells in _ordered_cells(path, directed):
        source, destination, weight = _numbers(line, cells)
        columns.append(_rank(line, source, n))
        rows.append(_rank(line, destination, n))
        is_valid = len(cells) == 2 if weight is None else 0 <= weight < math.inf
        if needs_weights and not is_valid:
            raise line.error("expected a weight that is a finite number of at least 0")
        weights.append(math.nan if weight is None else weight)
        numbers.append(line.number)
    return Edges(np.asarray(rows), np.asarray(columns), np.asarray(weights), np.asarray(numbers))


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
                raise line.error(f"{EXPECTED} in the same columns as above")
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
        raise line.error(f"{EXPECTED}; more columns need a header, and a matrix needs MatrixTopology")
    try:
        source, destination, weight = cells if len(cells) == 3 else (*cells, "")
        if line.attributes:
            if weight:
                raise ValueError("a column between the ranks and the attributes")
            weight = _weight_attribute(line.attributes)
        return to_number(source), to_number(destination), to_number(weight) if weight else None
    except (ValueError, SyntaxError, RecursionError, MemoryError):  # the last two are how Python refuses deep nesting
        raise line.error(f"{EXPECTED} as numbers; put # before other text") from None


@lru_cache(maxsize=256)
def _weight_attribute(text: str) -> str:
    """Return the weight in the dictionary that networkx writes behind an edge, or ""; nothing is evaluated."""
    attributes = ast.parse(text, mode="eval").body
    if not isinstance(attributes, ast.Dict):
        raise ValueError("no dictionary")
    for key, value in zip(attributes.keys, attributes.values, strict=True):
        if isinstance(key, ast.Constant) and key.value == "weight":
            # NumPy 2 writes its numbers as np.float64(0.25).
            return re.sub(r"^np\.(?:float|u?int)\d+\((.*)\)$", r"\1", ast.unparse(value))
    return ""


def _rank(line: Line, value: float, n: int) -> int:
    if not value.is_integer():
        raise line.error(f"{EXPECTED} with whole numbers as ranks; a matrix needs MatrixTopology")
    if not 0 <= value < n:
        raise line.error(f"which names rank {value:.15g}: numbers start at 0, expected ranks from 0 to {n - 1}")
    return int(value)
