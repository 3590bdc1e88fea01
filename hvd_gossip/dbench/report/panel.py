"""A plot of the report with its caption and its numbers, and curves over seeds with a plot for each scale."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from hvd_gossip.dbench.report.groups import Group, ReportData
from hvd_gossip.dbench.runs import Run
from hvd_gossip.utils.plotting import draw_curve, grid, label_axis, leave_out_explosions, legend, whole_ticks
from hvd_gossip.utils.tables import Rows

if TYPE_CHECKING:
    from matplotlib.figure import Figure

__all__ = ["Panel", "curve_rows", "draw_band", "is_unbounded", "plot_by_scale", "side_by_side"]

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


def side_by_side(count: int, title_lines: int = 1) -> tuple[Figure, Any]:
    """Return a figure with this many plots in rows of up to three, and their axes of shape [count]."""
    columns = 2 if count == 4 else min(3, count)
    figure, axes = grid(-(-count // columns), columns, shared=False, title_lines=title_lines)
    for spare in axes.flat[count:]:
        spare.remove()
    return figure, axes.ravel()[:count]


def plot_by_scale(data: ReportData, lines: Sequence[Line], x: str = "epoch") -> tuple[Figure | None, Rows]:
    """Plot quantities against the "epoch" or the "layer", with a column for each scale and a row for each quantity.

    Returns:
        The figure and its numbers. Quantities without anything to draw are left out, and without any, the figure.
    """
    rows: Rows = []
    drawn = []
    for name, value, scale in lines:
        curves = [(group, group.curves(value)) for n in data.scales for group in data.groups_at(n)]
        for group, values in curves:
            rows += curve_rows(group, name, values, x)
        if scale == "log":
            curves = [(group, np.where(values > 0, values, np.nan)) for group, values in curves]
        if any(np.isfinite(values).any() for _, values in curves):
            drawn.append((name, scale, curves))
    if not drawn:
        return None, rows
    figure, axes = side_by_side(len(drawn)) if len(data.scales) == 1 else grid(len(drawn), len(data.scales))
    for line, (name, scale, curves) in zip(axes.reshape(len(drawn), -1), drawn, strict=True):
        for axis, n in zip(line, data.scales, strict=True):
            own = [(group, values) for group, values in curves if group.n == n]
            for group, values in own:
                draw_band(axis, group, values)
            # All plots show the same epochs, also where the first or last ones have no value.
            longest = max(1, *(values.shape[1] for _, values in own))
            axis.set_xlim(1 - 0.04 * longest, 1.04 * longest)
            axis.set_title(f"n = {n:,}", fontsize=11)
        # The plots of a row share their vertical axis, so setting it once is enough.
        if scale == "log":
            line[0].set_yscale(scale)
        if is_unbounded(data, name):
            leave_out_explosions(line)
        for axis in line:
            label_axis(axis, name if axis is line[0] else "", x)
            whole_ticks(axis)
    legend(figure)
    return figure, rows


def is_unbounded(data: ReportData, name: str) -> bool:
    """Return whether the quantity with this name grows without limit in a run that diverges."""
    run = data.first_run
    return name in ("training loss", "consensus distance") or (name.startswith(run.metric) and not run.higher_is_better)


def draw_band(axis: Any, group: Group, values: np.ndarray, x: np.ndarray | None = None) -> None:
    """Draw the mean of values `[seeds, epochs]` as a line and their range as a band, by default against the epoch."""
    x = np.arange(1, values.shape[1] + 1) if x is None else x
    present = np.isfinite(values).any(axis=0) & ~np.isinf(values).any(axis=0)
    x, values = x[present], values[:, present]
    middle, low, high = np.nanmean(values, axis=0), np.nanmin(values, axis=0), np.nanmax(values, axis=0)
    band = (low, high) if len(values) > 1 else None
    draw_curve(axis, group.number, group.implementation, x, middle, band, markevery=max(1, len(x) // 8))


def curve_rows(group: Group, quantity: str, values: np.ndarray, x: str = "epoch") -> Rows:
    """Return the numbers of a curve, one row for each seed and epoch, or layer, with a value."""
    return [
        {"implementation": group.implementation, "n": group.n, "seed": run.config["seed"], "quantity": quantity,
         x: place, "value": float(value)}
        for run, curve in zip(group.runs, values, strict=True)
        for place, value in enumerate(curve, start=1)
        if np.isfinite(value)
    ]  # fmt: skip
