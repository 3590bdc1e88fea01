"""Tables of the study that compares the 4-bit mean and gossip with allreduce."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from mpi_scripts.studies.pages import kinds as kinds_page
from mpi_scripts.studies.pages.layout import Table, accuracies, difference_text, paired, span_text
from mpi_scripts.studies.results import Records, Row, number

Pairs = dict[int, tuple[list[Row], list[Row]]]
"""The rows of a method and of allreduce, by the number of replicas."""
SCALES = (24, 96, 336, 1008)
IMPLEMENTATIONS = {kinds_page.FOUR_BITS: "4-bit mean", kinds_page.GOSSIP: "gossip"}
"""The names of the stored runs of each algorithm."""


def read(folder: Path, implementation: str) -> Pairs:
    """Return the runs of an implementation on Fashion-MNIST, and those of allreduce with the same seeds."""
    pairs = {}
    for n in SCALES:
        records = Records(f"fashion/n{n}", folder)
        ours = records[implementation]
        seeds = [row["seed"] for row in ours]
        pairs[n] = ours, [row for row in records["allreduce"] if row["seed"] in seeds]
    return pairs


def sent(rows: list[Row]) -> float:
    """Return the bytes of all seeds."""
    return sum(number(row, "bytes") for row in rows)


def scale_table(folder: Path) -> Table:
    """Return the differences in points, with a row for each method and a column for each scale."""
    table = [["replicas", *(f"{n:,}" for n in SCALES), "bytes"]]
    for algorithm, method in kinds_page.METHODS.items():
        pairs = read(folder, IMPLEMENTATIONS[algorithm])
        found = paired({n: (accuracies(ours), accuracies(theirs)) for n, (ours, theirs) in pairs.items()})
        traffic = span_text([sent(ours) / sent(theirs) for ours, theirs in pairs.values()])
        table.append([method, *(difference_text(found[n]) for n in SCALES), traffic])
    return table


def tables(folder: Path) -> dict[str, Table]:
    """Return the tables of the page by their names."""
    return {"scales": scale_table(folder)} | kinds_page.tables(folder)


def pictures(folder: Path) -> dict[str, Any]:
    """Return none, since the page has only tables."""
    return {}
