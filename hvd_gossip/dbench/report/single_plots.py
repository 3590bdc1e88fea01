"""Each plot of a report alone, in the size in which a paper with two columns prints it."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from hvd_gossip.dbench.report.panel import Panel, Plot
from hvd_gossip.utils import formulas
from hvd_gossip.utils.plotting import add_legend, blank_figure, keep_text, labeled, to_image

if TYPE_CHECKING:
    from matplotlib.figure import Figure

__all__ = ["write"]

FOLDER = "panels"
WIDTH = 3.15
"""Inches. The columns of common styles are 3.17 to 3.5 inches wide, so that none of them shrinks the text."""
AXES_HEIGHT = 1.6
LINE_HEIGHT = 0.14
NAMES_WIDTH = 1.45
"""The room for names on the vertical axis."""
HANDLE_WIDTH = 0.35
"""The room for a legend's sample of a curve, with the space around it."""
STYLE: dict[Any, Any] = {
    "font.size": 8,
    "axes.titlesize": 8,
    "axes.linewidth": 0.6,
    "figure.titlesize": 8,
    "grid.linewidth": 0.5,
    "legend.borderpad": 0,
    "legend.columnspacing": 1,
    "legend.handlelength": 1.5,
    "legend.handletextpad": 0.5,
    "legend.labelspacing": 0.3,
}
MAX_NAME_LENGTH = 60


def write(panel: Panel, folder: Path, format: str) -> None:
    """Write a file for each plot of a panel into the subfolder `panels`, in place of those of an earlier report."""
    from matplotlib import rc_context

    folder /= FOLDER
    for earlier in folder.glob(f"{panel.name}-*.{format}"):
        earlier.unlink()
    if not panel.figure:
        return
    folder.mkdir(exist_ok=True)
    # Ticks are made when they are drawn, so the style has to last until then.
    with rc_context(STYLE):
        for name, plot in zip(file_names(panel.plots), panel.plots, strict=True):
            (folder / f"{panel.name}-{name}.{format}").write_bytes(to_image(draw(plot), format, margin=None))


def file_names(plots: Sequence[Plot]) -> list[str]:
    """Return distinct names that LaTeX and any file system accept, although the names of plots may be any text."""
    names: list[str] = []
    for plot in plots:
        name = "_".join(re.findall("[a-z0-9]+", plot.name.lower()))[-MAX_NAME_LENGTH:]
        names.append(f"{name}-{len(names) + 1}" if name in names else name)
    return names


def draw(plot: Plot) -> Figure:
    """Return a figure of one column's width, which is as high as its labels and its legend require."""
    figure = blank_figure(WIDTH, 1)
    axis = figure.subplots()
    axis.locator_params(nbins=5)
    plot.draw(axis)
    for line in axis.lines:
        line.set(linewidth=0.65 * line.get_linewidth(), markersize=0.7 * line.get_markersize())
    height = wrap_names(axis) if plot.has_names else AXES_HEIGHT
    axis.set_ylabel(wrapped(axis.get_ylabel(), AXES_HEIGHT + (0.3 if axis.get_title() else 0)))
    axis.set_xlabel(wrapped(axis.get_xlabel(), WIDTH - (NAMES_WIDTH + 0.2 if plot.has_names else 0.8)))
    if axis.get_title():
        # Names on the vertical axis would push a title above the plot out of the figure.
        figure.suptitle(wrapped(axis.get_title(), WIDTH - 0.1))
        axis.set_title("")
    entries = draw_legend(figure, labeled(axis) | {str(bars.get_label()): bars for bars in axis.containers})
    # The margins are measured in a figure that is certainly high enough.
    figure.set_figheight(height + 10 + entries)
    engine = keep_text(figure).get_layout_engine()
    assert engine
    engine.execute(figure)
    drop_crowded_ticks(axis)
    figure.set_figheight(figure.get_figheight() * (1 - axis.get_position().height) + height)
    return figure


def wrap_names(axis: Any) -> float:
    """Wrap the names on the vertical axis, and return the height in inches that they need."""
    names = [wrapped(label.get_text(), NAMES_WIDTH) for label in axis.get_yticklabels()]
    axis.set_yticks(axis.get_yticks(), names)
    lines = max(name.count("\n") for name in names) + 1
    return (len(names) + 0.5) * (lines * LINE_HEIGHT + 0.03)


def draw_legend(figure: Figure, handles: dict[str, Any]) -> int:
    """Add a legend below the plot in as many columns as fit, and return the number of its entries."""
    handles = {wrapped(label, WIDTH - HANDLE_WIDTH): handle for label, handle in handles.items()}
    if handles:
        widths = [width_of(label) + HANDLE_WIDTH for label in handles]
        # Matplotlib fills one column after the other.
        totals = {count: sum(map(max, np.array_split(widths, count))) for count in range(1, len(widths) + 1)}
        columns = max((count for count, total in totals.items() if total <= WIDTH), default=1)
        add_legend(figure, handles, loc="outside lower center", ncols=columns, frameon=False)
    return len(handles)


def drop_crowded_ticks(axis: Any) -> None:
    """Remove the ticks of the horizontal axis whose labels would touch the one before."""
    low, high = axis.get_xlim()
    labels = [label for label in axis.get_xticklabels() if low <= label.get_position()[0] <= high]
    kept = labels[:1]
    for label in labels[1:]:
        gap = 0 if label.get_rotation() else 0.05 * axis.figure.dpi
        if label.get_window_extent().x0 >= kept[-1].get_window_extent().x1 + gap:
            kept.append(label)
    if len(kept) < len(labels):
        axis.set_xticks([label.get_position()[0] for label in kept])


def wrapped(text: str, inches: float) -> str:
    """Return a text with the line breaks that it needs to fit a width."""
    result = text
    characters = max(map(len, text.splitlines()), default=0)
    while characters > 1 and (width := width_of(result)) > inches:
        characters = min(characters - 1, int(characters * inches / width) + 2)
        result = "\n".join(formulas.wrap(text, characters, breaks_words=True))
    return result


def width_of(text: str) -> float:
    """Return the width of a text in inches."""
    figure = blank_figure(1, 1)
    drawn = figure.text(0, 0, text)
    keep_text(figure)
    return drawn.get_window_extent().width / figure.dpi
