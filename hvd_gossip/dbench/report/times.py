"""Where the time goes: the parts of a step, and which replicas were slow or waited."""

from __future__ import annotations

import math
from functools import partial
from typing import Any

import numpy as np

from hvd_gossip.dbench.modelled_time import mean_times
from hvd_gossip.dbench.report.groups import Group, ReportData
from hvd_gossip.dbench.report.panel import Panel, Plot, arrange
from hvd_gossip.dbench.report.scaling import list_names
from hvd_gossip.dbench.report.time_to_target import duration_of
from hvd_gossip.dbench.statistics import steady_median
from hvd_gossip.utils.plotting import COLORS, blank_figure, draw_curve, label_axis, spans_decades, whole_ticks
from hvd_gossip.utils.tables import Rows

__all__ = ["plot_pace", "plot_step"]

PARTS = {
    "computation": "compute_seconds_per_step",
    "communication": "communication_seconds_per_step",
    "recording of norms": "norms_seconds_per_step",
}
"""The parts of a step, with their entries in the records."""
SUMS = ("steps", "exchanges", "compute_seconds", "wait_seconds", "exchange_seconds")
SAME_PACE = 0.02
"""Replicas count as equal if their speeds and their waits differ by at most this fraction of the speed and the time."""


def parts_of_step(group: Group) -> dict[str, float]:
    """Return the milliseconds of each part of a step."""
    if not group.runs[0].is_modelled:
        return {
            name: 1e3 * float(np.mean([steady_median(run.values(entry)) for run in group.runs]))
            for name, entry in PARTS.items()
        }
    step = group.mean(lambda run: duration_of(run) / run.values("step")[-1])
    try:
        # Asynchronous replicas that are quick take more of the steps.
        compute = min(step, float(mean_times(group.runs[0]).mean()))
    except ValueError:
        # A file of compute times may be gone.
        compute = math.nan
    return {"computation": 1e3 * compute, "communication": 1e3 * (step - compute)}


def plot_step(data: ReportData) -> Panel:
    """Plot the parts of a step for each implementation and scale."""
    times = [parts_of_step(group) for group in data.groups]
    labels = []
    rows: Rows = []
    for group, parts in zip(data.groups, times, strict=True):
        scale = f", n\N{NO-BREAK SPACE}=\N{NO-BREAK SPACE}{group.n:,}" if len(data.scales) > 1 else ""
        labels.append(group.implementation + scale + ": no time" * all(map(math.isnan, parts.values())))
        numbers = {f"{name} (ms)": value for name, value in parts.items()}
        rows.append({"implementation": group.implementation, "n": group.n, **numbers})
    widths = {name: np.nan_to_num([parts.get(name, 0) for parts in times]) for name in PARTS}
    if not any((values > 0).any() for values in widths.values()):
        return Panel.empty("costs", rows)
    plot = Plot("step", partial(draw_step, labels=labels, widths=widths), has_names=True)
    figure = blank_figure(9.5, 0.27 * len(labels) + 1.6)
    axis = figure.subplots()
    plot.draw(axis)
    axis.legend(loc="lower center", bbox_to_anchor=(0.5, 1.0), ncols=len(PARTS), frameon=False)
    caption = "Median over all epochs except the first, averaged over seeds."
    if data.first_run.is_modelled:
        caption = "Modeled times. Communication is the time that overlap does not hide, plus waiting for stragglers."
    return Panel("costs", "Computation and communication", caption, figure, rows, [plot])


def draw_step(axis: Any, labels: list[str], widths: dict[str, np.ndarray]) -> None:
    """Draw the milliseconds of each part as stacked bars, or as points if the axis has to be logarithmic."""
    steps = np.sum(list(widths.values()), axis=0)
    is_logarithmic = spans_decades(steps)
    left = np.zeros(len(labels))
    for number, (name, values) in enumerate(widths.items()):
        if is_logarithmic:
            # Differences of modeled times leave rounding errors.
            places = np.flatnonzero(values > 1e-6 * steps)
            draw_curve(
                axis, number, name if len(places) else "", values[places], places, linestyle="none", markersize=7
            )
        elif values.any():
            axis.barh(range(len(labels)), values, left=left, color=COLORS[number], label=name)
            left += values
    if is_logarithmic:
        axis.set_xscale("log")
    else:
        axis.set_xlim(0, 1.05 * steps.max())
    list_names(axis, labels, "ms per step")
    axis.set_axisbelow(True)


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


def has_equal_pace(values: dict[str, np.ndarray]) -> bool:
    """Return whether all replicas were equally fast and waited equally long, given their `totals`."""
    speeds = values["steps per second"]
    seconds = (values["compute_seconds"] + values["wait_seconds"]).max()
    return bool(np.ptp(speeds) <= SAME_PACE * speeds.max() and np.ptp(values["wait_seconds"]) <= SAME_PACE * seconds)


def draw_pace(axis: Any, groups: list[tuple[Group, dict[str, np.ndarray]]], name: str, title: str) -> None:
    """Draw one of the `totals` against the replica."""
    for number, (group, values) in enumerate(groups):
        label = f"{group.implementation}, n = {group.n:,}"
        draw_curve(axis, number, label, range(len(values[name])), values[name], marker="o", markersize=3, linewidth=1)
    label_axis(axis, title, "replica")
    axis.set_ylim(bottom=0)
    whole_ticks(axis)


def plot_pace(data: ReportData) -> Panel:
    """Plot how fast each replica was, and how long it waited, unless all were alike."""
    groups = [(group, values) for group in data.groups if (values := totals(group))]
    rows: Rows = []
    for group, values in groups:
        for replica in range(len(values["steps"])):
            numbers = {name.replace("_seconds", " (s)"): float(value[replica]) for name, value in values.items()}
            rows.append({"implementation": group.implementation, "n": group.n, "replica": replica, **numbers})
    if all(has_equal_pace(values) for _, values in groups):
        return Panel.empty("pace", rows)
    titles = {"steps per second": "steps per second, without waiting", "wait_seconds": "seconds of waiting"}
    plots = [Plot(name, partial(draw_pace, groups=groups, name=name, title=title)) for name, title in titles.items()]
    caption = (
        "Means over seeds. Replicas wait for a straggler only at the end of an epoch. In the table, the staleness of "
        "a gradient is the number of steps that other replicas took while it was computed."
    )
    return Panel("pace", "Pace of the replicas", caption, arrange(plots), rows, plots)
