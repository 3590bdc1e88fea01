"""A plot that compares several runs: metric, training loss and consensus distance against epoch and virtual time."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

from hvd_gossip.dbench import compare
from hvd_gossip.dbench.runs import Run
from hvd_gossip.utils.plot_text import add_legend, labeled
from hvd_gossip.utils.plotting import MARKERS, new_figure, save, style

__all__ = ["draw"]

Panel = tuple[str, Callable[[Run], np.ndarray], bool]
PANELS: tuple[Panel, ...] = (
    ("test {} of the averaged model\nband: worst to best replica", lambda run: run.metric_values(), False),
    ("training loss\nmean of the replicas", lambda run: run.values("train_loss"), True),
    ("consensus distance\nof the replicas", lambda run: positive(run.values("consensus_distance")), True),
)
"""For each panel its title, the values of a run, and whether their axis is logarithmic."""


def draw(runs: list[Run], path: Path) -> Path:
    """Plot the curves of runs as a PNG file and return its path.

    Args:
        runs: the runs, one curve for each in every panel.
        path: the PNG file.

    Raises:
        ValueError: the file cannot be written.
    """
    has_clock = any(np.isfinite(run.values("modelled_seconds")).any() for run in runs)
    figure = new_figure(path, 14, 8.2 if has_clock else 4.4)
    lines = figure.subplots(1 + has_clock, len(PANELS), squeeze=False)
    names, axes = compare.labels(runs), lines[0]
    draw_panels(axes, runs, names, "epoch")
    for axis in axes:
        axis.set_xlim(0.5, max(len(run.records) for run in runs) + 0.5)
        axis.xaxis.get_major_locator().set_params(integer=True, min_n_ticks=1)
    if has_clock:
        draw_panels(lines[1], runs, names, "modelled_seconds")
    if equal := [name for run, name in zip(runs, names, strict=True) if always_equal(run)]:
        text = "0, not shown:\n" + "\n".join(equal if len(equal) < 4 else [f"{len(equal)} runs"])
        axes[-1].text(0.03, 0.03, text, transform=axes[-1].transAxes, color="0.4", fontsize=9)
    columns = max(1, min(4, len(runs), 200 // max(map(len, names))))
    add_legend(figure, labeled(axes[0]), loc="outside lower center", ncols=columns, frameon=False)
    figure.suptitle(title_of(runs), fontweight="bold")
    return save(figure, path)


def draw_panels(axes: Any, runs: list[Run], names: list[str], x: str) -> None:
    """Draw all panels against an entry of the records, "epoch" or "modelled_seconds"."""
    metrics = {run.metric_title for run in runs}
    metric = metrics.pop() if len(metrics) == 1 else "metric"
    for axis, (title, value, logarithmic) in zip(axes, PANELS, strict=True):
        drawn = [
            draw_curve(axis, run, name, value, index, x)
            for index, (run, name) in enumerate(zip(runs, names, strict=True))
        ]
        scale = "log" if logarithmic and any(drawn) else "linear"
        axis.set(title=title.format(metric), xlabel=x.replace("modelled_seconds", "modelled time (s)"), yscale=scale)
        axis.grid(alpha=0.3)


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


def draw_curve(axis: Any, run: Run, name: str, value: Callable[[Run], np.ndarray], index: int, x: str) -> bool:
    """Draw the curve of a run in one panel against an entry of its records, and return whether any value is above 0."""
    look, values, places = style(index), value(run), run.values(x)
    finite = np.isfinite(values) & np.isfinite(places)
    marker = MARKERS[index % len(MARKERS)]
    axis.plot(places[finite], values[finite], **look, marker=marker, markersize=4, linewidth=1.8, label=name)
    if value is PANELS[0][1]:
        evaluated = [record for record in run.records if run.metric in record and x in record]
        replicas = [[run.scaled(metric) for metric in record[f"{run.metric}_replicas"]] for record in evaluated]
        low, high = (np.array([extreme(metrics) for metrics in replicas]) for extreme in (np.min, np.max))
        axis.fill_between([record[x] for record in evaluated], low, high, color=look["color"], alpha=0.15, linewidth=0)
    return bool((values[finite] > 0).any())
