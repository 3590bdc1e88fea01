"""What the metric goes with: neighbors, spectral gap and dispersion, at the end and epoch by epoch."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable
from functools import lru_cache, partial
from typing import Any

import numpy as np

from hvd_gossip.algorithms.dpsgd import DPSGD
from hvd_gossip.algorithms.gossip import Gossip
from hvd_gossip.dbench import statistics
from hvd_gossip.dbench.report.dispersion import mean_dispersion
from hvd_gossip.dbench.report.groups import Group, ReportData
from hvd_gossip.dbench.report.panel import Panel, Plot, arrange
from hvd_gossip.dbench.runs import Run
from hvd_gossip.graphs import schedule
from hvd_gossip.graphs.analysis.consensus import consensus_rate
from hvd_gossip.utils.plotting import draw_curve, label_axis, whole_ticks
from hvd_gossip.utils.tables import Rows

__all__ = ["GAP", "GINI", "NEIGHBORS", "QUANTITIES", "distinct", "draw_points", "gini", "plot", "plot_epochs"]

MAX_GAP_REPLICAS = 2048
"""The spectral gap of larger graphs takes too long and is left out."""
NEIGHBORS = "neighbors per step"
GAP = "spectral gap"
GINI = "Gini coefficient of norms"
ONCE = "Allreduce and the complete graph train identically, so only one of them is included in tau."


def distinct(groups: list[Group]) -> list[Group]:
    """Return the groups of a scale with one of those that take the exact mean in each step, an allreduce if any."""

    def is_exact(run: Run) -> bool:
        if run.has_four_bits:
            return False
        method = run.method
        # With the other order, each replica applies its own gradient after the mean.
        is_plain = type(method) is DPSGD and method.order == "atc" and run.config["compression"] == "none"
        return run.centralized or (is_plain and bool((run.values("neighbors_per_step") == run.config["n"] - 1).all()))

    exact = sorted((group for group in groups if is_exact(group.runs[0])), key=lambda group: not group.centralized)
    return [group for group in groups if not any(group is repeated for repeated in exact[1:])]


def neighbors(run: Run) -> float:
    """Return the neighbors that a replica receives from in a step, the mean over all steps; n - 1 for an allreduce."""
    if run.centralized:
        return float(run.config["n"] - 1)
    if not (run.has_graph or run.is_gossip):
        # The replicas of local SGD do not average in each step.
        return math.nan
    values = run.values("neighbors_per_step")
    return float(np.nanmean(values)) if np.isfinite(values).any() else math.nan


def spectral_gap(run: Run) -> float:
    """Return the spectral gap of a run's graph in the middle of the run; 1 for a mean of all gradients."""
    if run.centralized or isinstance(run.method, Gossip):
        return 1.0
    if not run.has_graph:
        return math.nan
    # With groups of ranks the graph connects groups.
    n = run.config["n"] // int(run.config.get("group_size") or 1)
    middle = len(run.records) // 2
    degree = run.records[middle].get("neighbors_per_step")
    if run.config["graph"].startswith("ada_feedback") and degree is not None:
        # The degree was decided during training, so that only the records know it.
        return graph_gap(f"ring_lattice:k={round(degree)}" if degree < n - 1 else "complete", n, 0, 0)
    if "next_neighbors" in run.records[middle]:
        # A new instance of a user's adaptive schedule would give its first graph.
        return math.nan
    return graph_gap(run.config["graph"], n, run.config["seed"], middle)


@lru_cache(maxsize=256)
def graph_gap(graph: str, n: int, seed: int, epoch: int) -> float:
    """Return the spectral gap of a graph; NaN where it has none or would take too long."""
    if n > MAX_GAP_REPLICAS:
        return math.nan
    try:
        # Training has warned about a graph that does not preserve the mean.
        with warnings.catch_warnings(action="ignore", category=UserWarning):
            return consensus_rate(schedule(graph, n, seed), None, epoch).gap
    except ValueError:
        return math.nan


def gini(run: Run) -> float:
    """Return the Gini coefficient of the tensors' norms, the mean over tensors and epochs; NaN without norms."""
    values = mean_dispersion(run, "gini")
    return float(values[np.isfinite(values)].mean()) if np.isfinite(values).any() else math.nan


QUANTITIES: dict[str, tuple[Callable[[Run], float], str]] = {
    NEIGHBORS: (neighbors, "log"),
    GAP: (spectral_gap, "log"),
    GINI: (gini, "linear"),
}
"""By name, the quantities that the metric is plotted against, and the scales of their axes."""


def plot(data: ReportData) -> Panel:
    """Plot the final metric against each quantity, one point for each run."""
    rows: Rows = [
        {"implementation": group.implementation, "n": n, "seed": run.config["seed"], "quantity": name,
         "x": value(run), "metric": run.final_metric()}
        for n in data.scales for name, (value, _) in QUANTITIES.items()
        for group in data.groups_at(n) for run in group.runs
    ]  # fmt: skip
    scales = [n for n in data.scales if len(data.groups_at(n)) > 1]
    names = list(dict.fromkeys(row["quantity"] for row in rows if row["n"] in scales and row["x"] > 0))
    if not names:
        return Panel.empty("connections", rows)
    plots = [
        Plot(f"{name} n{n}", partial(draw_connection, groups=data.groups_at(n), name=name))
        for n in scales
        for name in names
    ]
    caption = (
        f"Final test {data.first_run.metric} of the averaged model, one point for each run of any algorithm. Kendall's "
        "tau describes these points, and is not a test. An allreduce counts as n - 1 neighbors and a gap of 1. If a "
        "graph changes between epochs, its gap is taken halfway through the run. Other methods without a graph, such "
        f"as local SGD, have only a Gini coefficient, which is averaged over tensors and epochs. {ONCE}"
    )
    return Panel("connections", "Connections and dispersion", caption, arrange(plots, len(names)), rows, plots)


def draw_connection(axis: Any, groups: list[Group], name: str) -> None:
    """Draw the final metrics of one scale against one of `QUANTITIES`."""
    value, scale = QUANTITIES[name]
    points = {group.implementation: draw_points(axis, group, value, scale) for group in groups}
    counted = (points[group.implementation] for group in distinct(groups))
    x, y = (np.concatenate(parts) for parts in zip(*counted, strict=True))
    tau = rank_correlation(x, y)
    axis.set_title(f"n = {groups[0].n:,}" + ("" if math.isnan(tau) else f": tau {tau:.2f}"))
    axis.set_xscale(scale if (x > 0).any() else "linear")
    label_axis(axis, groups[0].runs[0].metric_title, name)
    if axis.get_xscale() == "linear":
        axis.locator_params(axis="x", nbins=5)


def draw_points(axis: Any, group: Group, value: Callable[[Run], float], scale: str) -> tuple[np.ndarray, np.ndarray]:
    """Draw a group's points, and return their coordinates, each of shape [runs]."""
    x, y = np.array([value(run) for run in group.runs]), np.array(group.final_metrics())
    shown = (x > 0) if scale == "log" else np.isfinite(x)
    draw_curve(axis, group.number, group.implementation, x[shown], y[shown], linestyle="none", markersize=6, alpha=0.85)
    return x, y


def rank_correlation(x: np.ndarray, y: np.ndarray) -> float:
    """Return Kendall's tau of the finite pairs, or NaN."""
    finite = np.isfinite(x) & np.isfinite(y)
    return float(statistics.tau(x[finite], y[finite]))


def correlations(groups: list[Group], is_averaged: bool) -> list[float]:
    """Return Kendall's tau of the Gini coefficient, before or after averaging, and the metric in each epoch."""
    runs = [run for group in distinct(groups) for run in group.runs]
    length = min(len(run.records) for run in runs)
    dispersion = np.stack([mean_dispersion(run, "gini", is_averaged)[:length] for run in runs])
    metric = np.stack([run.metric_values()[:length] for run in runs])
    return [rank_correlation(*pair) for pair in zip(dispersion.T, metric.T, strict=True)]


def plot_epochs(data: ReportData) -> Panel:
    """Plot the correlation against the epoch, with a plot for each scale."""
    plots = []
    rows: Rows = []
    for n in data.scales:
        taus = {
            f"{when} averaging": np.array(correlations(data.groups_at(n), when == "after"))
            for when in ("before", "after")
        }
        numbers = [
            {"n": n, "epoch": epoch, "dispersion": label, "tau": float(tau)}
            for label, values in taus.items()
            for epoch, tau in enumerate(values, start=1)
            if np.isfinite(tau)
        ]
        if numbers:
            plots.append(Plot(f"n{n}", partial(draw_correlations, n=n, taus=taus)))
        rows += numbers
    if not plots:
        return Panel.empty("epoch_correlation")
    metric = data.first_run.metric
    caption = (
        f"Kendall's tau of the Gini coefficient of norms and the test {metric} of the averaged model after the same "
        "epoch, over all runs with that number of replicas. Tau is undefined for "
        "epochs without an evaluation or in which all runs are equally dispersed. " + ONCE
    )
    return Panel("epoch_correlation", f"Dispersion and {metric} epoch by epoch", caption, arrange(plots), rows, plots)


def draw_correlations(axis: Any, n: int, taus: dict[str, np.ndarray]) -> None:
    """Draw the `correlations` of one scale, given by their labels."""
    for number, (label, values) in enumerate(taus.items()):
        present = np.flatnonzero(np.isfinite(values))
        draw_curve(axis, number, label, present + 1, values[present], marker="o")
    axis.axhline(0, color="0.4", linewidth=0.8)
    axis.set(title=f"n = {n:,}", ylim=(-1.05, 1.05))
    whole_ticks(axis)
    label_axis(axis, "Kendall's tau", "epoch")
