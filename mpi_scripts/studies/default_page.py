"""Tables of the study that compares the 4-bit mean and gossip with allreduce."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import kinds_page
import numpy as np
from designs import (
    FEW_BITS_TASKS,
    FOUR_BIT_SEEDS,
    STUDIES,
    Run,
    as_gossip,
    baselines,
    with_few_bits,
    with_four_bits,
)
from layout import Table, accuracies, difference_text, interval_text, paired, span_text
from results import SEEDS, Results, Row, number

from hvd_gossip.dbench.statistics import Interval

Pairs = dict[str, tuple[list[Row], list[Row]]]
"""The rows of a method and of allreduce, by the title of the task."""


def read(folder: Path, files: list[str]) -> Pairs:
    """Return the runs in some files."""
    pairs = {}
    for results in (Results(name, folder) for name in files):
        for title, found in baselines(results).items():
            pairs[title] = as_gossip(found.result).rows(results), found.result.rows(results)
    return pairs


def read_between_nodes(folder: Path, method: Callable[[Run], Run], seeds: Sequence[int] = SEEDS) -> Pairs:
    """Return the runs of a method for several nodes, given the function that derives them from those of allreduce."""
    results = Results("fashion", folder)
    searches = baselines(results)
    best = {title: searches[title].result for title in FEW_BITS_TASKS}
    return {title: (method(run).rows(results, seeds), run.rows(results, seeds)) for title, run in best.items()}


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
    text, *others = STUDIES["default"][0]
    four_bits, exact, few_bits = kinds_page.METHODS.values()
    tasks = [
        *accuracy_rows(read_between_nodes(folder, with_four_bits, FOUR_BIT_SEEDS), four_bits),
        *accuracy_rows(read(folder, others), exact),
        *loss_rows(read(folder, [text]), exact),
        *accuracy_rows(read_between_nodes(folder, with_few_bits), few_bits),
    ]
    header = ["method", "task", "replicas", "learning rate", "allreduce", "difference", "bytes"]
    return {"scales": scale_table(tasks), "tasks": [header, *tasks]} | kinds_page.tables(folder)


def pictures(folder: Path) -> dict[str, Any]:
    """Return none: the picture of the study of scale shows gossip."""
    return {}
