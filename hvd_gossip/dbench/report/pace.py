"""The pace of replicas that need no common clock: who was slow, and who waited."""

from __future__ import annotations

import numpy as np

from hvd_gossip.dbench.report.groups import Group, ReportData
from hvd_gossip.dbench.report.panel import Panel
from hvd_gossip.utils.plotting import (
    add_legend,
    blank_figure,
    draw_curve,
    labeled,
    whole_ticks,
)
from hvd_gossip.utils.tables import Rows

__all__ = ["plot"]

PACE_TITLE = "Pace of the replicas"
SUMS = ("steps", "exchanges", "compute_seconds", "wait_seconds", "exchange_seconds")


def totals(group: Group) -> dict[str, np.ndarray] | None:
    """Return what each replica did in the whole run, `[n]`, the mean over seeds; None where it is not recorded."""
    records = [[record["asynchrony"] for record in run.records if "asynchrony" in record] for run in group.runs]
    if not all(records):
        return None
    values = {name: np.mean([np.sum([r[name] for r in run], axis=0) for run in records], axis=0) for name in SUMS}
    gradients = [np.sum([np.multiply(r["staleness_mean"], r["steps"]) for r in run], axis=0) for run in records]
    values["steps per second"] = values["steps"] / np.maximum(values["compute_seconds"], 1e-9)
    values["staleness"] = np.mean(gradients, axis=0) / np.maximum(values["steps"], 1)
    values["largest staleness"] = np.max([np.max([r["staleness_max"] for r in run], axis=0) for run in records], axis=0)
    return values


def plot(data: ReportData) -> Panel:
    """Plot how fast each replica was, and how long it waited."""
    groups = [(group, values) for group in data.groups if (values := totals(group))]
    if not groups:
        return Panel("pace", PACE_TITLE, "No plot: no run has replicas with a pace of their own.", None, [])
    figure = blank_figure(11, 3.8)
    axes = figure.subplots(1, 2)
    for number, (group, values) in enumerate(groups):
        label = f"{group.implementation}, n = {group.n:,}"
        for axis, name in zip(axes, ("steps per second", "wait_seconds"), strict=True):
            draw_curve(
                axis, number, label, range(len(values[name])), values[name], marker="o", markersize=3, linewidth=1
            )
    for axis, name in zip(axes, ("steps per second, without waiting", "seconds of waiting"), strict=True):
        axis.set(xlabel="replica", ylabel=name)
        axis.set_ylim(bottom=0)
        whole_ticks(axis)
        axis.grid(alpha=0.3)
    add_legend(
        axes[0], labeled(axes[0]), loc="lower left", bbox_to_anchor=(0.0, 1.0), ncols=2, frameon=False, fontsize=8
    )
    caption = (
        "Replicas wait for a slow one at the end of an epoch at most. Means over seeds. The staleness of a gradient, "
        "in the table, is the number of steps that others took while it was computed."
    )
    return Panel(
        "pace", PACE_TITLE, caption, figure, [row for group, values in groups for row in pace_rows(group, values)]
    )


def pace_rows(group: Group, values: dict[str, np.ndarray]) -> Rows:
    """Return a row for each replica."""
    return [
        {
            "implementation": group.implementation,
            "n": group.n,
            "replica": replica,
            **{name.replace("_seconds", " (s)"): float(value[replica]) for name, value in values.items()},
        }
        for replica in range(len(values["steps"]))
    ]
