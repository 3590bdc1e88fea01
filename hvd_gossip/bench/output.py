"""The times of a benchmark as a table, a JSON file and a plot."""

from __future__ import annotations

import dataclasses
import json
import platform
import sys
from pathlib import Path
from typing import Any

import torch
from rich.table import Table

from hvd_gossip import __version__
from hvd_gossip.bench.measure import Result, Timing
from hvd_gossip.bench.methods import is_rival
from hvd_gossip.bench.options import BenchConfig
from hvd_gossip.bench.race import Race
from hvd_gossip.comm.runtime import mpi as MPI
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.utils import plotting
from hvd_gossip.utils.plotting import add_legend, counted, labeled
from hvd_gossip.utils.tables import terminal_table

__all__ = ["draw", "race_table", "table", "theoretical_seconds", "write_files"]


def theoretical_seconds(config: BenchConfig, timing: Timing) -> float | None:
    """Return the time that the link allows, `bytes/bandwidth + neighbors * latency`, or None where it is unknown.

    The chunks of a vector follow each other without a pause, so that the latency counts once for each neighbor.
    """
    if not config.bandwidth or not timing.bytes or not timing.messages or timing.neighbors is None:
        return None
    return timing.bytes / config.bandwidth + timing.neighbors * config.latency


def table(config: BenchConfig, result: Result, n: int) -> Table:
    """Return a table of medians, quartiles, and ratios to the baseline and to theory.

    Args:
        config: the options, with bandwidth and latency for the comparison with theory.
        result: the times.
        n: number of ranks.
    """
    rows = []
    for timing in result.timings:
        theory = theoretical_seconds(config, timing)
        low, high = timing.quartiles()
        row = {
            "": timing.name,
            "ms": f"{1e3 * timing.median:.4g}",
            "quartiles": f"{1e3 * low:.4g} – {1e3 * high:.4g}",
            f"/ {result.baseline.name}": f"{timing.ratio(result.baseline):.3f}",
        }
        if config.bandwidth:
            row["/ theory"] = f"{timing.median / theory:.2f}" if theory else ""
        rows.append(row)
    return terminal_table(rows, f"{result.title}, {n} ranks, {len(result.timings[0].seconds)} turns", wrapped=[""])


def race_table(race: Race, seed: int, n: int) -> Table:
    """Return a table of the last seed; the best rival is the quickest one that communicates, and is not ours."""
    curves = {name: curves[-1] for name, curves in race.curves.items()}
    task = race.workload.task
    metric = task.metric
    rows = []
    rivals = [curve.seconds_to_target for name, curve in curves.items() if is_rival(name)]
    best = min(filter(None, rivals), default=None)
    for name, curve in curves.items():
        reached = curve.seconds_to_target
        rows.append(
            {
                "": name,
                "steps": f"{curve.steps[-1]:.0f}",
                "ms per step": f"{1e3 * curve.seconds[-1] / curve.steps[-1]:.4g}",
                "seconds": f"{reached:.1f}" if reached else f"over {curve.seconds[-1]:.1f}",
                "/ best baseline": f"{reached / best:.2f}" if reached and best else "",
                f"last {metric.name}": metric.text(curve.values[-1]),
            }
        )
    title = f"{race.workload.model} on {task.name} to {metric.text(race.target)}, {counted(n, 'rank')}, seed {seed}"
    return terminal_table(rows, title, wrapped=[""])


def write_files(config: BenchConfig, world: World, results: list[Result], race: Race | None = None) -> None:
    """Write the JSON file and the plot that the options name."""
    if config.json:
        Path(config.json).write_text(json.dumps(to_dict(config, world, results, race), indent=1) + "\n")
        sys.stdout.write(f"times: {config.json}\n")
    if config.plot:
        sys.stdout.write(f"plot: {draw(results, world.size, Path(config.plot), race)}\n")


def to_dict(config: BenchConfig, world: World, results: list[Result], race: Race | None = None) -> dict[str, Any]:
    """Return all times with the versions and the machine, as entries of the JSON file."""
    return {
        "hvd_gossip": __version__,
        "torch": torch.__version__,
        "mpi": MPI.Get_library_version().splitlines()[0].strip(),
        "machine": f"{platform.system()} {platform.machine()}",
        "ranks": world.size,
        "ranks_per_node": world.local_size,
        "config": dataclasses.asdict(config),
        "race": race and {name: list(map(dataclasses.asdict, curves)) for name, curves in race.curves.items()},
        "results": [
            {
                "title": result.title,
                "bytes": result.bytes,
                "baseline": result.baseline.name,
                "candidates": [
                    {
                        "name": timing.name,
                        "median_seconds": timing.median,
                        "ratio": timing.ratio(result.baseline),
                        "sent_bytes": timing.bytes,
                        "sent_messages": timing.messages,
                        "seconds": timing.seconds,
                    }
                    for timing in result.timings
                ],
            }
            for result in results
        ],
    }


def draw(results: list[Result], n: int, path: Path, race: Race | None = None) -> Path:
    """Plot the times relative to the baseline as a PNG file, and return its path.

    Exchanges of single buffers share a panel with a curve over the sizes; all others have a panel with bars.

    Args:
        results: the measured times.
        n: number of ranks.
        path: the PNG file.
        race: gets a panel with the curves of its last seed.

    Raises:
        ValueError: the file cannot be written.
    """
    sized = [result for result in results if result.bytes is not None and "'" not in result.title]
    others = [result for result in results if result not in sized]
    panels = bool(sized) + len(others) + bool(race)
    figure = plotting.new_figure(path, 7.5 * panels, 5.5)
    axes = iter(figure.subplots(1, panels, squeeze=False)[0])
    if sized:
        draw_curves(next(axes), sorted(sized, key=lambda result: result.bytes or 0))
    for result in others:
        draw_bars(next(axes), result)
    if race:
        draw_race(next(axes), race)
    figure.suptitle(counted(n, "rank") + ": medians (error bars show quartiles)" * bool(results))
    return plotting.save(figure, path)


def draw_curves(axes: Any, results: list[Result]) -> None:
    """Draw one curve for each candidate over the sizes."""
    for index, name in enumerate(timing.name for timing in results[0].timings):
        timings = [next(timing for timing in result.timings if timing.name == name) for result in results]
        ratios = [timing.ratio(result.baseline) for result, timing in zip(results, timings, strict=True)]
        plotting.draw_curve(axes, index, name, [result.bytes for result in results], ratios)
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


def draw_race(axes: Any, race: Race) -> None:
    """Draw the metric of each method over the seconds on its clock, and the target."""
    for index, (name, curves) in enumerate(race.curves.items()):
        plotting.draw_curve(axes, index, name, curves[-1].seconds, curves[-1].values)
    axes.axhline(race.target, color="0.4", linewidth=0.8)
    task = race.workload.task
    axes.set(title=f"{race.workload.model} on {task.name}, last seed", xlabel="seconds", ylabel=task.metric.name)
    add_legend(axes, labeled(axes), fontsize=7, bbox_to_anchor=(0.5, -0.12), loc="upper center", ncols=2)
