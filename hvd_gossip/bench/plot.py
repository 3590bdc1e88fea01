"""A plot of the times of all candidates."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from hvd_gossip.bench.measure import Result
from hvd_gossip.utils import plotting
from hvd_gossip.utils.plot_text import add_legend, labeled
from hvd_gossip.utils.plotting import counted

__all__ = ["draw"]


def draw(results: list[Result], n: int, path: Path) -> Path:
    """Plot the times relative to the baseline as a PNG file, and return its path.

    Exchanges of single buffers share a panel with a curve over the sizes; all others have a panel with bars.

    Args:
        results: the measured times.
        n: number of ranks.
        path: the PNG file.

    Raises:
        ValueError: the file cannot be written.
    """
    sized = [result for result in results if result.bytes is not None and "'" not in result.title]
    others = [result for result in results if result not in sized]
    panels = bool(sized) + len(others)
    figure = plotting.new_figure(path, 7.5 * panels, 5.5)
    axes = iter(figure.subplots(1, panels, squeeze=False)[0])
    if sized:
        draw_curves(next(axes), sorted(sized, key=lambda result: result.bytes or 0))
    for result in others:
        draw_bars(next(axes), result)
    figure.suptitle(f"{counted(n, 'rank')}: medians, in bars with quartiles")
    return plotting.save(figure, path)


def draw_curves(axes: Any, results: list[Result]) -> None:
    """Draw one curve for each candidate over the sizes."""
    for index, name in enumerate(timing.name for timing in results[0].timings):
        timings = [next(timing for timing in result.timings if timing.name == name) for result in results]
        ratios = [timing.ratio(result.baseline) for result, timing in zip(results, timings, strict=True)]
        marker = plotting.MARKERS[index % len(plotting.MARKERS)]
        axes.plot([result.bytes for result in results], ratios, label=name, marker=marker, **plotting.style(index))
    axes.set(xscale="log", yscale="log", xlabel="bytes", ylabel=f"time / {results[0].baseline.name}")
    axes.grid(alpha=0.3, which="both")
    add_legend(axes, labeled(axes), fontsize=7, bbox_to_anchor=(0.5, -0.12), loc="upper center", ncols=2)


def draw_bars(axes: Any, result: Result) -> None:
    """Draw one bar for each candidate, with the quartiles and the median time."""
    names = [timing.name for timing in result.timings]
    ratios = [timing.ratio(result.baseline) for timing in result.timings]
    quartiles = [timing.quartiles() for timing in result.timings]
    medians = [timing.median for timing in result.timings]
    below = [ratio * (1 - low / median) for ratio, (low, _), median in zip(ratios, quartiles, medians, strict=True)]
    above = [ratio * (high / median - 1) for ratio, (_, high), median in zip(ratios, quartiles, medians, strict=True)]
    axes.barh(names, ratios, xerr=[below, above], color=plotting.COLORS[0], ecolor="0.4")
    for position, (ratio, error, median) in enumerate(zip(ratios, above, medians, strict=True)):
        axes.text(ratio + error, position, f"  {1e3 * median:.3g} ms", va="center", fontsize=7)
    axes.invert_yaxis()
    axes.set(title=result.title, xlabel=f"time / {result.baseline.name}")
    axes.margins(x=0.2)
