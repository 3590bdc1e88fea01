"""The plotter of all commands and of the report: figures, curves, legends and their files.

Names are drawn as they are, but for simple `formulas`, although matplotlib reads any `$…$` as a formula and leaves
`_name` out of legends.
"""

from __future__ import annotations

import io
import math
import os
import re
import statistics
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hvd_gossip.utils import formulas
from hvd_gossip.utils.terminal import printable

if TYPE_CHECKING:
    from matplotlib.figure import Figure
    from matplotlib.text import Text

__all__ = [
    "COLORS",
    "FORMATS",
    "MARKERS",
    "add_legend",
    "blank_figure",
    "check_path",
    "counted",
    "draw_curve",
    "grid",
    "keep_text",
    "label_axis",
    "labeled",
    "leave_out_explosions",
    "legend",
    "new_figure",
    "plain_log_ticks",
    "save",
    "spans_decades",
    "style",
    "to_image",
    "whole_ticks",
    "zoom_to_results",
]

COLORS = (
    "#0072B2", "#E69F00", "#009E73", "#CC79A7", "#D55E00", "#56B4E9", "#000000",
    "#882255", "#999933", "#888888", "#5D3FD3", "#8C510A",
)  # fmt: skip
"""The palette of Okabe and Ito, which color-blind readers can tell apart, and five more colors."""
FORMATS = ("png", "svg", "pdf")
MARKERS = "osD^vPX"
LINES = ("-", "--", ":", "-.")
AXES_WIDTH = 3.8
AXES_HEIGHT = 2.5
BELOW = 0.5
LEFT = 0.9
"""Inches: the size of one plot of a grid, and the space for its labels."""
EXPLOSION = 4
"""A curve has exploded if its peak is this many times the median peak, or the cube of it on a logarithmic axis."""
UNLABELED = re.compile(r"_child\d+|_nolegend_|")
"""What matplotlib calls the curves that were given no label."""


def style(index: int) -> dict[str, str]:
    """Return the color and line style of the curve with this index, as keyword arguments for matplotlib.

    Example:
        >>> style(0)
        {'color': '#0072B2', 'linestyle': '-'}
    """
    return {"color": COLORS[index % len(COLORS)], "linestyle": LINES[index // len(COLORS) % len(LINES)]}


def check_path(path: Path) -> None:
    """Check that a plot can be written to a path, and create its folder, before the work for the plot begins.

    Raises:
        ValueError: the name ends in none of `FORMATS`, or the file cannot be written.
    """
    new_figure(path, 1, 1)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        if path.is_dir() or not os.access(path if path.exists() else path.parent, os.W_OK):
            raise OSError("permission denied, or it is a folder")
    except OSError as error:
        raise ValueError(f"the plot cannot be written to {path}: {error}") from error


def counted(n: int, noun: str = "replica") -> str:
    """Return a number with its noun, in the plural where the number is not 1.

    Example:
        >>> counted(1), counted(1008)
        ('1 replica', '1,008 replicas')
    """
    return f"{n:,} {noun}{'s' * (n != 1)}"


def new_figure(path: Path, width: float, height: float) -> Figure:
    """Return an empty figure for a file, with a size in inches.

    Raises:
        ValueError: the name of the file ends in none of `FORMATS`.
    """
    if path.suffix[1:].lower() not in FORMATS:
        raise ValueError(f"The plot's file name must end in .png, .svg or .pdf, but got {path}.")
    return blank_figure(width, height)


def blank_figure(width: float, height: float) -> Figure:
    """Return an empty figure of so many inches."""
    from matplotlib.figure import Figure

    return Figure(figsize=(width, height), layout="constrained")


def grid(rows: int, columns: int, title_lines: int = 1) -> tuple[Figure, Any]:
    """Return a figure and its axes of shape [rows, columns]."""
    # Fixed margins hold any number. Fitting them to the labels would take longer than drawing the plots.
    above = 0.15 + 0.2 * title_lines
    width = (AXES_WIDTH + LEFT) * columns
    height = (AXES_HEIGHT + above + BELOW) * rows
    figure = blank_figure(width, height)
    figure.set_layout_engine("none")
    margins = {"left": LEFT / width, "right": 1, "bottom": BELOW / height, "top": 1 - above / height}
    margins |= {"wspace": LEFT / AXES_WIDTH, "hspace": (above + BELOW) / AXES_HEIGHT}
    axes = figure.subplots(rows, columns, squeeze=False, gridspec_kw=margins)
    for axis in axes.flat:
        axis.locator_params(nbins=5)
    return figure, axes


def draw_curve(axis: Any, index: int, label: str, x: Any, y: Any, band: Any = None, **look: Any) -> None:
    """Draw a line with markers.

    Args:
        axis: the axes of matplotlib to draw on.
        index: selects color, line style and marker.
        label: its name in legends.
        x: of shape [points].
        y: of the same shape.
        band: the lower and the upper edge of an area around the line, each of this shape.
        look: options of matplotlib for the line, in place of the usual ones.
    """
    usual = {"linewidth": 1.7, "marker": MARKERS[index % len(MARKERS)], "markersize": 4, **style(index)}
    # The first curve is usually the baseline, which those that match it must not hide.
    usual["zorder"] = 2.1 if index == 0 else 2
    usual["fillstyle"] = "none" if index // len(MARKERS) % 2 else "full"
    axis.plot(x, y, label=label, **(usual | look))
    if band is not None:
        axis.fill_between(x, *band, color=usual["color"], alpha=0.15, linewidth=0)


def label_axis(axis: Any, ylabel: str, xlabel: str) -> None:
    """Add labels, a grid and readable ticks to a plot, or a note that there is nothing to draw."""
    axis.set(xlabel=xlabel)
    if ylabel:
        axis.set_ylabel(ylabel)
    axis.grid(alpha=0.3)
    plain_log_ticks(axis.xaxis)
    plain_log_ticks(axis.yaxis)
    if not (curves_of(axis) or axis.collections or axis.containers):
        axis.text(0.5, 0.5, "nothing to draw", transform=axis.transAxes, ha="center", color="0.5")
        axis.set_xticks([])


def plain_log_ticks(direction: Any) -> None:
    """Label a logarithmic axis with plain numbers, and also between the powers of ten if it is short."""
    from matplotlib.ticker import LogLocator, MaxNLocator, NullLocator

    if direction.get_scale() != "log":
        return
    # Minor ticks, and powers of ten as formulas, would double the time to draw the plot.
    direction.set_minor_locator(NullLocator())
    direction.set_major_formatter("{x:g}")
    low, high = direction.get_view_interval()
    if high >= 100 * low:
        direction.set_major_locator(LogLocator())
    elif high < 2 * low:
        direction.set_major_locator(MaxNLocator(3, steps=(1, 2, 5)))
    elif direction.axis_name == "x" and low < 0.01:
        # Only a few long numbers fit side by side.
        direction.set_major_locator(LogLocator(subs=(1, 2, 5)) if high > 5 * low else MaxNLocator(3))
    else:
        direction.set_major_locator(LogLocator(subs=(1, 2, 5) if high > 10 * low else (1, 1.5, 2, 3, 4, 5, 7)))


def curves_of(axis: Any) -> list[list[float]]:
    """Return the finite values of each curve that has any."""
    curves = [list(filter(math.isfinite, line.get_ydata())) for line in axis.lines]
    return list(filter(None, curves))


def leave_out_explosions(axis: Any) -> None:
    """Let curves that end far above the typical one leave the top of a plot."""
    curves = curves_of(axis)
    is_logarithmic = axis.get_yscale() == "log"
    if len(curves) < 2:
        return
    peaks = sorted(map(max, curves))
    limit = peaks[(len(peaks) - 1) // 2] * (EXPLOSION**3 if is_logarithmic else EXPLOSION)
    if 0 < limit < peaks[-1]:
        low = min(map(min, curves))
        high = max(peak for peak in peaks if peak <= limit)
        axis.set_ylim((low / 1.5, high * 1.5) if is_logarithmic else (low - (high - low) / 20, high * 1.1))


def zoom_to_results(axis: Any, higher_is_better: bool) -> None:
    """Limit a linear axis to the range in which several learning curves end, so that their starts may lie outside.

    The range includes each final value, unless it has exploded, and the typical curve after its first third.
    """
    if not higher_is_better:
        leave_out_explosions(axis)
    sign = 1 if higher_is_better else -1
    worst_shown, best_shown = sorted(sign * limit for limit in axis.get_ylim())
    curves = [[sign * value for value in curve] for curve in curves_of(axis)]
    ends = [curve[-1] for curve in curves if curve[-1] >= worst_shown]
    if len(ends) < 2:
        return
    early = statistics.median(curve[len(curve) // 3] for curve in curves)
    # The bands of the seeds reach further than the curves.
    best = max(sign * limit for limit in axis.dataLim.intervaly)
    worst = min(early, min(ends) - (best - min(ends)) / 2)
    if worst_shown < worst < best:
        limits = (worst, min(best_shown, best + (best - worst) / 20))
        axis.set_ylim(sorted(sign * limit for limit in limits))


def spans_decades(times: Iterable[float]) -> bool:
    """Return whether positive times differ by a factor of ten or more, so that a linear axis hides the short ones.

    Example:
        >>> spans_decades([2, 30]), spans_decades([0, 2, 3, math.nan])
        (True, False)
    """
    positive = [time for time in times if time > 0]
    return bool(positive) and max(positive) >= 10 * min(positive)


def whole_ticks(axis: Any) -> None:
    """Put the ticks of the horizontal axis, where it has any, at whole numbers."""
    if len(axis.get_xticks()):
        axis.xaxis.get_major_locator().set_params(integer=True, min_n_ticks=1)


def legend(figure: Figure, columns: int | None = None) -> None:
    """Add one legend for all plots below them, with each label once, by default in as many columns as fit."""
    handles = labeled(*figure.axes)
    if not handles:
        return
    fitting = max(1, min(6, len(handles), int(figure.get_figwidth() * 11 / max(map(len, handles), default=1))))
    add_legend(figure, handles, loc="upper center", bbox_to_anchor=(0.5, 0), ncols=columns or fitting, frameon=False)


def to_image(figure: Figure, format: str = "png", dpi: int = 120, margin: float | None = 0.15) -> bytes:
    """Return a figure as the bytes of a file in one of `FORMATS`, cropped to a margin in inches unless it is None."""
    from matplotlib import rc_context

    file = io.BytesIO()
    figure.set_dpi(dpi)
    # With a layout engine or a "tight" box, savefig would draw the whole figure twice.
    if engine := keep_text(figure).get_layout_engine():
        engine.execute(figure)
        figure.set_layout_engine(None)
    box = None if margin is None else figure.get_tightbbox().padded(margin)
    # Publishers reject matplotlib's default, Type 3 fonts. Type 42 is TrueType.
    with rc_context({"pdf.fonttype": 42}):
        figure.savefig(file, dpi=dpi, format=format, bbox_inches=box)
    return file.getvalue()


def save(figure: Figure, path: Path) -> Path:
    """Write a figure in the format that the path names, creating its folder, and return the path.

    Raises:
        ValueError: the file cannot be written.
    """
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(to_image(figure, path.suffix[1:].lower()))
    except OSError as error:
        raise ValueError(f"the plot cannot be written to {path}: {error}") from error
    return path


def labeled(*axes: Any) -> dict[str, Any]:
    """Return the first curve or set of points with each label, without the curves that have no points."""
    handles: dict[str, Any] = {}
    for axis in axes:
        drawn = (line for line in axis.lines if any(map(math.isfinite, line.get_ydata())))
        for handle in (*drawn, *axis.collections):
            if not UNLABELED.fullmatch(handle.get_label()):
                handles.setdefault(handle.get_label(), handle)
    return handles


def add_legend(owner: Any, handles: dict[str, Any], **options: Any) -> None:
    """Add a legend of the curves that `labeled` has found to a figure or to its axes, with options of matplotlib."""
    box = owner.legend(list(handles.values()), ["label"] * len(handles), **options)
    for text, label in zip(box.get_texts(), handles, strict=True):
        text.set_text(label)


def keep_text(figure: Figure) -> Figure:
    """Return a finished figure, all of whose titles, legends and names on axes are now safe to draw."""
    for owner in (figure, *figure.axes):
        for text in _titles_and_legends(owner):
            _keep(text)
    for axis in (axis for axes in figure.axes for axis in (axes.xaxis, axes.yaxis)):
        _keep(axis.label)
        # Other formatters write numbers, with powers of ten as formulas.
        if type(axis.get_major_formatter()).__name__ in ("FuncFormatter", "FixedFormatter", "StrCategoryFormatter"):
            texts = axis.get_majorticklabels()
            before = [text.get_text() for text in texts]
            if (after := [_keep(text) for text in texts]) != before:
                axis.set_ticks(axis.get_majorticklocs(), after)
    return figure


def _titles_and_legends(owner: Any) -> list[Text]:
    from matplotlib.legend import Legend
    from matplotlib.text import Text

    return [text for child in owner.get_children() if isinstance(child, Text | Legend) for text in child.findobj(Text)]


def _keep(text: Text) -> str:
    """Switch off all but simple formulas, add the fonts that the letters need, and return what is drawn."""
    fonts = {letter: _font_with(letter) for letter in printable(text.get_text()) if not letter.isascii()}
    # Without a font all letters would be the same box.
    text.set_text(printable(text.get_text(), missing=[letter for letter, font in fonts.items() if font is None]))
    text.set_fontfamily(list(dict.fromkeys([*text.get_fontfamily(), *filter(None, fonts.values())])))
    # Beside a formula, matplotlib reads a backslash as an escape and uses only one font.
    parts = formulas.split(text.get_text())
    is_plain = "\\" not in "".join(parts[::2]) and set(fonts.values()) <= {"DejaVu Sans"}
    text.set_parse_math(len(parts) > 1 and is_plain)
    text.set_usetex(False)
    return text.get_text()


@cache
def _font_with(letter: str) -> str | None:
    """Return the name of an installed font that has a letter."""
    from matplotlib.font_manager import fontManager, get_font

    for font in sorted(fontManager.ttflist, key=lambda font: (font.name != "DejaVu Sans", font.name)):
        if (font.style, font.weight) == ("normal", 400) and not font.name.startswith("Last Resort"):
            with suppress(OSError, RuntimeError):  # the list is a cache, and can name fonts that are gone
                if get_font(font.fname).get_char_index(ord(letter)):
                    return str(font.name)
    return None
