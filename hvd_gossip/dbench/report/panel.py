"""A figure of the report with its plots, caption and numbers, and curves over seeds with a plot for each scale."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from hvd_gossip.dbench.report.groups import Group, ReportData
from hvd_gossip.dbench.runs import Run
from hvd_gossip.utils.plotting import draw_curve, grid, label_axis, legend, plain_log_ticks, whole_ticks
from hvd_gossip.utils.tables import Rows

if TYPE_CHECKING:
    from matplotlib.figure import Figure

__all__ = ["Line", "Panel", "Plot", "arrange", "by_scale", "curve_rows", "draw_band", "share_range"]

MAX_NAMED_PLACES = 30
"""The largest number of places that are named on a horizontal axis; others are numbered."""


class Plot(NamedTuple):
    """One pair of axes, which is drawn in a figure of the page and also alone.

    Attributes:
        name: What tells it from the other plots of its figure.
        draw: Draws it with all of its labels on the given axes.
        has_names: Whether its vertical axis lists implementations.
    """

    name: str
    draw: Callable[[Any], object]
    has_names: bool = False


class Line(NamedTuple):
    """A quantity that is drawn as a curve.

    Attributes:
        name: The label of its axis.
        value: Returns a run's values, of shape [epochs].
        scale: "linear" or "log".
        limit: Narrows the vertical range of the axes once all curves are drawn.
    """

    name: str
    value: Callable[[Run], np.ndarray]
    scale: str = "linear"
    limit: Callable[[Any], None] = lambda axis: None


@dataclass(frozen=True)
class Panel:
    """One figure of the report.

    Attributes:
        name: name of its PNG and CSV files.
        title: heading above the figure.
        caption: text below the figure.
        figure: the figure, or None if there is nothing to draw. The page then leaves the panel out.
        rows: the numbers in the figure.
        plots: the parts of the figure.
    """

    name: str
    title: str
    caption: str
    figure: Figure | None
    rows: Rows
    plots: Sequence[Plot] = ()

    @classmethod
    def empty(cls, name: str, rows: Rows | None = None) -> Panel:
        """Return a panel that has only its CSV file."""
        return cls(name, "", "", None, rows or [])


def arrange(plots: Sequence[Plot], columns: int | None = None, title_lines: int = 1) -> Figure:
    """Return a figure with plots in rows, by default of up to three, and one legend."""
    columns = columns or (2 if len(plots) == 4 else min(3, len(plots)))
    figure, axes = grid(-(-len(plots) // columns), columns, title_lines)
    for spare in axes.flat[len(plots) :]:
        spare.remove()
    for plot, axis in zip(plots, axes.flat, strict=False):
        plot.draw(axis)
        axis.title.set_fontsize(11)
    legend(figure)
    return figure


def share_range(axes: Sequence[Any]) -> None:
    """Give plots the same vertical range."""
    limits = np.array([axis.get_ylim() for axis in axes])
    for axis in axes:
        axis.set_ylim(limits.min(), limits.max())
        plain_log_ticks(axis.yaxis)


def by_scale(
    name: str, title: str, caption: str, data: ReportData, lines: Sequence[Line], layers: Sequence[str] | None = None
) -> Panel:
    """Return a panel with a plot for each quantity and scale at which there is anything to draw.

    The quantities are drawn against the epoch, or against the layer if `layers` is given. These names may be empty.
    """
    rows: Rows = []
    plots = []
    for line in lines:
        for n in data.scales:
            curves = [(group, group.curves(line.value)) for group in data.groups_at(n)]
            for group, values in curves:
                rows += curve_rows(group, line.name, values, "epoch" if layers is None else "layer")
            if line.scale == "log":
                curves = [(group, np.where(values > 0, values, np.nan)) for group, values in curves]
            if any(np.isfinite(values).any() for _, values in curves):
                plots.append(Plot(f"{line.name} n{n}", partial(draw_line, line=line, curves=curves, layers=layers)))
    if not plots:
        return Panel.empty(name, rows)
    figure = arrange(plots, min(len(data.scales), len(plots)) if len(data.scales) > 1 else None)
    if layers:
        # The names need more room than the fixed margins have.
        figure.set_layout_engine("constrained")
    for line in lines:
        if axes := [axis for axis in figure.axes if axis.get_ylabel() == line.name]:
            share_range(axes)
    return Panel(name, title, caption, figure, rows, plots)


def draw_line(axis: Any, line: Line, curves: list[tuple[Group, np.ndarray]], layers: Sequence[str] | None) -> None:
    """Draw a quantity of the groups of one scale."""
    for group, values in curves:
        draw_band(axis, group, values)
    # All plots show the same epochs, also where the first or last ones have no value.
    longest = max(1, *(values.shape[1] for _, values in curves))
    axis.set_xlim(1 - 0.04 * longest, 1.04 * longest)
    axis.set_title(f"n = {curves[0][0].n:,}")
    if line.scale == "log":
        axis.set_yscale("log")
    line.limit(axis)
    label_axis(axis, line.name, "epoch" if layers is None else "layer")
    whole_ticks(axis)
    if layers and len(layers) <= MAX_NAMED_PLACES:
        axis.set_xticks(range(1, len(layers) + 1), layers, rotation=90, fontsize=8)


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
