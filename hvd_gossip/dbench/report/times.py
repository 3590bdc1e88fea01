"""Where the time goes: the parts of a step, and which replicas were slow or waited."""

from __future__ import annotations

import math

import numpy as np

from hvd_gossip.dbench.modelled_time import mean_times
from hvd_gossip.dbench.report.groups import Group, ReportData
from hvd_gossip.dbench.report.panel import Panel, side_by_side
from hvd_gossip.dbench.report.time_to_target import duration_of
from hvd_gossip.dbench.statistics import steady_median
from hvd_gossip.utils.plotting import COLORS, blank_figure, draw_curve, label_axis, legend, whole_ticks
from hvd_gossip.utils.tables import Rows

__all__ = ["plot_pace", "plot_step"]

PARTS = {
    "computation": "compute_seconds_per_step",
    "communication": "communication_seconds_per_step",
    "recording of norms": "norms_seconds_per_step",
}
"""The parts of a step, with their entries in the records."""
SUMS = ("steps", "exchanges", "compute_seconds", "wait_seconds", "exchange_seconds")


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
    """Plot the parts of a step as a bar for each implementation and scale."""
    times = [parts_of_step(group) for group in data.groups]
    labels = [
        f"{group.implementation}, n = {group.n:,}" + ": no time" * all(map(math.isnan, parts.values()))
        for group, parts in zip(data.groups, times, strict=True)
    ]
    figure = blank_figure(9.5, 0.27 * len(labels) + 1.6)
    axis, left = figure.subplots(), np.zeros(len(labels))
    for number, name in enumerate(times[0]):
        widths = np.nan_to_num([parts[name] for parts in times])
        if not widths.any():
            continue
        axis.barh(range(len(labels)), widths, left=left, color=COLORS[number], label=name)
        left += widths
    axis.set_yticks(range(len(labels)), labels)
    axis.invert_yaxis()
    axis.set_xlim(0, 1.05 * max(left.max(), 1e-9))
    axis.set(xlabel="ms per step")
    axis.grid(axis="x", alpha=0.3)
    axis.legend(loc="lower center", bbox_to_anchor=(0.5, 1.0), ncols=len(PARTS), frameon=False)
    rows: Rows = []
    for group, parts in zip(data.groups, times, strict=True):
        numbers = {f"{name} (ms)": value for name, value in parts.items()}
        rows.append({"implementation": group.implementation, "n": group.n, **numbers})
    caption = "Median over all epochs except the first, averaged over seeds."
    if data.first_run.is_modelled:
        caption = "Modeled times. Communication is the time that overlap does not hide, plus waiting for stragglers."
    return Panel("costs", "Computation and communication", caption, figure, rows)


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


def plot_pace(data: ReportData) -> Panel:
    """Plot how fast each replica was, and how long it waited."""
    groups = [(group, values) for group in data.groups if (values := totals(group))]
    if not groups:
        return Panel.empty("pace")
    figure, axes = side_by_side(2)
    rows: Rows = []
    for number, (group, values) in enumerate(groups):
        label = f"{group.implementation}, n = {group.n:,}"
        replicas = range(len(values["steps"]))
        for axis, name in zip(axes, ("steps per second", "wait_seconds"), strict=True):
            draw_curve(axis, number, label, replicas, values[name], marker="o", markersize=3, linewidth=1)
        for replica in replicas:
            numbers = {name.replace("_seconds", " (s)"): float(value[replica]) for name, value in values.items()}
            rows.append({"implementation": group.implementation, "n": group.n, "replica": replica, **numbers})
    for axis, name in zip(axes, ("steps per second, without waiting", "seconds of waiting"), strict=True):
        label_axis(axis, name, "replica")
        axis.set_ylim(bottom=0)
        whole_ticks(axis)
    legend(figure)
    caption = (
        "Means over seeds. Replicas wait for a straggler only at the end of an epoch. In the table, the staleness of "
        "a gradient is the number of steps that other replicas took while it was computed."
    )
    return Panel("pace", "Pace of the replicas", caption, figure, rows)
