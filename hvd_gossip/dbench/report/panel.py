"""A plot of the report with its caption and its numbers, and what all plots share."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from hvd_gossip.dbench.report.groups import Group, ReportData
from hvd_gossip.utils.plot_text import add_legend, labeled
from hvd_gossip.utils.plotting import MARKERS, new_figure, style

if TYPE_CHECKING:
    from matplotlib.figure import Figure

__all__ = ["Panel", "Rows", "curve_rows", "draw_band", "grid", "label_axis", "legend", "plot_by_scale"]

Rows = list[dict[str, Any]]
"""A table: one dictionary for each row, with the columns as keys."""
Line = tuple[str, Callable[[Group], np.ndarray], str]
"""A quantity with its name, its values of shape [seeds, epochs], and the scale of its axis, linear or log."""
PANEL_WIDTH = 4.3
"""Width of one plot in inches."""
UNUSED_PATH = Path("panel.png")
"""`new_figure` checks the name of a file; figures of the report are written by the page."""


@dataclass(frozen=True)
class Panel:
    """One figure of the report.

    Attributes:
        name: name of its PNG and CSV files.
        title: heading above the figure.
        caption: text below the figure.
        figure: the figure, or None where there is nothing to draw, which the caption explains.
        rows: the numbers in the figure.
    """

    name: str
    title: str
    caption: str
    figure: Figure | None
    rows: Rows


def grid(rows: int, columns: int, height: float = 3.1, shared: bool = True) -> tuple[Figure, Any]:
    """Return a figure with a grid of plots, and its axes as an array of shape [rows, columns].

    Args:
        rows: number of rows.
        columns: number of columns.
        height: of each row in inches.
        shared: whether the plots of a row share their vertical axis.
    """
    figure = new_figure(UNUSED_PATH, PANEL_WIDTH * columns + 0.6, height * rows + 0.5)
    return figure, figure.subplots(rows, columns, squeeze=False, sharey="row" if shared else False)


def grid_by_scale(lines: int, scales: int) -> tuple[Figure, Any]:
    """Return a figure and its axes of shape [lines, scales]; the plots of a single scale stand in pairs."""
    if scales > 1 or lines == 1:
        return grid(lines, scales)
    figure, axes = grid(-(-lines // 2), 2, shared=False)
    for spare in axes.ravel()[lines:]:
        spare.set_visible(False)
    return figure, axes.reshape(-1, 1)[:lines]


def plot_by_scale(data: ReportData, lines: Sequence[Line], x: str = "epoch") -> tuple[Figure, Rows]:
    """Plot quantities against the epoch or the layer, with a column for each scale and a row for each quantity.

    Args:
        data: the groups, one curve for each.
        lines: the quantities.
        x: what the second axis of the values counts, from 1: "epoch" or "layer".

    Returns:
        The figure and its numbers.
    """
    figure, axes = grid_by_scale(len(lines), len(data.scales))
    single = len(data.scales) == 1
    rows: Rows = []
    for line, (name, value, scale) in enumerate(lines):
        positive = False
        for column, n in enumerate(data.scales):
            axis, longest = axes[line, column], 1
            for group in data.groups_at(n):
                values = value(group)
                longest = max(longest, values.shape[1])
                positive |= bool((values > 0).any())
                epochs = np.arange(1, values.shape[1] + 1)
                draw_band(axis, group, epochs, np.where(values > 0, values, np.nan) if scale == "log" else values)
                rows += curve_rows(group, name, epochs, values, x)
            label_axis(axis, name if column == 0 else "", x if single or line == len(lines) - 1 else "")
            # All plots show the same epochs, also where the first or last ones have no value.
            axis.set_xlim(1 - 0.04 * longest, 1.04 * longest)
            if len(axis.get_xticks()):
                axis.xaxis.get_major_locator().set_params(integer=True, min_n_ticks=1)
        # The plots of a row share their vertical axis, so setting it once is enough.
        axes[line, 0].set_yscale(scale if positive else "linear")
    for axis, n in zip(axes[0], data.scales, strict=True):
        (figure.suptitle if single else axis.set_title)(f"n = {n:,}", fontsize=11)
    legend(figure, axes)
    return figure, rows


def draw_band(axis: Any, group: Group, x: np.ndarray, values: np.ndarray) -> None:
    """Draw the mean over seeds as a line, and the range from minimum to maximum as a band.

    Args:
        axis: the axes of matplotlib to draw on.
        group: the group, whose number selects color and marker.
        x: of shape [epochs].
        values: of shape [seeds, epochs]; epochs without any value are left out and leave no gap.
    """
    present = np.isfinite(values).any(axis=0) & ~np.isinf(values).any(axis=0)
    x, values = x[present], values[:, present]
    middle, low, high = np.nanmean(values, axis=0), np.nanmin(values, axis=0), np.nanmax(values, axis=0)
    look = style(group.number)
    axis.plot(
        x, middle, **look, linewidth=1.7, label=group.implementation,
        marker=MARKERS[group.number % len(MARKERS)], markersize=4, markevery=max(1, len(x) // 8),
    )  # fmt: skip
    if len(values) > 1:
        axis.fill_between(x, low, high, color=look["color"], alpha=0.15, linewidth=0)


def curve_rows(group: Group, quantity: str, places: np.ndarray, values: np.ndarray, x: str = "epoch") -> Rows:
    """Return the numbers of a curve, one row for each seed and epoch, or layer, with a value."""
    return [
        {"implementation": group.implementation, "n": group.n, "seed": run.config["seed"], "quantity": quantity,
         x: int(place), "value": float(value)}
        for run, curve in zip(group.runs, values, strict=True)
        for place, value in zip(places, curve, strict=True)
        if np.isfinite(value)
    ]  # fmt: skip


def legend(figure: Figure, axes: Any) -> None:
    """Add one legend for all plots below them, with each implementation once."""
    handles = labeled(*np.ravel(axes))
    columns = max(1, min(6, len(handles), int(figure.get_figwidth() * 11 / max(map(len, handles), default=1))))
    add_legend(figure, handles, loc="outside lower center", ncols=columns, frameon=False)


def label_axis(axis: Any, ylabel: str, xlabel: str) -> None:
    """Add labels, a grid and readable ticks to a plot, or a note that there is nothing to draw."""
    from matplotlib.ticker import FuncFormatter, LogLocator, NullFormatter

    axis.set(xlabel=xlabel)
    if ylabel:
        axis.set_ylabel(ylabel)
    axis.grid(alpha=0.3)
    axis.xaxis.set_minor_formatter(NullFormatter())
    low, high = axis.get_xlim()
    if axis.get_xscale() == "log" and high < 50 * low:
        # matplotlib labels only powers of ten, of which a short axis may have none.
        axis.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5) if high > 5 * low else (1, 1.5, 2, 3, 4, 5, 7)))
        axis.xaxis.set_major_formatter(FuncFormatter(lambda x, _: f"{x:g}"))
    if not any(np.isfinite(line.get_ydata()).any() for line in axis.lines) and not axis.collections:
        axis.text(0.5, 0.5, "nothing to draw", transform=axis.transAxes, ha="center", color="0.5")
        axis.set_xticks([])
