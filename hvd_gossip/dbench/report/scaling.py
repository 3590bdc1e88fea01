"""The main plots of a report: differences from the baseline, the metric by scale, and the time to the target."""

from __future__ import annotations

import math
from functools import partial
from typing import Any

import numpy as np

from hvd_gossip.dbench.compare import format_seconds
from hvd_gossip.dbench.report import final_scores
from hvd_gossip.dbench.report.groups import Group, ReportData
from hvd_gossip.dbench.report.panel import Panel, Plot
from hvd_gossip.dbench.report.time_to_target import Arrival, arrivals, target_at
from hvd_gossip.dbench.runs import Run
from hvd_gossip.dbench.seed_noise import Estimate
from hvd_gossip.utils.plotting import blank_figure, draw_curve, label_axis, legend, style
from hvd_gossip.utils.tables import Rows

__all__ = ["draw_metric", "list_names", "plot_differences", "plot_metric", "plot_time"]


def stack(plots: list[Plot], counts: list[int]) -> Any:
    """Return a figure with plots one above the other, which list this many implementations each."""
    heights = [count + 2 for count in counts]
    figure = blank_figure(9.0, 0.28 * sum(heights) + 0.7)
    axes = figure.subplots(len(counts), squeeze=False, height_ratios=heights)[:, 0]
    for plot, axis in zip(plots, axes, strict=True):
        plot.draw(axis)
    for axis in axes[:-1]:
        axis.set_xlabel("")
    return figure


def list_names(axis: Any, names: list[str], xlabel: str) -> None:
    """Label a plot that has a line for each name, the first at the top."""
    label_axis(axis, "", xlabel)
    axis.set_ylim(len(names) - 0.4, -0.6)
    axis.set_yticks(range(len(names)), names)


def draw_differences(axis: Any, found: list[final_scores.Comparison]) -> None:
    """Draw the comparisons of one scale with their intervals."""
    axis.axvline(0, color="0.3", linewidth=1)
    axis.axvspan(-found[0].margin, found[0].margin, color="0.9", zorder=0)
    for place, (group, _, difference, _) in enumerate(found):
        value, low, high = difference.interval
        draw_curve(axis, group.number, "", [value], [place], markersize=7)
        axis.hlines(place, low, high, color=style(group.number)["color"])
    baseline = found[0].reference
    run = baseline.runs[0]
    label = f"final {run.metric} minus that of {baseline.implementation}{' (points)' * run.in_percent}"
    list_names(axis, [comparison.group.implementation for comparison in found], label)
    axis.set_title(f"n = {baseline.n:,}")


def plot_differences(data: ReportData) -> Panel:
    """Plot each difference from the baseline with its interval, with a plot for each scale."""
    scales = {n: found for n in data.scales if (found := final_scores.comparisons(data, n))}
    if not scales:
        return Panel.empty("differences")
    plots = []
    rows: Rows = []
    for n, found in scales.items():
        found.sort(key=lambda comparison: -comparison.gain.value)
        plots.append(Plot(f"n{n}", partial(draw_differences, found=found), has_names=True))
        for group, _, difference, _ in found:
            value, low, high = difference.interval
            rows.append({"implementation": group.implementation, "n": n, "difference": value, "low": low, "high": high})
    figure = stack(plots, [len(found) for found in scales.values()])
    caption = (
        "The differences of the first table, with their intervals. Those in the gray band count as negligible; "
        "--margin sets its width."
    )
    return Panel("differences", "Differences from the baseline", caption, figure, rows, plots)


def plot_metric(data: ReportData) -> Panel:
    """Plot the final metric against the number of replicas."""
    rows: Rows = []
    for group in data.groups:
        mean = Estimate(group.mean(Run.final_metric))
        if group.has_results:
            mean = data.noise(group.n).estimate({group.key: 1.0})
        row = {"implementation": group.implementation, "n": group.n, "seeds": len(group.runs)}
        rows.append(
            row | {data.first_run.metric_title: mean.value, "low": mean.interval.low, "high": mean.interval.high}
        )
    if len(data.scales) == 1:
        return Panel.empty("scaling", rows)
    figure = blank_figure(9.5, 4.4)
    draw_metric(figure.subplots(), data.groups)
    legend(figure)
    caption = (
        f"Final test {data.first_run.metric} of the averaged model: the mean over seeds, with a bar from the worst "
        "seed to the best."
    )
    title = f"{data.first_run.metric.capitalize()} against the number of replicas"
    return Panel(
        "scaling", title, caption, figure, rows, [Plot(data.first_run.metric, partial(draw_metric, groups=data.groups))]
    )


def draw_metric(axis: Any, groups: list[Group]) -> None:
    """Draw a line for each implementation. Bars show the range of the seeds, since a few may give no interval."""
    for name, number in {group.implementation: group.number for group in groups}.items():
        own = [group for group in groups if group.implementation == name]
        x = [group.n for group in own]
        results = [group.final_metrics() for group in own]
        low = [np.min(values) for values in results]
        high = [np.max(values) for values in results]
        draw_curve(axis, number, name, x, [np.mean(values) for values in results], markersize=6)
        color = style(number)["color"]
        axis.vlines(x, low, high, color=color, linewidth=1.2)
        # The caps tell overlapping bars apart.
        axis.scatter(x + x, low + high, color=color, marker="_", s=120, linewidths=1.2)
    scales = sorted({group.n for group in groups})
    axis.set_xlim(scales[0] / 1.3, scales[-1] * 1.3)
    axis.set_xscale("log")
    label_axis(axis, groups[0].runs[0].metric_title, "replicas")
    axis.set_xticks(scales, [f"{n:,}" for n in scales])
    axis.set_xticks([], minor=True)


def plot_time(data: ReportData) -> Panel:
    """Plot the seconds to the target, with a plot for each scale."""
    ranked = {n: arrivals(data, n) for n in data.scales}
    plots = []
    rows: Rows = []
    for n, found in ranked.items():
        target = target_at(data, n)
        # The readers of a paper do not know the command's options.
        title = f"n = {n:,}: {target.text.removesuffix(' (from --target)')}"
        draw = partial(draw_arrivals, ranked=found, title=title)
        plots.append(Plot(f"n{n}", draw, has_names=True))
        for arrival in found:
            seconds, low, high = arrival.interval
            rows.append(
                {"implementation": arrival.group.implementation, "n": n, "target": target.value,
                 "seeds": len(arrival.seconds), "reached": arrival.reached, "seconds": seconds, "low": low,
                 "high": high}
            )  # fmt: skip
    if not any(math.isfinite(arrival.at_least) for found in ranked.values() for arrival in found):
        return Panel.empty("time_to_target", rows)
    figure = stack(plots, [len(found) for found in ranked.values()])
    caption = (
        "Time to accuracy: the seconds until the averaged model first reaches the target, interpolated linearly "
        "between evaluations. The plot shows the geometric mean over seeds with its 95 % interval. An arrow marks "
        "runs that ended before they reached the target. "
        "With a decaying learning rate, a longer run may reach the target later."
    )
    return Panel("time_to_target", "Time to accuracy", caption, figure, rows, plots)


def draw_arrivals(axis: Any, ranked: list[Arrival], title: str) -> None:
    """Draw a line for each group, the soonest at the top."""
    labels = []
    for place, arrival in enumerate(ranked):
        _, low, high = arrival.interval
        color = style(arrival.group.number)["color"]
        look = {"markersize": 7} if arrival.is_complete else {"marker": r"$\rightarrow$", "markersize": 14}
        draw_curve(axis, arrival.group.number, "", [arrival.at_least], [place], **look)
        axis.hlines(place, low, high, color=color)
        time = f"{'over ' * (not arrival.is_complete)}{format_seconds(arrival.at_least)} s"
        time = time.replace(" ", "\N{NO-BREAK SPACE}")
        labels.append(f"{arrival.group.implementation}: {'no time' if math.isnan(arrival.at_least) else time}")
    if any(math.isfinite(arrival.at_least) for arrival in ranked):
        axis.set_xscale("log")
        # The arrows are wide.
        axis.margins(x=0.1)
    list_names(axis, labels, "modeled seconds" if ranked[0].group.runs[0].is_modelled else "seconds")
    axis.set_title(title)
