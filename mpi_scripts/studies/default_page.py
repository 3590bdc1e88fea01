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
    GOSSIP,
    STUDIES,
    Run,
    as_gossip,
    baselines,
    with_few_bits,
    with_four_bits,
)
from layout import Table, accuracies, difference_text, interval_text, paired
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


def accuracy_table(pairs: Pairs, name: str = GOSSIP) -> Table:
    """Return the accuracy of allreduce, and a method's difference from it in points."""
    found = paired({title: (accuracies(ours), accuracies(theirs)) for title, (ours, theirs) in pairs.items()})
    table = [["task", "replicas", "learning rate", "allreduce", name, "bytes"]]
    for title, (ours, theirs) in pairs.items():
        accuracy = f"{np.mean(accuracies(theirs)):.1f} %"
        table.append([*description(title, ours), accuracy, difference_text(found[title]), part_of_bytes(ours, theirs)])
    return table


def loss_table(pairs: Pairs) -> Table:
    """Return the test loss of allreduce, and gossip's difference from it in percent."""
    logarithms = {title: tuple(np.log(column(rows, "loss")) for rows in pair) for title, pair in pairs.items()}
    found = paired(logarithms)
    table = [["task", "replicas", "learning rate", "allreduce", "gossip (%)", "bytes"]]
    for title, (ours, theirs) in pairs.items():
        percent = interval_text(Interval(*100 * np.expm1(found[title].test.interval)))
        loss = f"{np.mean(column(theirs, 'loss')):.3f}"
        table.append([*description(title, ours), loss, percent, part_of_bytes(ours, theirs)])
    return table


def tables(folder: Path) -> dict[str, Table]:
    """Return the tables of the page by their names."""
    text, *others = STUDIES["default"][0]
    found = {"SGD": accuracy_table(read(folder, others)), "AdamW": loss_table(read(folder, [text]))}
    found["few bits"] = accuracy_table(read_between_nodes(folder, with_few_bits), "few bits")
    found["4 bits"] = accuracy_table(read_between_nodes(folder, with_four_bits, FOUR_BIT_SEEDS), "4-bit mean")
    return found | kinds_page.tables(folder)


def pictures(folder: Path) -> dict[str, Any]:
    """Return none: the picture of the study of scale shows gossip."""
    return {}
