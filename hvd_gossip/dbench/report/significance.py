"""The table of differences from the baseline: which are significant, and which could not have been seen."""

from __future__ import annotations

import math

from hvd_gossip.dbench.differences import POWER, Difference, differences, welch
from hvd_gossip.dbench.report.groups import Group, ReportData
from hvd_gossip.dbench.statistics import Interval
from hvd_gossip.utils.tables import Rows

__all__ = ["baseline", "explanation", "numbers", "table"]


def baseline(data: ReportData) -> str:
    """Return the first centralized implementation, or the first of all where there is none."""
    return next((group for group in data.groups if group.centralized), data.groups[0]).implementation


def table(data: ReportData) -> Rows:
    """Return a row of text for each comparison with the baseline."""
    return [row(*comparison) for comparison in comparisons(data)]


def numbers(data: ReportData) -> Rows:
    """Return the rows of `table` with one number, not rounded, in a cell."""
    return [number_row(*comparison) for comparison in comparisons(data)]


def comparisons(data: ReportData) -> list[tuple[Group, Difference, Interval]]:
    """Return the difference of each implementation from the baseline at the same scale, and Welch's interval.

    Groups with a single seed, or with unfinished or diverged runs, are left out.
    """
    complete = [group for group in data.groups if is_complete(group)]
    references = {group.n: group for group in complete if group.implementation == baseline(data)}
    compared = [g for n in data.scales for g in complete if g.n == n and references.get(n, g) is not g]
    pairs = [(group.metrics_by_seed(), references[group.n].metrics_by_seed()) for group in compared]
    found = zip(compared, differences(pairs), pairs, strict=True)
    return [(group, difference, welch(*pair).interval) for group, difference, pair in found]


def is_complete(group: Group) -> bool:
    """Return whether a group has several runs, all of which have reached their end with a finite metric."""
    return len(group.runs) > 1 and not group.unfinished and all(map(math.isfinite, group.final_metrics()))


def row(group: Group, difference: Difference, unpaired: Interval) -> dict[str, str | int]:
    """Return the row of a difference from the baseline; `unpaired` is Welch's interval."""
    digits = "+.2f" if group.runs[0].in_percent else "+.3g"
    estimate, compared = difference.test.interval.estimate, round(difference.test.freedom) + 1
    intervals = {
        "paired interval": None if difference.reason else difference.test.interval,
        "Welch's interval": unpaired,
    }
    return {
        "n": group.n,
        "implementation": group.implementation,
        "seeds": len(group.runs) if difference.reason else compared,
        # Adding 0.0 turns -0.0 into 0.0.
        "difference": f"{round(estimate, 2 if group.runs[0].in_percent else 12) + 0.0:{digits}}",
        **{name: format_interval(interval, digits) for name, interval in intervals.items()},
        "p": f"{difference.p:.3g}",
        "significant": "yes" if difference.significant else "no",
        "visible from": "" if math.isnan(difference.visible) else f"{difference.visible:{digits[1:]}}",
        "test": f"Welch's: {difference.reason}" if difference.reason else "paired",
    }


def number_row(group: Group, difference: Difference, unpaired: Interval) -> dict[str, object]:
    """Return `row` with numbers in place of their text, and two columns for an interval."""
    interval = difference.test.interval
    return {
        **{name: value for name, value in row(group, difference, unpaired).items() if not name.endswith("interval")},
        "difference": interval.estimate,
        "p": difference.p,
        "visible from": difference.visible,
        "paired interval, low": None if difference.reason else interval.low,
        "paired interval, high": None if difference.reason else interval.high,
        "Welch's interval, low": unpaired.low,
        "Welch's interval, high": unpaired.high,
    }


def format_interval(interval: Interval | None, digits: str) -> str:
    """Return the ends of an interval as text, where it has any."""
    if interval is None or math.isnan(interval.low):
        return ""
    return f"{interval.low:{digits}} to {interval.high:{digits}}"


def explanation(data: ReportData, rows: Rows) -> str:
    """Return the text below the table, which tells what so few seeds cannot show."""
    return (
        f"Difference from {baseline(data)} in the final {data.first_run.metric_title} of the averaged model. Runs with "
        "one seed share the initial model and the order of the data, so that they are compared in pairs: p is that of "
        "the paired t-test, with Holm's correction for all rows. Welch's test, which ignores the pairs, decides only "
        "for the reason given. Intervals have a confidence of 95 % each. "
        f"{blind_spot(rows)}Implementations with a single seed, or with unfinished or diverged runs, are left out."
    )


def blind_spot(rows: Rows) -> str:
    """Return a sentence for each number of seeds on the differences that it cannot show."""
    visible: dict[int, list[float]] = {}
    for entry in rows:
        if entry["visible from"]:
            visible.setdefault(entry["seeds"], []).append(float(entry["visible from"]))
    text = ""
    for seeds, values in sorted(visible.items()):
        largest = f" (for some implementations {max(values):g})" if max(values) > min(values) else ""
        text += f"With {seeds} seeds a difference below {min(values):g}{largest} cannot be seen. "
    chance = f'The column "visible from" has the true difference that is found with a chance of {100 * POWER:.0f} %. '
    return text and text + chance
