"""Tables and pictures of the study of the spectral gap."""

from __future__ import annotations

import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import scipy.stats

from hvd_gossip.dbench import statistics
from hvd_gossip.metrics.targets import first_reached
from hvd_gossip.utils import plotting
from mpi_scripts.studies.pages.layout import (
    Cells,
    Table,
    accuracies,
    difference_text,
    draw_intervals,
    log_ticks,
    paired,
)
from mpi_scripts.studies.results import Records, Row, number, numbers

SCALES = [16, 64, 128]
LEARNERS = ["allreduce", "ring", "random ring", "delay-by-one", "asynchronous ring", "asynchronous random ring"]
TARGET = 60.0
"""Percent of frames."""
REPAIRS = {"synchronous": ("random ring", "ring"), "asynchronous": ("asynchronous random ring", "asynchronous ring")}


def read(folder: Path) -> tuple[Cells, Cells]:
    """Return the runs of equal learners and those with a slow one, where synchronous ones only take longer."""
    even, slow = {}, {}
    for n in SCALES:
        records = Records(f"speech/n{n}", folder)
        for name in LEARNERS:
            even[name, n] = records[name]
            if name.startswith("asynchronous"):
                slow[name, n] = records[f"{name}, slow"]
            else:
                slow[name, n] = [row | {"seconds_by_epoch": row["seconds_by_epoch_if_slow"]} for row in even[name, n]]
    return even, slow


def seconds_in_all(row: Row) -> float:
    """Return the modelled seconds of all epochs."""
    return numbers(row, "seconds_by_epoch")[-1]


def seconds_to_target(row: Row) -> float:
    """Return the modelled seconds to the target; NaN if it is missed."""
    return first_reached(numbers(row, "seconds_by_epoch"), numbers(row, "accuracy_by_epoch"), TARGET)


def accuracy_table(cells: Cells) -> Table:
    """Return the accuracy of allreduce, the difference of the others from it, and what random order gains."""
    pairs = {name: (name, "allreduce") for name in LEARNERS if name != "allreduce"}
    pairs |= {f"random − fixed, {kind}": pair for kind, pair in REPAIRS.items()}
    found = paired(
        {
            (title, n): (accuracies(cells[one, n]), accuracies(cells[other, n]))
            for title, (one, other) in pairs.items()
            for n in SCALES
        }
    )
    return [
        ["replicas", *map(str, SCALES)],
        ["allreduce", *(f"{np.mean(accuracies(cells['allreduce', n])):.1f} %" for n in SCALES)],
        *([title, *(difference_text(found[title, n]) for n in SCALES)] for title in pairs),
    ]


def seconds_table(even: Cells, slow: Cells) -> Table:
    """Return the seconds of a run, and at the largest scale those to the target; the others pass it too early."""
    most = SCALES[-1]

    def text(seconds: Callable[[Row], float], name: str, n: int) -> str:
        means = [scipy.stats.gmean(list(map(seconds, cells[name, n]))) for cells in (even, slow)]
        return " / ".join(f"{mean:,.0f}" if math.isfinite(mean) else "–" for mean in means)

    return [
        ["replicas", *map(str, SCALES), f"{most}, to {TARGET:g} %", "learning rates"],
        *(
            [
                name,
                *(text(seconds_in_all, name, n) for n in SCALES),
                text(seconds_to_target, name, most),
                ", ".join(f"{number(even[name, n][0], 'rate'):g}" for n in SCALES),
            ]
            for name in LEARNERS
        ),
    ]


def tables(folder: Path) -> dict[str, Table]:
    """Return the tables of the page by their names."""
    even, slow = read(folder)
    return {"accuracy": accuracy_table(even), "seconds": seconds_table(even, slow)}


def pictures(folder: Path) -> dict[str, Any]:
    """Return the accuracy over the scale, and over the time at the largest one without and with a slow learner."""
    even, slow = read(folder)
    figure = plotting.blank_figure(10.5, 3.8)
    by_scale, *by_time = figure.subplots(1, 3)
    for index, name in enumerate(LEARNERS):
        intervals = [statistics.mean(accuracies(even[name, n])) for n in SCALES]
        draw_intervals(by_scale, index, name, [n * 1.03 ** (index - 2.5) for n in SCALES], intervals)
        for axis, cells in zip(by_time, (even, slow), strict=True):
            rows = cells[name, SCALES[-1]]
            x, y = (
                np.mean([numbers(row, f"{what}_by_epoch") for row in rows], axis=0) for what in ("seconds", "accuracy")
            )
            plotting.draw_curve(axis, index, name, x, y)
    by_scale.set(xlabel="replicas", ylabel="frame accuracy (%)", title="After eight epochs (95 % CI)")
    log_ticks(by_scale, SCALES)
    for axis, title in zip(by_time, ("no straggler", "10× straggler"), strict=True):
        axis.axhline(TARGET, color="0.5", linestyle="--", linewidth=1)
        axis.set(xlabel="simulated time (s)", title=f"{SCALES[-1]} replicas, {title}", ylim=(40, 75), xlim=(0, None))
        axis.grid(alpha=0.3)
    plotting.legend(figure, len(LEARNERS))
    return {"gap.png": figure}
