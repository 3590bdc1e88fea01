"""The CSV file of a study: one row for each run, which the command in its last column repeats."""

from __future__ import annotations

import csv
import math
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PAGES = ROOT / "docs" / "studies"
SEEDS = (1, 2, 3, 4, 5)
TUNING_SEED = 0
"""None of the others: a setting that is chosen by a seed's luck would flatter that seed."""

Row = dict[str, str]


class Results:
    """The rows of a file by their commands.

    Args:
        name: of the file, without folder and suffix.
        folder: where it is, or will be.
    """

    def __init__(self, name: str, folder: Path = PAGES) -> None:
        self.path = folder / f"{name}.csv"
        lines = self.path.read_text().splitlines() if self.path.exists() else []
        self.rows: dict[str, Row] = {row["command"]: row for row in csv.DictReader(lines)}

    def add(self, key: str, values: dict[str, object]) -> None:
        """Add the row of a command, and write the file anew."""
        self.rows[key] = {name: cell(value) for name, value in values.items()} | {"command": key}
        self.path.parent.mkdir(parents=True, exist_ok=True)
        with (new := self.path.with_suffix(".new")).open("w", newline="") as file:
            writer = csv.DictWriter(file, list(self.rows[key]), lineterminator="\n")
            writer.writeheader()
            writer.writerows(self.rows.values())
        new.replace(self.path)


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
