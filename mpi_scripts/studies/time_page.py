"""Tables and pictures of the study of time."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
from layout import Table, paired, ratio_text
from race_design import ALONE, CONDITIONS, METHODS, MODELS, SLOW_RANK, Heat, methods_of, search, seconds_allowed
from results import Results, Row, number, numbers

from hvd_gossip.dbench.statistics import geometric_mean
from hvd_gossip.utils import plotting

TITLES = {"gpt": "GPT", "mlp": "MLP"}
TARGETS = {"gpt": "GPT to perplexity {target:g}", "mlp": "MLP on Fashion-MNIST to {target:.0%}"}
PYTORCH = ("DDP", "DDP, fp16", "DDP, PowerSGD", "local SGD")

Condition = tuple[str, int]
Finals = dict[Condition, dict[str, list[Row]]]
"""The rows of all seeds by model and slow rank, and by method."""


def read(folder: Path) -> Finals:
    """Return the races of the settings that the searches have chosen."""
    results, finals = Results("races", folder), {}
    for model, slow_rank in CONDITIONS:
        finals[model, slow_rank] = {}
        for name in methods_of(slow_rank):
            best = search(results, name, model, slow_rank)
            if isinstance(best, Heat) or any(start.command not in results.rows for start in best.seeds()):
                raise SystemExit(f"races of {name} are missing: run race.py")
            finals[model, slow_rank][name] = [results.rows[start.command] for start in best.seeds()]
    return finals


def seconds(rows: list[Row]) -> list[float]:
    """Return the seconds to the target of each seed; one that missed it counts all it had, though it diverged early."""
    return [number(row, "seconds_to_target", seconds_allowed(row["method"])) for row in rows]


def misses(rows: list[Row]) -> int:
    """Return the number of seeds that did not reach the target."""
    return sum(not row["seconds_to_target"] for row in rows)


def best_of_pytorch(methods: dict[str, list[Row]]) -> str:
    """Return the quickest method that PyTorch ships."""
    return min(PYTORCH, key=lambda name: geometric_mean(seconds(methods[name])).estimate)


def seconds_table(finals: Finals, slow_rank: int) -> Table:
    """Return the seconds of each method, and their ratio to those of PyTorch's quickest one with the same seed."""
    races = {model: finals[model, slow_rank] for model in MODELS}
    ratios = paired(
        {
            (model, name): (np.log(seconds(rows)), np.log(seconds(methods[best_of_pytorch(methods)])))
            for model, methods in races.items()
            for name, rows in methods.items()
            if name != best_of_pytorch(methods) and not misses(rows)
        }
    )

    def cells(model: str, name: str) -> list[str]:
        rows = races[model][name]
        mean = geometric_mean(seconds(rows)).estimate
        if missed := misses(rows):
            return [f"over {mean:.0f}", f"{missed} of {len(rows)} seeds missed"]
        return [f"{mean:.1f}", ratio_text(ratios[model, name]) if (model, name) in ratios else "1"]

    return [
        ["", *(text for model in races for text in (f"{TITLES[model]} (s)", "ratio to PyTorch's best"))],
        *([name, *(text for model in races for text in cells(model, name))] for name in methods_of(slow_rank)),
    ]


def settings_table(finals: Finals) -> Table:
    """Return the rate and the setting that each search has chosen, and the time of a step without a slow rank."""

    def chosen(model: str, name: str) -> str:
        rows = [methods[name][0] for (raced, _), methods in finals.items() if raced == model and name in methods]
        texts = (", ".join(filter(None, (f"{number(row, 'rate'):g}", row["setting"]))) for row in rows)
        return " / ".join(dict.fromkeys(texts))

    def step(model: str, name: str) -> str:
        ends = [
            [numbers(row, f"{what}_by_turn")[-1] for what in ("seconds", "steps")] for row in finals[model, 1][name]
        ]
        return f"{1e3 * np.divide(*np.sum(ends, axis=0)):.0f}"

    return [
        ["", *(text for model in MODELS for text in (f"{TITLES[model]} settings", "ms/step"))],
        *([name, *(column(model, name) for model in MODELS for column in (chosen, step))] for name in METHODS),
    ]


def tables(folder: Path) -> dict[str, Table]:
    """Return the tables of the page by their names."""
    finals = read(folder)
    return {
        "equal ranks": seconds_table(finals, 1),
        "a slow rank": seconds_table(finals, SLOW_RANK),
        "settings": settings_table(finals),
    }


def pictures(folder: Path) -> dict[str, Any]:
    """Return the seconds of all methods that communicate, in a plot for each model."""
    finals, names = read(folder), [name for name in METHODS if name != ALONE]
    figure = plotting.blank_figure(9, 4.1)
    axes = figure.subplots(1, len(MODELS), sharey=True)
    for axis, model in zip(axes, MODELS, strict=True):
        for index, (slow_rank, label) in enumerate(
            ((1, "no straggler"), (SLOW_RANK, f"with a {SLOW_RANK}× straggler"))
        ):
            methods, color = finals[model, slow_rank], plotting.COLORS[index]
            means, lows, highs = zip(*(geometric_mean(seconds(methods[name])) for name in names), strict=True)
            places = np.arange(len(names)) + 0.36 * index - 0.18
            plotting.draw_curve(axis, index, label, means, places, linestyle="none", markersize=5)
            axis.hlines(places, lows, highs, color=color, linewidth=1.2)
            for name, mean, high, place in zip(names, means, highs, places, strict=True):
                text = "over " * bool(misses(methods[name])) + f"{mean:.{int(mean < 9.95)}f}"
                axis.text(1.05 * high, place, text, color=color, fontsize=8, va="center")
            axis.axvline(means[names.index(best_of_pytorch(methods))], color=color, linestyle=":", linewidth=1)
        axis.set(xscale="log", title=TARGETS[model].format(**MODELS[model]).replace("%", " %"))
        axis.set_xlim(right=1.25 * axis.get_xlim()[1])
        axis.axhspan(names.index("gossip, D-PSGD") - 0.5, len(names) - 0.5, color="0.93", zorder=0)
        ticks = [tick for tick in (2, 5, 10, 20, 50, 100, 200) if np.clip(tick, *axis.get_xlim()) == tick]
        axis.set_xticks(ticks, list(map(str, ticks)))
        axis.minorticks_off()
        axis.set_xlabel("seconds (dotted: fastest PyTorch method)")
    axes[0].set_yticks(range(len(names)), names)
    axes[0].set_ylim(len(names) - 0.5, -0.5)
    figure.suptitle("Time to accuracy on four emulated hosts at 100 Mbit/s")
    plotting.legend(figure, 2)
    return {"time.png": figure}
