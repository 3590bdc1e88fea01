"""The course of training: learning curves against epoch, samples, traffic and time, and how graphs have adapted."""

from __future__ import annotations

from functools import partial
from itertools import product
from typing import Any

import numpy as np

from hvd_gossip.dbench.report.groups import Group, ReportData
from hvd_gossip.dbench.report.panel import Line, Panel, Plot, arrange, by_scale, curve_rows, draw_band
from hvd_gossip.dbench.runs import METHOD_PREFIX, Run
from hvd_gossip.utils.plotting import label_axis, leave_out_explosions, spans_decades, zoom_to_results
from hvd_gossip.utils.tables import Rows

__all__ = [
    "MEGABYTES",
    "costs_so_far",
    "decisions",
    "plot_costs",
    "plot_epochs",
    "plot_feedback",
    "plot_neighbors",
    "plot_own_quantities",
]

BAND = "Lines show the mean over seeds, and bands show the minimum and maximum."
RANGE = "The axes show the range in which the methods end, so early epochs and diverging curves may lie outside."
MEGABYTES = "MB sent per replica"
MODELLED_TIME = "modelled time (s)"
LOSS = Line("training loss", partial(Run.values, name="train_loss"), "log", leave_out_explosions)


def metric_line(data: ReportData, model: str = "", suffix: str = "") -> Line:
    """Return the metric of a model as a quantity; `suffix` as in `Run.metric_values`."""
    run = data.first_run
    limit = partial(zoom_to_results, higher_is_better=run.higher_is_better)
    name = f"{run.metric_title}, {model}" if model else run.metric_title
    return Line(name, partial(Run.metric_values, suffix=suffix), limit=limit)


def plot_epochs(data: ReportData) -> Panel:
    """Plot metric, training loss and consensus distance against the epoch."""
    lines = (
        metric_line(data, "averaged model"),
        metric_line(data, "mean of replicas", "_mean"),
        LOSS,
        Line("consensus distance", partial(Run.values, name="consensus_distance"), "log", leave_out_explosions),
    )
    caption = (
        f"Test {data.first_run.metric} after each epoch. {BAND} {RANGE} The consensus distance is omitted where the "
        "replicas are identical."
    )
    return by_scale("learning_curves", "Learning curves", caption + describe_loss(data), data, lines)


def plot_own_quantities(data: ReportData) -> Panel:
    """Plot each quantity that a method has recorded against the epoch."""
    keys = dict.fromkeys(key for run in data.runs for record in run.records for key in record)
    own = [key for key in keys if key.startswith(METHOD_PREFIX)]
    lines = [Line(key.removeprefix(METHOD_PREFIX), partial(Run.values, name=key)) for key in own]
    caption = f"The quantities that the methods have recorded in each epoch. {BAND}"
    return by_scale("method_quantities", "Quantities of the methods", caption, data, lines)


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
    lines = [metric_line(data), LOSS] if MODELLED_TIME in names else [metric_line(data)]
    plots = []
    rows: Rows = []
    for n, line, name in product(data.scales, lines, names):
        groups = [group for group in data.groups_at(n) if all(name in costs_so_far(run) for run in group.runs)]
        numbers = [row for group in groups for row in cost_rows(group, name, line)]
        if any(row["spent"] > 0 for row in numbers):
            draw = partial(draw_costs, groups=groups, name=name, line=line)
            plots.append(Plot(f"{line.name} by {name} n{n}", draw))
        rows += numbers
    if not plots:
        return Panel.empty("budgets", rows)
    caption = (
        f"Test {data.first_run.metric} of the averaged model against the samples of all replicas, the megabytes that "
        f"one replica sent, and the training time. {BAND} {RANGE} The megabytes include those within a node, and are "
        "the theoretical minimum for allreduce."
    )
    if MODELLED_TIME in names:
        caption += " Modeled time is the training time on the machine that the --clock options describe."
        caption += describe_loss(data)
    return Panel("budgets", "Cost of learning", caption, arrange(plots, min(len(names), len(plots))), rows, plots)


def costs_of(group: Group, name: str) -> np.ndarray:
    """Return one of `costs_so_far` for each run of a group, of shape [seeds, epochs]."""
    return group.curves(lambda run: costs_so_far(run)[name])


def draw_costs(axis: Any, groups: list[Group], name: str, line: Line) -> None:
    """Draw a quantity of the groups of one scale against one of `costs_so_far`."""
    totals = []
    for group in groups:
        costs = np.ma.masked_invalid(costs_of(group, name)).mean(axis=0).filled(np.nan)
        draw_band(axis, group, group.curves(line.value), costs)
        totals.append(np.fmax.reduce(costs))
    if name == MEGABYTES or spans_decades(totals):
        axis.set_xscale("log")
    else:
        # Six digits would run into the next label.
        axis.ticklabel_format(axis="x", scilimits=(-3, 4))
    if line.scale == "log" and axis.dataLim.y0 > 0:
        axis.set_yscale("log")
    line.limit(axis)
    axis.set_title(f"n = {groups[0].n:,}")
    label_axis(axis, line.name, name.replace("modelled", "modeled"))


def cost_rows(group: Group, name: str, line: Line) -> Rows:
    """Return the numbers of a group's curve in `draw_costs`."""
    costs = costs_of(group, name)
    seeds = [run.config["seed"] for run in group.runs]
    return [
        {**row, "axis": name, "spent": float(costs[seeds.index(row["seed"]), row["epoch"] - 1])}
        for row in curve_rows(group, line.name, group.curves(line.value))
    ]


def plot_neighbors(data: ReportData) -> Panel:
    """Plot the number of neighbors of adaptive graphs against the epoch."""
    adaptive = ReportData(list(filter(has_adaptive_graph, data.groups)))
    lines = [Line("neighbors per step", partial(Run.values, name="neighbors_per_step"))]
    caption = "Neighbors that each replica received from in a step of each epoch, as counted during training."
    return by_scale("adaptive_graphs", "Adaptive graphs", caption, adaptive, lines)


def has_adaptive_graph(group: Group) -> bool:
    return group.graph_name == "ada" or "next_neighbors" in group.runs[0].records[0]


def plot_feedback(data: ReportData) -> Panel:
    """Plot what gossip has measured and decided against the epoch, for the runs that have recorded it."""
    title = "Gain, excess loss and late steps"
    # Each quantity has the value that it keeps if gossip does nothing.
    quantities = (("gain", "gain", 1), ("excess loss", "excess_loss", 0), ("late steps", "delayed_part", 0))
    lines = [
        Line(label, partial(Run.values, name=name))
        for label, name, idle in quantities
        if any(record.get(name) not in (None, idle) for run in data.runs for record in run.records)
    ]
    caption = (
        "Means over the steps of each epoch. The gain lengthens the updates of optimizers such as Adam. The excess "
        "loss estimates how far the mean loss of the replicas is above that of their common model. Late steps are "
        f"given as a fraction of all steps. {BAND}"
    )
    return by_scale("feedback", title, caption, data, lines)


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
