"""Runs beside each other: a table of their last epochs, and a plot of their curves against epoch and virtual time."""

from __future__ import annotations

import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

import humanize
import numpy as np
from rich.table import Table

from hvd_gossip.dbench.runs import Run
from hvd_gossip.dbench.statistics import steady_median
from hvd_gossip.utils.plotting import (
    draw_curve,
    label_axis,
    leave_out_explosions,
    legend,
    new_figure,
    save,
    spans_decades,
    whole_ticks,
)
from hvd_gossip.utils.tables import terminal_table

__all__ = [
    "bytes_between_nodes",
    "bytes_per_step",
    "draw",
    "format_bytes",
    "format_seconds",
    "seconds_per_epoch",
    "table",
]

Panel = tuple[str, Callable[[Run], np.ndarray], bool]
PANELS: tuple[Panel, ...] = (
    ("{} of the averaged model\nband: worst to best replica", Run.metric_values, False),
    ("training loss\nmean of the replicas", lambda run: run.values("train_loss"), True),
    ("consensus distance\nof the replicas", lambda run: positive(run.values("consensus_distance")), True),
)
"""For each panel its title, the values of a run, and whether their axis is logarithmic."""


def table(runs: list[Run]) -> Table:
    """Return a table with one row for each run: the metric, the traffic and the time."""
    note = "bytes/step/rank includes those within a node"
    note += ", and is the theoretical minimum for allreduce" * any(run.centralized for run in runs)
    has_nodes = any(bytes_between_nodes(run) >= 0 for run in runs)
    heading = "implementation: " * any(run.implementation for run in runs) + "algorithm, graph"
    metrics = dict(zip(metric_columns(runs), ("", "_mean", "_worst"), strict=True))
    has_several_tasks = len({run.config["task"] for run in runs}) > 1
    rows = [
        {
            heading: name,
            **({"task": run.config["task"], "metric": run.metric_title} if has_several_tasks else {}),
            "n": run.config["n"],
            "epochs": f"{len(run.records)}/{run.config['epochs']}{' diverged' * run.diverged}",
            **{
                column: run.format(run.final_metric(suffix)) if run.has_metric(suffix) else ""
                for column, suffix in metrics.items()
            },
            "bytes/step/rank": format_bytes(bytes_per_step(run)),
            **({"between nodes": format_bytes(bytes_between_nodes(run))} if has_nodes else {}),
            "modelled s/epoch" if run.is_modelled else "s/epoch": format_seconds(seconds_per_epoch(run)),
        }
        for name, run in zip(labels(runs), runs, strict=True)
    ]
    return terminal_table(rows, caption=note)


def labels(runs: list[Run]) -> list[str]:
    """Return a unique label for each run: any implementation, algorithm and graph, and n and folder if needed."""
    names = [run.label + ", on validation samples" * run.is_validated for run in runs]
    names = [f"{own}: {name}" if (own := run.experiment_label) else name for run, name in zip(runs, names, strict=True)]
    if len({run.config["n"] for run in runs}) > 1:
        names = [f"{name}, n={run.config['n']}" for name, run in zip(names, runs, strict=True)]
    folders = [run.folder.name for run in runs]
    if len(set(folders)) < len(folders):
        folders = [str(run.folder) for run in runs]
    return [f"{name} [{at}]" if names.count(name) > 1 else name for name, at in zip(names, folders, strict=True)]


def metric_columns(runs: list[Run]) -> tuple[str, ...]:
    """Return the headings of the metric's columns: with %, the name of the metric, or "metric" for several tasks."""
    titles = {run.metric_title for run in runs}
    name = "metric" if len(titles) > 1 else "%" if titles == {"accuracy (%)"} else titles.pop()
    return tuple(f"{model} {name}" for model in ("averaged", "mean replica", "worst replica"))


def bytes_per_step(run: Run) -> float:
    """Return the bytes that a replica sends in a step, the mean over all steps, since a graph may change."""
    return float(np.average(run.values("bytes_per_step"), weights=run.steps))


def bytes_between_nodes(run: Run) -> float:
    """Return the bytes that the average replica sends to other nodes in a step, or NaN if they are not recorded."""
    return float(np.average(run.values("inter_node_bytes_per_step"), weights=run.steps))


def seconds_per_epoch(run: Run) -> float:
    """Return the usual time of an epoch."""
    return steady_median(np.diff(run.elapsed, prepend=0.0))


def format_seconds(seconds: float) -> str:
    """Return seconds with at least three digits, or nothing where they are not known.

    Example:
        >>> format_seconds(2), format_seconds(12345.6)
        ('2.00', '12,346')
    """
    return "" if math.isnan(seconds) else f"{seconds:,.0f}" if seconds >= 99.95 else f"{seconds:#.3g}"


def format_bytes(count: float) -> str:
    """Return a number of bytes with three digits, as in "296 kB", or nothing where it is not known."""
    if math.isnan(count):
        return ""
    return humanize.metric(count, "B") if count >= 100 else f"{count:.3g} B"


def draw(runs: list[Run], path: Path) -> Path:
    """Plot the curves of runs as a PNG, SVG or PDF file, and return its path.

    Raises:
        ValueError: the file cannot be written.
    """
    has_clock = any(np.isfinite(run.values("modelled_seconds")).any() for run in runs)
    figure = new_figure(path, 14, 8.2 if has_clock else 4.4)
    lines = figure.subplots(1 + has_clock, len(PANELS), squeeze=False)
    names = labels(runs)
    if len({run.config["task"] for run in runs}) > 1:
        names = [f"{name} ({run.config['task']}: {run.metric_title})" for name, run in zip(names, runs, strict=True)]
    axes = lines[0]
    draw_panels(axes, runs, names, "epoch")
    for axis in axes:
        axis.set_xlim(0.5, max(len(run.records) for run in runs) + 0.5)
        whole_ticks(axis)
    if has_clock:
        draw_panels(lines[1], runs, names, "modelled_seconds")
    if equal := [name for run, name in zip(runs, names, strict=True) if always_equal(run)]:
        text = "0, not shown:\n" + "\n".join(equal if len(equal) < 4 else [f"{len(equal)} runs"])
        # A legend finds a place without curves.
        axes[-1].legend([], [], title=text, title_fontsize=9, frameon=False).get_title().set_color("0.4")
    legend(figure, columns=max(1, min(4, len(runs), 200 // max(map(len, names)))))
    figure.suptitle(title_of(runs), fontweight="bold")
    return save(figure, path)


def draw_panels(axes: Any, runs: list[Run], names: list[str], x: str) -> None:
    """Draw all panels against an entry of the records, "epoch" or "modelled_seconds"."""
    metrics = {run.metric_title for run in runs}
    metric = metrics.pop() if len(metrics) == 1 else "metric"
    samples = " or ".join(sorted({"validation" if run.is_validated else "test" for run in runs}))
    for axis, (title, value, logarithmic) in zip(axes, PANELS, strict=True):
        for index, (run, name) in enumerate(zip(runs, names, strict=True)):
            places, values = run.values(x), value(run)
            shown = np.isfinite(places) & np.isfinite(values)
            band = replica_range(run)[:, shown] if value is Run.metric_values else None
            draw_curve(axis, index, name, places[shown], values[shown], band)
            if logarithmic and (values[shown] > 0).any():
                axis.set_yscale("log")
        if logarithmic or not any(run.higher_is_better for run in runs):
            leave_out_explosions(axis)
        if x != "epoch" and spans_decades(run.values(x)[-1] for run in runs):
            axis.set_xscale("log")
        axis.set_title(title.format(f"{samples} {metric}"))
        label_axis(axis, "", x.replace("modelled_seconds", "modeled time (s)"))


def positive(values: np.ndarray) -> np.ndarray:
    """Return values with NaN in place of those that a logarithmic axis cannot show."""
    return np.where(values > 0, values, np.nan)


def title_of(runs: list[Run]) -> str:
    """Return the tasks and the numbers of replicas of runs as a title."""
    tasks, sizes = (sorted({run.config[name] for run in runs}) for name in ("task", "n"))
    return f"{', '.join(tasks)}: {', '.join(map(str, sizes))} replica{'s' * (sizes != [1])}"


def always_equal(run: Run) -> bool:
    """Return whether the replicas of a run were equal after every epoch."""
    return bool((run.values("consensus_distance") == 0).all())


def replica_range(run: Run) -> np.ndarray:
    """Return the lowest and the highest metric of a replica, of shape [2, epochs]; NaN without an evaluation."""
    replicas = [list(map(run.scaled, record.get(f"{run.metric}_replicas", [None]))) for record in run.records]
    return np.array([(np.min(metrics), np.max(metrics)) for metrics in replicas]).T
