"""The course of training: learning curves against epoch, samples, traffic and time, and how graphs have adapted."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

from hvd_gossip.dbench.report.groups import Group, ReportData
from hvd_gossip.dbench.report.panel import Panel, curve_rows, draw_band, is_unbounded, plot_by_scale
from hvd_gossip.dbench.runs import Run
from hvd_gossip.utils.plotting import grid, label_axis, leave_out_explosions, legend
from hvd_gossip.utils.tables import Rows

__all__ = ["MEGABYTES", "costs_so_far", "decisions", "plot_costs", "plot_epochs", "plot_feedback", "plot_neighbors"]

BAND = "Lines show the mean over seeds, and bands show the minimum and maximum. A diverging curve may leave its plot."
MEGABYTES = "MB sent per replica"
MODELLED_TIME = "modelled time (s)"


def plot_epochs(data: ReportData) -> Panel:
    """Plot metric, training loss and consensus distance against the epoch."""
    title = data.first_run.metric_title
    lines = (
        (f"{title}, averaged model", Run.metric_values, "linear"),
        (f"{title}, mean of replicas", lambda run: run.metric_values("_mean"), "linear"),
        ("training loss", lambda run: run.values("train_loss"), "log"),
        ("consensus distance", lambda run: run.values("consensus_distance"), "log"),
    )
    figure, rows = plot_by_scale(data, lines)
    caption = (
        f"Test {data.first_run.metric} after each epoch. {BAND} The consensus distance is omitted where the replicas "
        "are identical."
    )
    caption += describe_loss(data)
    return Panel("learning_curves", "Learning curves", caption, figure, rows)


def describe_loss(data: ReportData) -> str:
    """Return a warning about the training loss if any run has non-IID data."""
    if not any(run.config.get("data", {}).get("dirichlet") for run in data.runs):
        return ""
    return " The training loss is that of each replica on its own non-IID shard, which it may fit by drifting away."


def costs_so_far(run: Run) -> dict[str, np.ndarray]:
    """Return by name the samples, megabytes and seconds that a run has used by the end of each epoch."""
    samples = run.info["task"].get("samples", 0)
    time = {MODELLED_TIME if run.is_modelled else "training time (s)": run.elapsed}
    return {
        "samples of all replicas": samples * np.arange(1, len(run.records) + 1),
        MEGABYTES: np.cumsum(run.values("bytes_per_step") * run.steps) / 1e6,
        **(time if np.isfinite(run.elapsed).any() else {}),
    }


def plot_costs(data: ReportData) -> Panel:
    """Plot the metric of the averaged model, with virtual time also the loss, against samples, megabytes and time."""
    names = list(dict.fromkeys(name for run in data.runs for name in costs_so_far(run)))
    quantities: dict[str, Callable[[Run], np.ndarray]] = {data.first_run.metric_title: Run.metric_values}
    if MODELLED_TIME in names:
        quantities["training loss"] = lambda run: run.values("train_loss")
    lines = [(n, title, value) for n in data.scales for title, value in quantities.items()]
    figure, axes = grid(len(lines), len(names))
    rows: Rows = []
    for plots, (n, title, value) in zip(axes, lines, strict=True):
        for axis, name in zip(plots, names, strict=True):
            for group in data.groups_at(n):
                rows += draw_costs(axis, group, name, title, value)
            if name == MEGABYTES and any((line.get_xdata() > 0).any() for line in axis.lines):
                axis.set_xscale("log")
            else:
                # Six digits would run into the next label.
                axis.ticklabel_format(axis="x", scilimits=(-3, 4))
            label_axis(axis, f"{title}, n = {n:,}" if axis is plots[0] else "", name)
        if is_unbounded(data, title):
            leave_out_explosions(plots)
    legend(figure)
    caption = (
        f"Test {data.first_run.metric} of the averaged model against the samples of all replicas, the megabytes that "
        f"one replica sent, and the training time. {BAND} The megabytes include those within a node, and are the "
        "theoretical minimum for allreduce."
    )
    if MODELLED_TIME in names:
        caption += " Modeled time is the training time on the machine that the --clock options describe."
        caption += describe_loss(data)
    return Panel("budgets", "Cost of learning", caption, figure, rows)


def draw_costs(axis: Any, group: Group, name: str, title: str, value: Callable[[Run], np.ndarray]) -> Rows:
    """Draw a quantity of a group against one of `costs_so_far`, if all runs have it, and return the numbers."""
    if not all(name in costs_so_far(run) for run in group.runs):
        return []
    values, costs = group.curves(value), group.curves(lambda run: costs_so_far(run)[name])
    draw_band(axis, group, values, np.ma.masked_invalid(costs).mean(axis=0).filled(np.nan))
    seeds = [run.config["seed"] for run in group.runs]
    return [
        {**row, "axis": name, "spent": float(costs[seeds.index(row["seed"]), row["epoch"] - 1])}
        for row in curve_rows(group, title, values)
    ]


def plot_neighbors(data: ReportData) -> Panel:
    """Plot the number of neighbors of adaptive graphs against the epoch."""
    adaptive = ReportData(list(filter(has_adaptive_graph, data.groups)))
    if not adaptive.groups:
        return Panel.empty("adaptive_graphs")
    lines = [("neighbors per step", partial(Run.values, name="neighbors_per_step"), "linear")]
    figure, rows = plot_by_scale(adaptive, lines)
    caption = "Neighbors that each replica received from in a step of each epoch, as counted during training."
    return Panel("adaptive_graphs", "Adaptive graphs", caption, figure, rows)


def has_adaptive_graph(group: Group) -> bool:
    return group.graph_name == "ada" or "next_neighbors" in group.runs[0].records[0]


def plot_feedback(data: ReportData) -> Panel:
    """Plot what gossip has measured and decided against the epoch, for the runs that have recorded it."""
    title = "Gain, excess loss and late steps"
    names = {"gain": "gain", "excess loss": "excess_loss", "late steps": "delayed_part"}
    measured = ReportData([group for group in data.groups if group.runs[0].records[0].keys() & names.values()])
    if not measured.groups:
        return Panel.empty("feedback")
    lines = [
        (label, partial(Run.values, name=name), "linear")
        for label, name in names.items()
        if any(name in run.records[0] for run in measured.runs)
    ]
    figure, rows = plot_by_scale(measured, lines)
    caption = (
        "Means over the steps of each epoch. The gain lengthens the updates of optimizers such as Adam. The excess "
        "loss estimates how far the mean loss of the replicas is above that of their common model. Late steps are "
        f"given as a fraction of all steps. {BAND}"
    )
    return Panel("feedback", title, caption, figure, rows)


def decisions(data: ReportData) -> Rows:
    """Return a row for each change that an adaptive graph has made, with the measured value and the reason."""
    rows: Rows = []
    for group in data.groups:
        for run in group.runs:
            previous = None
            for record in run.records:
                if (k := record.get("next_neighbors")) is not None and k != previous:
                    rows.append(
                        {"implementation": group.implementation, "n": group.n, "seed": run.config["seed"],
                         "after epoch": record["epoch"], "neighbors": k, "measured": rounded(record.get("measured")),
                         "reason": record.get("reason", "")}
                    )  # fmt: skip
                    previous = k
    return rows


def rounded(measured: object) -> object:
    """Return a measurement, or several by name, with three digits."""
    if isinstance(measured, dict):
        return ", ".join(f"{name} {rounded(value)}" for name, value in measured.items())
    return float(f"{measured:.3g}") if isinstance(measured, float) else measured
