"""The number of neighbors of graphs that adapt during training, and the reasons of each change."""

from __future__ import annotations

import numpy as np

from hvd_gossip.dbench.report.groups import Group, ReportData
from hvd_gossip.dbench.report.panel import Panel, plot_by_scale
from hvd_gossip.dbench.runs import Run
from hvd_gossip.utils.tables import Rows

__all__ = ["decisions", "plot"]

ADAPTIVE_TITLE = "Adaptive graphs"


def neighbors(run: Run) -> np.ndarray:
    """Return the neighbors per step in each epoch, of shape [epochs]."""
    return run.values("neighbors_per_step")


def is_adaptive(group: Group) -> bool:
    """Return whether the graph of a group changes its number of neighbors during training."""
    return group.runs[0].config["graph"].startswith("ada") and not group.centralized


def plot(data: ReportData) -> Panel:
    """Plot the number of neighbors of adaptive graphs against the epoch."""
    adaptive = ReportData([group for group in data.groups if is_adaptive(group)])
    if not adaptive.groups:
        return Panel(
            "adaptive_graphs", ADAPTIVE_TITLE, "No plot: none of the implementations adapts its graph.", None, []
        )
    lines = [("neighbors per step", neighbors, "linear")]
    figure, rows = plot_by_scale(adaptive, lines)
    caption = "Neighbors that each replica received from in a step of each epoch, as counted during training."
    return Panel("adaptive_graphs", ADAPTIVE_TITLE, caption, figure, rows)


def decisions(data: ReportData) -> Rows:
    """Return a row for each change that `ada_feedback` made, with the measured value and the reason."""
    rows: Rows = []
    for group in data.groups:
        for run in group.runs:
            previous = None
            for record in run.records:
                if (k := record.get("next_neighbors")) is not None and k != previous:
                    rows.append(
                        {"implementation": group.implementation, "n": group.n, "seed": run.config["seed"],
                         "after epoch": record["epoch"], "neighbors": k, "measured": record.get("measured"),
                         "reason": record.get("reason", "")}
                    )  # fmt: skip
                    previous = k
    return rows
