"""CSV files for scripts and spreadsheets: numbers are numbers, and text is no formula."""

from __future__ import annotations

import csv
import math
from pathlib import Path

from hvd_gossip.dbench.report.panel import Rows
from hvd_gossip.utils.printable import printable

__all__ = ["write_csv"]


def write_csv(path: Path, rows: Rows) -> None:
    """Write rows as a CSV file in UTF-8, with the columns in the order of their first appearance."""
    names = list(dict.fromkeys(name for row in rows for name in row))
    with path.open("w", newline="", encoding="utf-8") as file:
        writer = csv.writer(file)
        writer.writerow(map(cell, names))
        writer.writerows([cell(row.get(name)) for name in names] for row in rows)


def cell(value: object) -> object:
    """Return what is written for a value: nothing for a number that is not finite, an apostrophe before a formula.

    Example:
        >>> cell(-0.5), cell("-ring"), cell(math.nan)
        (-0.5, "'-ring", None)
    """
    if isinstance(value, str):
        return "'" * value.lstrip().startswith(("=", "+", "-", "@")) + printable(value)
    return None if isinstance(value, float) and not math.isfinite(value) else value
