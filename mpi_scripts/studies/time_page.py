"""Tables and pictures of the study of time to accuracy."""

from __future__ import annotations

import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

from layout import Table
from time_design import (
    ALONE,
    CONDITIONS,
    DILOCO_INT4,
    EQUAL,
    GOSSIP,
    HOSTS,
    METHODS,
    METRICS,
    SLOW_LINK,
    STEP_SECONDS,
    STEP_SPREAD,
    TASKS,
    MissingRunsError,
    Run,
    chosen,
    modeled_step,
    parameter_shapes,
    score,
    targets,
    values,
)
from time_measurements import CASES, HOROVOD, OURS, RIVALS, Study, Time, fastest_rival, read as read_study

from hvd_gossip.utils import plotting, spec_string

NAMES = (*RIVALS, *(name for name in METHODS if name not in RIVALS))
SETTINGS = ("buckets", "rank", "period")
"""The options of a rival that depend on the condition."""


def read(folder: Path) -> Study:
    """Return the results, if they are complete."""
    study = read_study(folder)
    if run := next(study.missing(), None):
        raise SystemExit(str(MissingRunsError([run])))
    return study


def physical_limit(run: Run, condition: str) -> float:
    """Return the seconds that a rival needs for its schedule if only the pacing and the payload take time."""
    return run.steps * modeled_step(run, condition)


def metric_text(task: str, metrics: list[float]) -> str:
    """Return the mean accuracy, or the perplexity of the mean loss."""
    mean = score(task, metrics)
    return f"{100 * mean:.1f} %" if METRICS[task].higher_is_better else f"{math.exp(-mean):.2f}"


def control_text(study: Study, task: str) -> str:
    """Return the result of the longest schedule without communication."""
    return metric_text(task, values(study.simulated, chosen(study.simulated, task, ALONE, EQUAL).seeds()))


def ratio_text(ours: Time, rival: Time) -> str:
    """Return the ratio of the mean times, with the range over our seeds."""
    spread = f"{min(ours.seconds) / rival.mean:.2f} to {max(ours.seconds) / rival.mean:.2f}"
    return f"{ours.mean / rival.mean:.2f} ({spread if len(ours.seconds) > 1 else 'one seed'})"


def ratios_table(study: Study) -> Table:
    """Return our ratios to the fastest rival, to the fastest without 4-bit DiLoCo, and to the best limit of any."""
    table = [["condition", "our method", "task", "fastest rival", "ratio (range)", "without 4 bits", "to the limit"]]
    for task, condition in CASES:
        times = study.times(task, condition)
        ours = times[OURS[condition]]
        rival = fastest_rival(times)
        limit = min(physical_limit(times[name].run, condition) for name in RIVALS if name in times)
        ratios = [f"{ours.mean / seconds:.2f}" for seconds in (fastest_rival(times, DILOCO_INT4).mean, limit)]
        table.append([condition, ours.run.name, task, rival.run.name, ratio_text(ours, rival), *ratios])
    return table


def methods_table(study: Study, text: Callable[[Time], str]) -> Table:
    """Return a row for each method, with a cell for each task and condition."""
    columns = [study.times(*case) for case in CASES]
    header = ["", *(f"{condition}, {task}" for task, condition in CASES)]
    rows = [[name, *(text(times[name]) if name in times else "–" for times in columns)] for name in NAMES]
    return [header, *rows]


def seconds_text(time: Time) -> str:
    """Return the mean seconds, marked if they are projected."""
    if math.isinf(time.mean):
        return "never"
    return f"{'≈ ' * time.is_projected}{time.mean:,.0f}"


def settings_text(time: Time) -> str:
    """Return the length of a schedule, and the setting that was tuned for it."""
    _, options = spec_string.parse(time.run.spec)
    settings = [f" ({options[key]})" for key in SETTINGS if key in options]
    return f"{time.run.steps:,}{''.join(settings)}"


def accuracy_table(study: Study) -> Table:
    """Return the targets, what our methods have reached on the emulated hosts, and what the control reaches."""

    def row(name: str, condition: str) -> list[str]:
        results = study.measured
        runs = [study.our_time(task, condition).run for task in TASKS]
        if any(study.measured_seeds(run) != run.seeds() for run in runs):
            # The target is a mean over all seeds, which only the simulator has so far.
            results = study.simulated
            runs = [chosen(results, task, name, condition) for task in TASKS]
            name += " (simulated)"
        return [name, *(metric_text(run.task, values(results, run.seeds())) for run in runs)]

    # What gossip learns does not depend on the links.
    conditions = {name: condition for condition, name in OURS.items()}
    return [
        ["", "speech (frame accuracy)", "text (perplexity)"],
        ["target", *(metric_text(task, targets(study.simulated, task)) for task in TASKS)],
        *(row(name, condition) for name, condition in conditions.items()),
        [f"{ALONE} (simulated)", *(control_text(study, task) for task in TASKS)],
    ]


def tables(folder: Path) -> dict[str, Table]:
    """Return the tables of the page by their names."""
    study = read(folder)
    return {
        "ratios": ratios_table(study),
        "seconds": methods_table(study, seconds_text),
        "accuracy": accuracy_table(study),
        "settings": methods_table(study, settings_text),
    }


def draw_times(axis: Any, study: Study, task: str, condition: str) -> None:
    """Draw a bar for each method, and a dotted line at the fastest rival."""
    times = study.times(task, condition)
    longest = max(time.mean for time in times.values() if math.isfinite(time.mean)) / 60
    # The white box keeps the dotted line out of the labels.
    style = {"fontsize": 8, "va": "center", "bbox": {"facecolor": "white", "linewidth": 0, "pad": 0.5}}
    margin = 0.015 * longest
    for place, name in enumerate(NAMES):
        if name == ALONE:
            target = metric_text(task, targets(study.simulated, task))
            text = f"never: {control_text(study, task)}, target {target}"
            axis.text(margin, place, text, **style)
        elif name in times:
            time = times[name]
            color = "0.6" if name in RIVALS else plotting.COLORS[0]
            axis.barh(place, time.mean / 60, height=0.7, color=color)
            axis.text(time.mean / 60 + margin, place, minutes_text(time), **style)
        else:
            axis.text(margin, place, "not run", color="0.45", **style)
    axis.axvline(fastest_rival(times).mean / 60, ymin=1.2 / len(NAMES), color="black", linestyle=":", linewidth=1)
    axis.set_xlim(0, 1.22 * longest)


def headline_picture(study: Study) -> Any:
    """Return the minutes of gossip, of Horovod and of the fastest other rival, for the README."""
    figure = plotting.blank_figure(8.4, 3.3)
    rows = figure.subplots(len(TASKS), 2)
    for axes, task in zip(rows, TASKS, strict=True):
        for axis, condition in zip(axes, (EQUAL, SLOW_LINK), strict=True):
            times = study.times(task, condition)
            shown = [times[HOROVOD], fastest_rival(times, HOROVOD), times[GOSSIP]]
            names = [shown[0].run.name, shown[1].run.name, GOSSIP]
            bars = axis.barh(names, [time.mean / 60 for time in shown], color=["0.6", "0.6", plotting.COLORS[0]])
            axis.bar_label(bars, list(map(minutes_text, shown)), padding=3, fontsize=9)
            axis.set_title(f"{task}, {CONDITIONS[condition].mbit:g} Mbit/s", fontsize=10)
            axis.invert_yaxis()
            axis.margins(x=0.3)
            axis.set_xticks([])
            axis.spines[["top", "right", "bottom"]].set_visible(False)
    figure.suptitle("Minutes to full accuracy")
    figure.supxlabel(f"{HOSTS} emulated hosts, about 60,000 parameters; ≈: projected from the first steps", size=9)
    return figure


def minutes_text(time: Time) -> str:
    """Return the mean minutes, marked if they are projected."""
    return f"{'≈ ' * time.is_projected}{time.mean / 60:.1f}"


def full_picture(study: Study) -> Any:
    """Return the minutes of all methods, in a plot for each task and condition."""
    figure = plotting.blank_figure(10, 7.2)
    rows = figure.subplots(len(TASKS), len(OURS), sharey=True)
    for axes, task in zip(rows, TASKS, strict=True):
        for axis, condition in zip(axes, OURS, strict=True):
            draw_times(axis, study, task, condition)
            mbit, slow_rank = CONDITIONS[condition]
            straggler = f", one host {slow_rank:g}× slower" if slow_rank > 1 else ""
            axis.set_title(f"{mbit:g} Mbit/s{straggler}", fontsize=10)
        parameters = sum(map(math.prod, parameter_shapes(task)))
        axes[0].set_ylabel(f"{task}, {parameters:,} parameters", fontweight="bold")
        axes[0].set_yticks(range(len(NAMES)), NAMES)
        axes[0].set_ylim(len(NAMES) - 0.5, -0.5)
    figure.supxlabel("minutes (blue: hvd_gossip; dotted: fastest rival; ≈: projected from the first steps)", size=10)
    pacing = f"steps paced to {1e3 * STEP_SECONDS:.0f} ms ± {100 * STEP_SPREAD:.0f} %"
    figure.suptitle(f"Time to full accuracy on {HOSTS} emulated hosts, {pacing}")
    return figure


def pictures(folder: Path) -> dict[str, Any]:
    """Return the pictures by the names of their files."""
    study = read(folder)
    return {"time.png": full_picture(study), "headline.png": headline_picture(study)}
