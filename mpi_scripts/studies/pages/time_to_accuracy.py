"""Tables and pictures of the study of time to accuracy."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from hvd_gossip.utils import plotting, spec_string
from mpi_scripts.studies.pages.layout import Table
from mpi_scripts.studies.time_to_accuracy.design import (
    ALLREDUCE,
    ASYNCHRONOUS,
    CONDITIONS,
    DEFAULT,
    EVEN,
    GOSSIP,
    HOSTS,
    METRICS,
    PACING,
    STEP_SECONDS,
    STRAGGLER,
    TASKS,
    UNEVEN,
    Condition,
    MissingRunsError,
    score,
    targets,
)
from mpi_scripts.studies.time_to_accuracy.measurements import (
    BALANCED_DEFAULT,
    BALANCED_GOSSIP,
    CASES,
    COMPLETE,
    OURS,
    RIVALS,
    Source,
    Study,
    Time,
    fastest,
    physical_limit,
    read as read_study,
)

NAMES = (*RIVALS, *OURS)
COLORS = dict(zip((DEFAULT, GOSSIP, ASYNCHRONOUS), plotting.COLORS, strict=False))
COLORS |= {BALANCED_DEFAULT: COLORS[DEFAULT], BALANCED_GOSSIP: COLORS[GOSSIP]}
HOST_TITLES = {EVEN: "even hosts", UNEVEN: "steps vary by 20 %", STRAGGLER: "one host 3× slower"}
MARKS = "≈ projected from the first steps    > not run: the bar is its physical limit"

Bars = dict[str, tuple[float, Source]]
"""The length of each method's bar, and how it was found."""


def read(folder: Path) -> Study:
    """Return the results, if all timings are there."""
    study = read_study(folder)
    if run := next(study.missing(), None):
        raise SystemExit(str(MissingRunsError([run])))
    return study


def ideal_seconds(study: Study, task: str, condition: Condition) -> float:
    """Return the time in which all hosts compute the batches of allreduce's schedule, if none of them ever waits."""
    _, slow_rank = PACING[condition.hosts]
    speed = (HOSTS - 1 + 1 / slow_rank) / HOSTS
    return study.scheduled(task, ALLREDUCE, condition).steps * STEP_SECONDS / speed


def least_certain(times: Sequence[Time]) -> Source:
    """Return the source that marks a value which is computed from these times."""
    return max((time.source for time in times), key=list(Source).index)


def ratio_text(ours: Time | None, rival: Time) -> str:
    """Return the ratio of the mean times."""
    return "–" if ours is None else f"{least_certain([ours, rival]).value}{ours.mean / rival.mean:.2f}"


def ratios_table(study: Study) -> Table:
    """Return the ratios of our methods and of two limits to the fastest rival."""
    table = [
        ["Mbit/s", "hosts", "task", "fastest rival", "seconds", DEFAULT, GOSSIP, ASYNCHRONOUS, "limit", "rivals' limit"]
    ]
    for task, condition in CASES:
        times = study.times(task, condition)
        rival = fastest(times, RIVALS)
        case = [f"{condition.mbit:g}", condition.hosts, task]
        seconds = f"{rival.source.value}{rival.mean:,.0f}"
        names = (BALANCED_DEFAULT, BALANCED_GOSSIP) if condition.hosts == STRAGGLER else (DEFAULT, GOSSIP)
        ratios = [ratio_text(times.get(name), rival) for name in (*names, ASYNCHRONOUS)]
        rivals_limit = min(physical_limit(times[name].run).mean for name in RIVALS)
        limits = [f"{limit / rival.mean:.2f}" for limit in (ideal_seconds(study, task, condition), rivals_limit)]
        table.append([*case, rival.run.name, seconds, *ratios, *limits])
    return table


def metric_text(task: str, metrics: list[float]) -> str:
    """Return the mean accuracy, or the perplexity of the mean loss."""
    mean = score(task, metrics)
    return f"{100 * mean:.2f} %" if METRICS[task].higher_is_better else f"{math.exp(-mean):.3f}"


def complete_table(study: Study) -> Table:
    """Return the complete runs of our methods, with the target of their seeds."""
    table = [["hosts", "task", "method", "steps", "seconds", "result", "target"]]
    for task in TASKS:
        for name, condition in COMPLETE.items():
            run = study.scheduled(task, name, condition)
            if not (seeds := [seed.seed for seed in study.measured_seeds(run)]):
                continue
            seconds = ", ".join(f"{value:.0f}" for value in study.totals(run, "seconds"))
            result = metric_text(task, study.totals(run, "metric"))
            target = metric_text(task, targets(study.simulated, task, seeds))
            table.append([condition.hosts, task, name, f"{run.steps:,}", seconds, result, target])
    return table


def traffic_table(study: Study) -> Table:
    """Return what a host sends until full accuracy, in the first condition in which a method has run."""

    def megabytes(task: str, name: str) -> float:
        times = (study.times(task, condition).get(name) for condition in CONDITIONS)
        return next((study.megabytes(time.run) for time in times if time and time.source is not Source.LIMIT), math.nan)

    def cell(task: str, name: str) -> str:
        sent = megabytes(task, name)
        return "–" if math.isnan(sent) else f"{sent:.0f} ({sent / megabytes(task, ALLREDUCE):.2f})"

    return [
        ["", *TASKS],
        *([name, *(cell(task, name) for task in TASKS)] for name in (*RIVALS, DEFAULT, GOSSIP, ASYNCHRONOUS)),
    ]


def tables(folder: Path) -> dict[str, Table]:
    """Return the tables of the page by their names."""
    study = read(folder)
    return {"ratios": ratios_table(study), "complete runs": complete_table(study), "traffic": traffic_table(study)}


def draw_bars(axis: Any, names: Sequence[str], bars: Bars, suffix: Callable[[str], str]) -> None:
    """Draw a labeled bar for each method. The label of the shortest is bold, and a limit is pale."""
    shortest = min(length for length, source in bars.values() if source is not Source.LIMIT)
    for name, (length, source) in bars.items():
        alpha = 0.35 if source is Source.LIMIT else 1
        bar = axis.barh(names.index(name), length, height=0.7, color=COLORS.get(name, "0.6"), alpha=alpha)
        weight = "bold" if length == shortest else "normal"
        axis.bar_label(
            bar,
            [f"{source.value}{length:.{2 if shortest < 1 else 1}f}{suffix(name)}"],
            padding=2,
            fontsize=9,
            fontweight=weight,
        )
    for name in set(names) - bars.keys():
        axis.text(0, names.index(name), " not run", va="center", fontsize=8, color="0.5")
    axis.set_yticks(range(len(names)), names)
    axis.set_ylim(len(names) - 0.5, -0.5)
    axis.set_xticks([])
    axis.tick_params(left=False)
    axis.margins(x=0.5)
    axis.spines[["top", "right", "bottom"]].set_visible(False)


def setting_text(time: Time) -> str:
    """Return the tuned rank or period of a rival."""
    _, options = spec_string.parse(time.run.spec)
    return "".join(f" ({options[key]})" for key in ("rank", "period") if key in options)


def full_picture(study: Study) -> Any:
    """Return the minutes of all methods, in a plot for each task and condition."""
    figure = plotting.blank_figure(11, 6)
    axes = figure.subplots(len(TASKS), len(CONDITIONS), sharey=True)
    cases = sorted(CASES, key=lambda case: case[0])
    names = [name for name in NAMES if any(name in study.times(*case) for case in cases)]
    for axis, (task, condition) in zip(axes.flat, cases, strict=True):
        times = study.times(task, condition)
        settings = {name: setting_text(time) for name, time in times.items()}
        bars = {name: (time.mean / 60, time.source) for name, time in times.items()}
        draw_bars(axis, names, bars, settings.__getitem__)
        axis.set_title(f"{task}, {condition.mbit:g} Mbit/s,\n{HOST_TITLES[condition.hosts]}", fontsize=10, loc="left")
    figure.suptitle(f"Minutes to full accuracy on {HOSTS} emulated hosts")
    figure.supxlabel(f"{MARKS}    (tuned rank or period)", size=10)
    return figure


def pictures(folder: Path) -> dict[str, Any]:
    """Return the pictures by the names of their files."""
    return {"time.png": full_picture(read(folder))}
