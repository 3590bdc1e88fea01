"""The time of a step: computation, communication, and the recording of norms."""

from __future__ import annotations

import math

import numpy as np

from hvd_gossip.dbench.report.groups import Group, ReportData
from hvd_gossip.dbench.report.panel import Panel
from hvd_gossip.dbench.runs import Run
from hvd_gossip.utils.plotting import COLORS, blank_figure
from hvd_gossip.utils.tables import Rows

__all__ = ["plot"]

PARTS = {
    "computation": "compute_seconds_per_step",
    "communication": "communication_seconds_per_step",
    "recording of norms": "norms_seconds_per_step",
}
"""The parts of a step, with their entries in the records."""


def milliseconds(group: Group, entry: str) -> float:
    """Return a part's median over epochs, the first one left out, and the mean over seeds; NaN if not recorded."""

    def median(run: Run) -> float:
        values = run.values(entry)
        values = values[1:] if len(values) > 1 else values
        return float(np.median(values)) if np.isfinite(values).all() else math.nan

    return 1e3 * float(np.mean([median(run) for run in group.runs]))


def plot(data: ReportData) -> Panel:
    """Plot the parts of a step as a bar for each implementation and scale."""
    times = [{name: milliseconds(group, entry) for name, entry in PARTS.items()} for group in data.groups]
    labels = [f"{group.implementation}, n = {group.n:,}" for group in data.groups]
    figure = blank_figure(9.5, 0.27 * len(labels) + 1.6)
    axis, left = figure.subplots(), np.zeros(len(labels))
    for number, name in enumerate(PARTS):
        widths = np.nan_to_num([parts[name] for parts in times])
        axis.barh(range(len(labels)), widths, left=left, color=COLORS[number], label=name)
        left += widths
    axis.set_yticks(range(len(labels)), labels)
    axis.invert_yaxis()
    axis.set_xlim(0, 1.05 * max(left.max(), 1e-9))
    axis.set(xlabel="ms per step")
    axis.grid(axis="x", alpha=0.3)
    axis.legend(loc="lower center", bbox_to_anchor=(0.5, 1.0), ncols=len(PARTS), frameon=False)
    rows: Rows = [
        {
            "implementation": group.implementation,
            "n": group.n,
            **{f"{name} (ms)": value for name, value in parts.items()},
        }
        for group, parts in zip(data.groups, times, strict=True)
    ]
    caption = (
        "Medians over epochs, without the first one; means over seeds. A simulation computes all replicas in one "
        "process."
    )
    return Panel("costs", "Computation and communication", caption, figure, rows)
