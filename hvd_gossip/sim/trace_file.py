"""Files of measured times, in seconds."""

from __future__ import annotations

import math
import re
import warnings
from array import array
from collections.abc import Iterator
from contextlib import suppress

import numpy as np

from hvd_gossip.utils.number_tables import Header, Line, read_table, to_number

__all__ = ["read_times"]

TIME = ("seconds", "secs", "sec", "s", "time", "times", "duration")
OTHER_UNITS = (
    *("ms", "msec", "msecs", "millis", "millisecond", "milliseconds", "ns", "nsec", "nanos", "nanoseconds"),
    *("us", "µs", "μs", "usec", "micros", "microseconds", "min", "mins", "minutes", "h", "hours", "hz"),
)
RATE = re.compile(r"(/|per)[ _]?(s|sec|second)\b", re.IGNORECASE)


def read_times(path: str) -> np.ndarray:
    """Return the times of a file, which stand in a column or in its only line, float64 of shape [m].

    Raises:
        ValueError: the file cannot be read, or a line is no time; the message names the line, but not the file.
    """
    times = array("d", (_seconds(line, cell) for line, cells in _cells(path) for cell in cells))
    if not times:
        raise ValueError("the file has no times, expected a number of seconds on each line")
    return np.asarray(times)


def _cells(path: str) -> Iterator[tuple[Line, list[str]]]:
    header, columns, lines = None, [0], read_table(path)
    for index, line in enumerate(lines):
        if isinstance(line, Header):
            header, columns = line, _time_column(path, line)
            continue
        cells = header.select(line, columns) if header else list(filter(None, line.cells))
        # 1,5 can be two times or one.
        is_row = index == 0 and ("," not in line.text.partition("#")[0] or all("." in cell for cell in cells))
        if line.attributes or (len(cells) != 1 and not (is_row and next(lines, None) is None)):
            raise line.error("expected one number; several columns or decimal commas need a header that names seconds")
        yield line, cells


def _time_column(path: str, header: Header) -> list[int]:
    columns = header.columns(TIME) or header.columns()
    if len(columns) != 1:
        raise header.error("expected a number, or a header with one column named seconds; put # before a title")
    if columns[0] in header.columns(OTHER_UNITS) or RATE.search(header.cells[columns[0]]):
        raise header.error("expected times in seconds: convert them")
    if not header.columns(TIME):
        warnings.warn(f"{path}, line {header.number}: {header.cells[columns[0]]!r} is read as seconds", stacklevel=2)
    header.warn_of_others(path, columns)
    return columns


def _seconds(line: Line, cell: str) -> float:
    with suppress(ValueError):
        if 0 < (value := to_number(cell)) < math.inf:
            return value
    raise line.error("expected a finite number of seconds above 0, such as 0.25")
