"""Tables and pictures of the study of scale."""

from __future__ import annotations

from itertools import product
from pathlib import Path
from typing import Any

import numpy as np

from hvd_gossip.dbench import statistics
from hvd_gossip.graphs.fitted_ada import MAX_START
from hvd_gossip.utils import plotting
from mpi_scripts.studies.pages.layout import (
    Cells,
    Difference,
    Table,
    accuracies,
    difference_text,
    draw_intervals,
    log_ticks,
    margin_text,
    paired,
)
from mpi_scripts.studies.results import Records, number

SCALES = [12, 24, 96, 336, 1008]
SPARSE = ["exponential", "torus", "ring", "one peer", "random ring", "Ada", "pairs", "node peers"]
LARGE_SCALES = [96, 336, 1008]
ON_GRAPHS = {
    "Ada, dense start": "Ada dense",
    "Ada, paper's density": "Ada",
    "random ring": "random ring",
}
"""The graphs on which gossip is compared with `dpsgd`, and the names of the latter's runs."""
MEASURES = {"neighbors": "neighbors", "gini": "Gini", "consensus_distance": "distance"}


def read(folder: Path) -> tuple[Cells, Cells]:
    """Return the runs at tuned rates, and those at the rate of allreduce."""
    tuned, common = {}, {}
    for n in SCALES:
        records = Records(f"fashion/n{n}", folder)
        for name in ("allreduce", *SPARSE):
            tuned[name, n] = records[name]
            # A graph has no second run if its tuned rate is that of allreduce.
            common[name, n] = records.get(f"{name}, shared rate") or records[name]
    return tuned, common


def from_allreduce(cells: Cells) -> dict[tuple[str, int], Difference]:
    """Return each graph's difference from allreduce at its scale."""
    keys = [(name, n) for name in SPARSE for n in SCALES]
    return paired({(name, n): (accuracies(cells[name, n]), accuracies(cells["allreduce", n])) for name, n in keys})


def accuracy_table(cells: Cells) -> Table:
    """Return the accuracy of allreduce, and the difference of each graph from it."""
    found = from_allreduce(cells)
    return [
        ["replicas", *(f"{n:,}" for n in SCALES)],
        ["allreduce", *(f"{np.mean(accuracies(cells['allreduce', n])):.1f} %" for n in SCALES)],
        *([name, *(difference_text(found[name, n]) for n in SCALES)] for name in SPARSE),
    ]


def default_table(folder: Path) -> Table:
    """Return the differences of `dpsgd` and of gossip from allreduce on some graphs, with the peak learning rates."""
    records = {n: Records(f"fashion/n{n}", folder) for n in LARGE_SCALES}
    cells = {}
    for (title, name), algorithm, n in product(ON_GRAPHS.items(), ("dpsgd", "gossip"), LARGE_SCALES):
        implementation = name if algorithm == "dpsgd" else f"gossip {name}"
        if n // 9 >= MAX_START:
            # The paper's density is the dense start.
            implementation = implementation.removesuffix(" dense")
        cells[title, algorithm, n] = records[n][implementation]
    found = paired({key: (accuracies(rows), accuracies(records[key[-1]]["allreduce"])) for key, rows in cells.items()})

    def text(key: tuple[str, str, int]) -> str:
        return f"{difference_text(found[key])} ({number(cells[key][0], 'rate'):.2g})"

    rows = dict.fromkeys(key[:2] for key in cells)
    return [
        ["graph", "algorithm", *(f"{n:,}" for n in LARGE_SCALES)],
        *([*row, *(text((*row, n)) for n in LARGE_SCALES)] for row in rows),
    ]


def observations_table(tuned: Cells, common: Cells) -> Table:
    """Return Kendall's tau of accuracy and each measure among the graphs of a seed, as the mean over seeds."""

    def tau(cells: Cells, column: str, n: int) -> str:
        accuracy = np.array([accuracies(cells[name, n]) for name in SPARSE])
        measure = np.array([[number(row, column) for row in cells[name, n]] for name in SPARSE])
        return margin_text(statistics.mean(statistics.tau(measure.T, accuracy.T).tolist()), digits=2)

    return [
        ["measure", "learning rate", *(f"{n:,}" for n in SCALES)],
        *(
            [title, rates, *(tau(cells, column, n) for n in SCALES)]
            for column, title in MEASURES.items()
            for rates, cells in (("shared", common), ("tuned", tuned))
        ),
    ]


def loss_table(tuned: Cells) -> Table:
    """Return what each implementation loses from the smallest scale to the largest, and its worst replica there."""
    least, most = SCALES[0], SCALES[-1]
    names = ["allreduce", *SPARSE]
    found = paired({name: (accuracies(tuned[name, most]), accuracies(tuned[name, least])) for name in names})

    def mean(name: str, column: str) -> float:
        return float(np.mean([number(row, column) for row in tuned[name, most]]))

    return [
        [
            "",
            f"change, {least} to {most:,}",
            "tuned learning rates",
            f"worst replica on {most:,}",
        ],
        *(
            [
                name,
                difference_text(found[name]),
                ", ".join(f"{number(tuned[name, n][0], 'rate'):.2g}" for n in SCALES),
                f"{mean(name, 'replicas_worst'):.1f} %",
            ]
            for name in names
        ),
    ]


def tables(folder: Path) -> dict[str, Table]:
    """Return the tables of the page by their names."""
    tuned, common = read(folder)
    return {
        "tuned rates": accuracy_table(tuned),
        "graphs": default_table(folder),
        "common rate": accuracy_table(common),
        "losses": loss_table(tuned),
        "correlations": observations_table(tuned, common),
    }


def pictures(folder: Path) -> dict[str, Any]:
    """Return the differences from allreduce over the scale, and the accuracy at the largest one over two measures."""
    tuned, _ = read(folder)
    figure = plotting.blank_figure(10.5, 4.1)
    by_scale, *others = figure.subplots(1, 3, width_ratios=(3, 2, 2))
    found, most = from_allreduce(tuned), SCALES[-1]
    for index, name in enumerate(SPARSE):
        # Side by side, or the bars would cover each other.
        places = [n * 1.05 ** (index - 4) for n in SCALES]
        draw_intervals(by_scale, index, name, places, [found[name, n].interval for n in SCALES])
        for axis, column in zip(others, ("neighbors", "gini"), strict=True):
            values = [number(row, column) for row in tuned[name, most]]
            plotting.draw_curve(
                axis, index, name, values, accuracies(tuned[name, most]), linestyle="none", markersize=5
            )
    by_scale.axhline(0, color="0.5", linestyle="--", label="allreduce")
    by_scale.set(xlabel="replicas", ylabel="difference from allreduce (points)", title="Tuned learning rates (95 % CI)")
    log_ticks(by_scale, SCALES)
    for axis, label in zip(others, ("neighbors", "Gini coefficient of the norms"), strict=True):
        axis.axhline(np.mean(accuracies(tuned["allreduce", most])), color="0.5", linestyle="--")
        axis.set(xlabel=label, ylabel="test accuracy (%)", title=f"{most:,} replicas, per seed")
        axis.grid(alpha=0.3)
    log_ticks(others[0], [1, 2, 4, 10, 57, 400])
    others[1].locator_params(axis="x", nbins=4)
    plotting.legend(figure, 5)
    return {"scale.png": figure}
