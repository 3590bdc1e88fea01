"""Tables of the study that compares the 4-bit mean and gossip with allreduce."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np

from hvd_gossip.dbench.statistics import Interval
from mpi_scripts.studies.pages import kinds as kinds_page
from mpi_scripts.studies.pages.layout import Table, accuracies, difference_text, interval_text, paired, span_text
from mpi_scripts.studies.results import Records, Row, number

Pairs = dict[str, tuple[list[Row], list[Row]]]
"""The rows of a method and of allreduce, by the title of the task."""
FASHION = {f"Fashion-MNIST, {n}": f"fashion/n{n}" for n in (12, 24, 96, 336, 1008)}
"""The DBench file of each task."""
OTHERS = {"CNN with BatchNorm": "fashion/cnn", "Dirichlet 0.1": "fashion/non_iid", "speech": "speech/n64"}
BY_LOSS = {f"characters, {n}": f"characters/n{n}" for n in (4, 32)}
FEW_BITS_TASKS = {title: file for title, file in FASHION.items() if file != "fashion/n12"}


def read(folder: Path, files: dict[str, str], implementation: str) -> Pairs:
    """Return the runs of an implementation on some tasks, and those of allreduce with the same seeds."""
    pairs = {}
    for title, file in files.items():
        records = Records(file, folder)
        ours = records[implementation]
        seeds = [row["seed"] for row in ours]
        pairs[title] = ours, [row for row in records["allreduce"] if row["seed"] in seeds]
    return pairs


def column(rows: list[Row], name: str) -> list[float]:
    """Return a number of each seed."""
    return [number(row, name) for row in rows]


def description(title: str, rows: list[Row]) -> list[str]:
    """Return the task, the number of replicas and the learning rate."""
    return [title.partition(",")[0], f"{int(rows[0]['n']):,}", f"{number(rows[0], 'rate'):.3g}"]


def part_of_bytes(ours: list[Row], theirs: list[Row]) -> str:
    """Return what a method sends, where allreduce sends 1."""
    return f"{sum(column(ours, 'bytes')) / sum(column(theirs, 'bytes')):.2f}"


def accuracy_rows(pairs: Pairs, method: str) -> Table:
    """Return the accuracy of allreduce, and a method's difference from it in points."""
    found = paired({title: (accuracies(ours), accuracies(theirs)) for title, (ours, theirs) in pairs.items()})
    rows = []
    for title, (ours, theirs) in pairs.items():
        accuracy = f"{np.mean(accuracies(theirs)):.1f} %"
        difference = difference_text(found[title])
        rows.append([method, *description(title, ours), accuracy, difference, part_of_bytes(ours, theirs)])
    return rows


def loss_rows(pairs: Pairs, method: str) -> Table:
    """Return the test loss of allreduce, and a method's difference from it in percent."""
    logarithms = {title: tuple(np.log(column(rows, "loss")) for rows in pair) for title, pair in pairs.items()}
    found = paired(logarithms)
    rows = []
    for title, (ours, theirs) in pairs.items():
        percent = interval_text(Interval(*100 * np.expm1(found[title].interval)))
        loss = f"loss {np.mean(column(theirs, 'loss')):.3f}"
        rows.append([method, *description(title, ours), loss, f"{percent} %", part_of_bytes(ours, theirs)])
    return rows


def scale_table(tasks: Table) -> Table:
    """Return the differences on Fashion-MNIST, with a row for each method and a column for each scale."""
    rows = [row for row in tasks if f"{row[1]}, {row[2].replace(',', '')}" in FEW_BITS_TASKS]
    scales = list(dict.fromkeys(row[2] for row in rows))
    table = [["replicas", *scales, "bytes"]]
    for method in dict.fromkeys(row[0] for row in rows):
        own = [row for row in rows if row[0] == method]
        table.append([method, *(row[-2] for row in own), span_text([float(row[-1]) for row in own])])
    return table


def tables(folder: Path) -> dict[str, Table]:
    """Return the tables of the page by their names."""
    four_bits, exact, few_bits = kinds_page.METHODS.values()
    tasks = [
        *accuracy_rows(read(folder, FEW_BITS_TASKS, "4-bit mean"), four_bits),
        *accuracy_rows(read(folder, FASHION | OTHERS, "gossip"), exact),
        *loss_rows(read(folder, BY_LOSS, "gossip"), exact),
        *accuracy_rows(read(folder, FEW_BITS_TASKS, "gossip, few bits"), few_bits),
    ]
    header = ["method", "task", "replicas", "learning rate", "allreduce", "difference", "bytes"]
    return {"scales": scale_table(tasks), "tasks": [header, *tasks]} | kinds_page.tables(folder)


def pictures(folder: Path) -> dict[str, Any]:
    """Return none: the picture of the study of scale shows gossip."""
    return {}
