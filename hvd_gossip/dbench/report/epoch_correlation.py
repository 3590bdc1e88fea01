"""The correlation of dispersion and metric over the runs of a scale, epoch by epoch."""

from __future__ import annotations

import numpy as np

from hvd_gossip.dbench import statistics
from hvd_gossip.dbench.report.dispersion import mean_dispersion
from hvd_gossip.dbench.report.groups import Group, ReportData
from hvd_gossip.dbench.report.panel import Panel
from hvd_gossip.utils.plotting import draw_curve, grid, label_axis, legend, whole_ticks
from hvd_gossip.utils.tables import Rows

__all__ = ["correlations", "plot"]

RESAMPLES = 1000
"""Resamples for the interval of each epoch."""


def correlations(groups: list[Group], is_averaged: bool) -> list[statistics.Interval]:
    """Return Kendall's tau of the runs' Gini coefficient and metric at the end of each epoch.

    Args:
        groups: with the same number of replicas.
        is_averaged: whether the dispersion is that after the last average of the epoch rather than before it.
    """
    runs = [run for group in groups for run in group.runs]
    length = min(len(run.records) for run in runs)
    dispersion = np.stack([mean_dispersion(run, "gini", is_averaged)[:length] for run in runs])
    metric = np.stack([run.metric_values()[:length] for run in runs])
    return [statistics.correlation(*pair, resamples=RESAMPLES) for pair in zip(dispersion.T, metric.T, strict=True)]


def plot(data: ReportData) -> Panel:
    """Plot the correlation against the epoch, with a plot for each scale."""
    figure, axes = grid(1, len(data.scales))
    rows: Rows = []
    for axis, n in zip(axes[0], data.scales, strict=True):
        for number, when in enumerate(("before", "after")):
            found = correlations(data.groups_at(n), when == "after")
            values = np.array(found)
            present = np.flatnonzero(np.isfinite(values[:, 0]))
            estimates, *band = values[present].T
            draw_curve(axis, number, f"{when} averaging", present + 1, estimates, band, marker="o")
            rows += [
                {"n": n, "epoch": epoch, "dispersion": f"{when} averaging", "tau": tau, "low": low, "high": high}
                for epoch, (tau, low, high) in enumerate(found, start=1)
                if np.isfinite(tau)
            ]
        axis.axhline(0, color="0.4", linewidth=0.8)
        axis.set(title=f"n = {n:,}", ylim=(-1.05, 1.05))
        whole_ticks(axis)
        label_axis(axis, "Kendall's tau" if axis is axes[0, 0] else "", "epoch")
    legend(figure)
    metric = data.first_run.metric
    caption = (
        f"Kendall's tau of the Gini coefficient of norms and the test {metric} of the averaged model after the same "
        "epoch, over all runs with so many replicas, with its 95 % bootstrap interval. Epochs in which all runs are "
        "equally dispersed, or were not evaluated, have none."
    )
    return Panel("epoch_correlation", f"Dispersion and {metric} epoch by epoch", caption, figure, rows)
