"""The CSV files of the studies, which have one row for each run."""

from __future__ import annotations

import csv
import math
from collections.abc import Sequence
from pathlib import Path

STUDIES = Path(__file__).resolve().parent
ROOT = STUDIES.parents[1]
PAGES = ROOT / "docs" / "studies"
TUNING_SEED = 0
"""No reported run uses it, because a setting that is chosen by a seed's luck would flatter that seed."""

Row = dict[str, str]


class Records:
    """The stored runs of a DBench file.

    Args:
        name: the file's study and name without a suffix, such as `fashion/n96`.
        folder: the folder that contains the studies.
    """

    def __init__(self, name: str, folder: Path = STUDIES) -> None:
        self.path = folder / f"{name}.csv"
        self.rows = read(self.path)

    def get(self, implementation: str) -> list[Row]:
        """Return the rows of an implementation, if any. Its name may be written with commas and spaces."""
        name = implementation.replace(",", "").replace(" ", "_")
        return [row for row in self.rows if row["implementation"] == name]

    def __getitem__(self, implementation: str) -> list[Row]:
        if rows := self.get(implementation):
            return rows
        raise SystemExit(f"{self.path} lacks the runs of {implementation}. Write it with mpi_scripts.studies.store.")


class Results:
    """The stored runs of a study that has its own script, by the commands that repeat them.

    Args:
        name: the file's study and name without a suffix, such as `kinds/runs`.
        folder: the folder that contains the studies.
    """

    def __init__(self, name: str, folder: Path = STUDIES) -> None:
        self.path = folder / f"{name}.csv"
        self.rows = {row["command"]: row for row in read(self.path)}

    def add(self, key: str, values: dict[str, object]) -> None:
        """Add the row of a command, and rewrite the file."""
        self.rows[key] = {name: cell(value) for name, value in values.items()} | {"command": key}
        write(self.path, list(self.rows.values()))


def read(path: Path) -> list[Row]:
    """Return the rows of a file, or none if it does not exist."""
    return list(csv.DictReader(path.read_text().splitlines())) if path.exists() else []


def write(path: Path, rows: Sequence[Row]) -> None:
    """Replace a file atomically."""
    path.parent.mkdir(parents=True, exist_ok=True)
    new = path.with_suffix(".new")
    with new.open("w", newline="") as file:
        writer = csv.DictWriter(file, list(rows[-1]), lineterminator="\n")
        writer.writeheader()
        writer.writerows(rows)
    new.replace(path)


def cell(value: object) -> str:
    """Return the text of a value; that of a list has blanks between its numbers, and what is not finite has none."""
    if isinstance(value, list):
        return " ".join(f"{item:.5g}" for item in value)
    if isinstance(value, float):
        return f"{value:.5g}" if math.isfinite(value) else ""
    return "" if value is None else str(value)


def number(row: Row, column: str, missing: float = math.nan) -> float:
    """Return the number in a cell."""
    return float(row[column] or missing)


def numbers(row: Row, column: str) -> list[float]:
    """Return the list in a cell."""
    return [float(text) for text in row[column].split()]
