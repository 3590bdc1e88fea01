"""Colors, markers and PNG files that all plots share."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

from hvd_gossip.utils.plot_text import keep_text

if TYPE_CHECKING:
    from matplotlib.figure import Figure

__all__ = ["COLORS", "LINES", "MARKERS", "check_path", "counted", "new_figure", "save", "style"]

COLORS = ("#0072B2", "#E69F00", "#009E73", "#CC79A7", "#D55E00", "#56B4E9", "#000000")
"""The palette of Okabe and Ito, which color-blind readers can tell apart."""
MARKERS = "osD^vPX"
LINES = ("-", "--", ":", "-.")


def style(index: int) -> dict[str, str]:
    """Return the color and line style of the curve with this index, as keyword arguments for matplotlib.

    Example:
        >>> style(0)
        {'color': '#0072B2', 'linestyle': '-'}
    """
    return {"color": COLORS[index % len(COLORS)], "linestyle": LINES[index // len(COLORS) % len(LINES)]}


def check_path(path: Path) -> None:
    """Check that a plot can be written to a path, before the work for the plot begins.

    Args:
        path: the PNG file; its folder is created if it is missing.

    Raises:
        ValueError: the name does not end in .png, or the file cannot be written.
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

    Args:
        n: the number.
        noun: what is counted, in the singular.

    Example:
        >>> counted(1), counted(1008)
        ('1 replica', '1,008 replicas')
    """
    return f"{n:,} {noun}{'s' * (n != 1)}"


def new_figure(path: Path, width: float, height: float) -> Figure:
    """Return an empty figure for a PNG file.

    Args:
        path: the file that the figure will be saved to.
        width: in inches.
        height: in inches.

    Raises:
        ValueError: the name of the file does not end in .png.
    """
    if path.suffix.lower() != ".png":
        raise ValueError(f"got {path} for the plot: expected a name that ends in .png")
    try:
        from matplotlib.figure import Figure
    except ImportError as error:
        raise ValueError("plots need matplotlib: pip install matplotlib") from error
    return Figure(figsize=(width, height), layout="constrained")


def save(figure: Figure, path: Path) -> Path:
    """Write a figure as PNG and return the path.

    Args:
        figure: the figure to write.
        path: the PNG file; its folder is created if it is missing.

    Raises:
        ValueError: the file cannot be written.
    """
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        keep_text(figure).savefig(path, dpi=120, format="png", bbox_inches="tight", pad_inches=0.15)
    except OSError as error:
        raise ValueError(f"the plot cannot be written to {path}: {error}") from error
    return path
