"""A plot of the report with its caption and its numbers, and curves over seeds with a plot for each scale."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from hvd_gossip.dbench.report.groups import Group, ReportData
from hvd_gossip.dbench.runs import Run
from hvd_gossip.utils.plotting import (
    draw_curve,
    grid,
    label_axis,
    legend,
    plain_log_ticks,
    whole_ticks,
)
from hvd_gossip.utils.tables import Rows

if TYPE_CHECKING:
    from matplotlib.figure import Figure

__all__ = ["Panel", "curve_rows", "draw_band", "plot_by_scale"]

Line = tuple[str, Callable[[Run], np.ndarray], str]
"""A quantity with its name, a run's values of shape [epochs], and the scale of its axis, linear or log."""


@dataclass(frozen=True)
class Panel:
    """One figure of the report.

    Attributes:
        name: name of its PNG and CSV files.
        title: heading above the figure.
        caption: text below the figure.
        figure: the figure, or None if there is nothing to draw. The page then leaves the panel out.
        rows: the numbers in the figure.
    """

    name: str
    title: str
    caption: str
    figure: Figure | None
    rows: Rows

    @classmethod
    def empty(cls, name: str, rows: Rows | None = None) -> Panel:
        """Return a panel that has only its CSV file."""
        return cls(name, "", "", None, rows or [])


def grid_by_scale(lines: int, scales: int) -> tuple[Figure, Any]:
    """Return a figure and its axes of shape [lines, scales]; the plots of a single scale stand side by side."""
    if scales > 1 or lines == 1:
        return grid(lines, scales)
    columns = 3 if lines % 3 == 0 else 2
    figure, axes = grid(-(-lines // columns), columns, shared=False)
    for spare in axes.ravel()[lines:]:
        spare.set_visible(False)
    return figure, axes.reshape(-1, 1)[:lines]


def plot_by_scale(data: ReportData, lines: Sequence[Line], x: str = "epoch") -> tuple[Figure | None, Rows]:
    """Plot quantities against the epoch or the layer, with a column for each scale and a row for each quantity.

    Args:
        data: the groups, one curve for each.
        lines: the quantities.
        x: what the second axis of the values counts, from 1: "epoch" or "layer".

    Returns:
        The figure and its numbers. Quantities without anything to draw are left out, and without any, the figure.
    """
    rows: Rows = []
    drawn = []
    for name, value, scale in lines:
        curves = [(group, group.curves(value)) for n in data.scales for group in data.groups_at(n)]
        for group, values in curves:
            rows += curve_rows(group, name, np.arange(1, values.shape[1] + 1), values, x)
        if any((values > 0 if scale == "log" else np.isfinite(values)).any() for _, values in curves):
            drawn.append((name, value, scale))
    return draw_by_scale(data, drawn, x) if drawn else None, rows


def draw_by_scale(data: ReportData, lines: Sequence[Line], x: str) -> Figure:
    figure, axes = grid_by_scale(len(lines), len(data.scales))
    single = len(data.scales) == 1
    for line, (name, value, scale) in enumerate(lines):
        for column, n in enumerate(data.scales):
            axis, longest = axes[line, column], 1
            for group in data.groups_at(n):
                values = group.curves(value)
                longest = max(longest, values.shape[1])
                epochs = np.arange(1, values.shape[1] + 1)
                draw_band(axis, group, epochs, np.where(values > 0, values, np.nan) if scale == "log" else values)
            label_axis(axis, name if column == 0 else "", x if single or line == len(lines) - 1 else "")
            # All plots show the same epochs, also where the first or last ones have no value.
            axis.set_xlim(1 - 0.04 * longest, 1.04 * longest)
            whole_ticks(axis)
        # The plots of a row share their vertical axis, so setting it once is enough.
        axes[line, 0].set_yscale(scale)
        plain_log_ticks(axes[line, 0].yaxis)
    for axis, n in zip(axes[0], data.scales, strict=True):
        (figure.suptitle if single else axis.set_title)(f"n = {n:,}", fontsize=11)
    legend(figure)
    return figure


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
    band = (low, high) if len(values) > 1 else None
    draw_curve(axis, group.number, group.implementation, x, middle, band, markevery=max(1, len(x) // 8))


def curve_rows(group: Group, quantity: str, places: np.ndarray, values: np.ndarray, x: str = "epoch") -> Rows:
    """Return the numbers of a curve, one row for each seed and epoch, or layer, with a value."""
    return [
        {"implementation": group.implementation, "n": group.n, "seed": run.config["seed"], "quantity": quantity,
         x: int(place), "value": float(value)}
        for run, curve in zip(group.runs, values, strict=True)
        for place, value in zip(places, curve, strict=True)
        if np.isfinite(value)
    ]  # fmt: skip
