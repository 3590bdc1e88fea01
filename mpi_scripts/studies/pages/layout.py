"""What the pages of the studies share: differences between runs of one seed, and how they are written and drawn."""

from __future__ import annotations

import csv
import io
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import scipy.stats

from hvd_gossip.dbench.statistics import CONFIDENCE, Interval
from hvd_gossip.utils import plotting
from mpi_scripts.studies.results import Row, number

Table = list[list[str]]
"""The first row is the header."""
Cells = dict[tuple[str, int], list[Row]]
"""The rows of all seeds by implementation and scale."""


class Difference(NamedTuple):
    """The mean difference between runs of the same seed, and whether it is significant after Holm's correction."""

    interval: Interval
    significant: bool


def accuracies(rows: list[Row]) -> list[float]:
    """Return the accuracy of each seed; a run that has diverged gets nothing right."""
    return [number(row, "accuracy", 0.0) for row in rows]


def paired[Key](pairs: Mapping[Key, tuple[Sequence[float], Sequence[float]]]) -> dict[Key, Difference]:
    """Return the differences of one table, which Holm's method corrects together; values are in the order of seeds."""
    tests = {key: scipy.stats.ttest_rel(one, other) for key, (one, other) in pairs.items()}
    # Without any spread between the seeds, there is nothing to measure chance by.
    chances = [float(test.pvalue) if np.isfinite(test.statistic) else 1.0 for test in tests.values()]
    found = {}
    for (key, test), chance in zip(tests.items(), holm(chances), strict=True):
        low, high = map(float, test.confidence_interval(CONFIDENCE))
        found[key] = Difference(Interval((low + high) / 2, low, high), chance < 1 - CONFIDENCE)
    return found


def holm(values: Sequence[float]) -> list[float]:
    """Return probabilities corrected by Holm's method for m comparisons.

    The i-th smallest is multiplied by m - i + 1, and is at least as large as the one before it.

    Args:
        values: the probability of each comparison.

    Example:
        >>> holm([0.01, 0.04, 0.03])
        [0.03, 0.06, 0.06]
    """
    order = np.argsort(values, kind="stable")
    corrected, largest = [0.0] * len(values), 0.0
    for rank, index in enumerate(order):
        largest = max(largest, min(1.0, (len(values) - rank) * values[index]))
        corrected[index] = largest
    return corrected


def interval_text(interval: Interval, form: str = "+.1f") -> str:
    """Return an estimate with its interval in brackets."""
    estimate, low, high = (signed(value, form) for value in interval)
    return f"{estimate} ({low} to {high})"


def margin_text(interval: Interval, digits: int = 1) -> str:
    """Return a symmetric 95 % interval as its estimate and its half width. The manual uses ± for nothing else."""
    return f"{signed(interval.estimate, f'+.{digits}f')} ± {interval.high - interval.estimate:.{digits}f}"


def span_text(values: Sequence[float]) -> str:
    """Return the smallest and the largest of some ratios, or one number if they look the same."""
    return " to ".join(dict.fromkeys(f"{value:.2f}" for value in (min(values), max(values))))


def signed(value: float, form: str) -> str:
    """Return a number with a true minus sign, and without a sign if it is rounded to zero."""
    text = format(value, form)
    return text.lstrip("+-") if float(text) == 0 else text.replace("-", "−")


def difference_text(difference: Difference) -> str:
    """Return a difference in points, bold if it is more than chance."""
    text = margin_text(difference.interval)
    return "**{}** {}".format(*text.split(" ", 1)) if difference.significant else text


def as_rst(table: Table) -> str:
    """Return a simple table of reStructuredText."""
    rows = [[text or "\\" for text in row] for row in table]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    rule = ["=" * width for width in widths]
    lines = ("  ".join(map(str.ljust, row, widths)).rstrip() for row in [rule, rows[0], rule, *rows[1:], rule])
    return "\n".join(lines)


def as_csv(table: Table) -> str:
    """Return a table as CSV, without markup."""
    text = io.StringIO()
    rows = [[cell.replace("**", "").replace("−", "-") for cell in row] for row in table]
    csv.writer(text, lineterminator="\n").writerows(rows)
    return text.getvalue()


def draw_intervals(axis: Any, index: int, label: str, x: Sequence[float], intervals: Sequence[Interval]) -> None:
    """Draw a curve with a bar for each interval."""
    estimates, lows, highs = zip(*intervals, strict=True)
    plotting.draw_curve(axis, index, label, x, estimates, markersize=5)
    axis.vlines(x, lows, highs, color=plotting.style(index)["color"], linewidth=1)


def log_ticks(axis: Any, values: Sequence[float]) -> None:
    """Make the horizontal axis logarithmic, with ticks at these values."""
    axis.set_xscale("log")
    axis.set_xticks(values, [f"{value:,g}" for value in values])
    axis.minorticks_off()
    axis.grid(alpha=0.3)
