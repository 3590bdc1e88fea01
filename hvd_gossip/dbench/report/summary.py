"""The tables of the report: what each implementation reaches at which cost."""

from __future__ import annotations

import math

import numpy as np

from hvd_gossip.dbench.compare import bytes_per_step, format_bytes, format_seconds, seconds_per_epoch
from hvd_gossip.dbench.report.connections import gini
from hvd_gossip.dbench.report.curves import MEGABYTES, costs_so_far
from hvd_gossip.dbench.report.groups import Group, ReportData, learning_rate, peak_learning_rate
from hvd_gossip.dbench.report.time_to_target import arrivals, duration_of, seconds_to, target_at
from hvd_gossip.dbench.runs import Run, experiment_name, validation_score
from hvd_gossip.utils.tables import Rows

__all__ = ["mean_and_deviation", "numbers", "ranking", "run_rows", "seeds", "table"]

MODELS = {"averaged model": "", "mean of replicas": "_mean", "worst replica": "_worst"}
"""What is evaluated, with its suffix in `Run.metric_values`."""


def ranking(data: ReportData) -> Rows:
    """Return a short row of text for each group, at each scale the soonest first."""
    rows: Rows = []
    for n in data.scales:
        ranked = arrivals(data, n)
        for arrival in ranked:
            group, ratio = arrival.group, arrival.at_least / ranked[0].interval.estimate
            over = "" if arrival.is_complete else "over "
            rows.append({
                "implementation": group.implementation,
                "n": n,
                "seeds": seeds(group),
                "epochs": max(len(run.records) for run in group.runs),
                "s to target": "" if math.isnan(arrival.at_least) else over + format_seconds(arrival.at_least),
                "/ soonest": "" if math.isnan(ratio) else f"{over}{ratio:.2f}",
                f"final {data.first_run.metric_title}": data.first_run.format(group.mean(Run.final_metric)),
            })  # fmt: skip
    return rows


def run_rows(data: ReportData) -> Rows:
    """Return a row of numbers for each run; those that only served to choose learning rates come last."""
    targets = {n: target_at(data, n).value for n in data.scales}
    results = [run_row(group.implementation, run, targets[group.n]) for group in data.groups for run in group.runs]
    return results + [run_row(experiment_name(run), run, math.nan) | {"tuning": 1} for run in data.untuned]


def run_row(implementation: str | None, run: Run, target: float) -> dict[str, object]:
    """Return the final numbers of one run."""
    last = run.records[-1]
    has_loss = "loss" in last or run.diverged
    return {
        "implementation": implementation,
        "n": run.config["n"],
        "seed": run.config["seed"],
        "learning rate": learning_rate(run),
        "tuning": 0,
        "finished": int(run.finished),
        "diverged": int(run.diverged),
        "epochs": len(run.records),
        "steps": last["step"],
        **{f"{run.metric_title}, {model}": run.final_metric(suffix) for model, suffix in MODELS.items()},
        "test loss": -validation_score(last, run.info["task"]["metric"], "loss") if has_loss else math.nan,
        "training loss": last["train_loss"],
        "consensus distance": last["consensus_distance"],
        "gini": gini(run),
        "bytes per step and replica": bytes_per_step(run),
        "modelled": int(run.is_modelled),
        "seconds": duration_of(run),
        "target": target,
        "seconds to target": seconds_to(run, target),
        "folder": str(run.folder),
        "peak learning rate": peak_learning_rate(run),
    }


def table(data: ReportData) -> Rows:
    """Return a row of text for each group, with means and standard deviations over seeds."""
    rows = [table_row(data, group) for n in data.scales for group in data.groups_at(n)]
    return [{name: value for name, value in row.items() if any(other[name] for other in rows)} for row in rows]


def target_name(data: ReportData) -> str:
    """Return what the titles of columns call the target: its value, unless that depends on the scale."""
    value, *others = {target_at(data, n).value for n in data.scales}
    return "target" if others or math.isnan(value) else f"{value:.4g}{' %' * data.first_run.in_percent}"


def table_row(data: ReportData, group: Group) -> dict[str, str | int]:
    """Return the row of one group."""
    title = data.first_run.metric_title
    rates = dict.fromkeys(peak_learning_rate(run) for run in group.runs)
    return {
        "n": group.n,
        "implementation": group.implementation,
        "seeds": seeds(group),
        **{f"{title}, {model}": mean_and_deviation(group, suffix) for model, suffix in MODELS.items()},
        **costs_to_target(data, group),
        "peak learning rate": ", ".join(f"{rate:.3g}" for rate in rates if rate is not None),
        "bytes per step and replica": format_bytes(float(np.mean([bytes_per_step(run) for run in group.runs]))),
        "seconds per epoch": format_seconds(float(np.mean([seconds_per_epoch(run) for run in group.runs]))),
    }


def numbers(data: ReportData) -> Rows:
    """Return the rows of `table` with one number, not rounded, in a cell."""
    return [number_row(data, group) for n in data.scales for group in data.groups_at(n)]


def number_row(data: ReportData, group: Group) -> dict[str, object]:
    """Return the numbers of one group: the columns of `table_row`, then what shares a cell with them there."""
    title = data.first_run.metric_title
    metrics = {f"{title}, {model}": over_seeds(group, suffix) for model, suffix in MODELS.items()}
    rates = {learning_rate(run) for run in group.runs}
    # The learning rate of one replica keeps its place among the columns, and the peak comes last.
    columns = (name.removeprefix("peak ") for name in table_row(data, group))
    return {
        **dict.fromkeys(columns),
        "n": group.n,
        "implementation": group.implementation,
        "seeds": len(group.runs),
        **{name: mean for name, (mean, _) in metrics.items()},
        "learning rate": rates.pop() if len(rates) == 1 else None,
        "bytes per step and replica": float(np.mean([bytes_per_step(run) for run in group.runs])),
        "seconds per epoch": float(np.mean([seconds_per_epoch(run) for run in group.runs])),
        **{f"{name}, standard deviation": deviation for name, (_, deviation) in metrics.items()},
        **numbers_to_target(data, group),
        **incidents(group),
        "peak learning rate": peak_learning_rate(group.runs[0]),
    }


def seeds(group: Group) -> str:
    """Return the number of runs, and what was not as planned in them."""
    notes = ", ".join(f"{count} {what}" for what, count in incidents(group).items() if count)
    return f"{len(group.runs)} ({notes})" if notes else f"{len(group.runs)}"


def incidents(group: Group) -> dict[str, int]:
    """Count what was not as planned in the runs."""
    records = [record for run in group.runs for record in run.records]
    died, replaced = (
        sum(len(event["ranks"]) for record in records for event in record.get(kind, ()))
        for kind in ("failures", "replacements")
    )
    diverged = sum(run.diverged for run in group.runs)
    return {"unfinished": group.unfinished, "diverged": diverged, "ranks died": died, "replaced": replaced}


def over_seeds(group: Group, suffix: str) -> tuple[float, float]:
    """Return the mean of the final metric and its standard deviation, which is NaN where there is none."""
    values = np.array(group.final_metrics(suffix))
    has_deviation = len(values) > 1 and np.isfinite(values).all()
    return float(values.mean()), float(values.std(ddof=1)) if has_deviation else math.nan


def mean_and_deviation(group: Group, suffix: str = "") -> str:
    """Return the mean and the standard deviation over seeds of the final metric, as `mean (deviation)`.

    Args:
        group: the runs.
        suffix: as in `Run.metric_values`.
    """
    run, (mean, deviation) = group.runs[0], over_seeds(group, suffix)
    if not any(other.has_metric(suffix) for other in group.runs):
        return ""
    return run.format(mean) if math.isnan(deviation) else f"{run.format(mean)} ({run.format(deviation)})"


def costs_to_target(data: ReportData, group: Group) -> dict[str, str]:
    """Return the epochs and bytes of `numbers_to_target` as text."""
    (epochs_name, epochs), (bytes_name, count), (_, reached) = numbers_to_target(data, group).items()
    if not reached:
        return {epochs_name: "never", bytes_name: ""}
    note = "" if reached == len(group.runs) else f" ({reached} of {len(group.runs)} seeds)"
    return {epochs_name: f"{epochs:.3g}{note}", bytes_name: format_bytes(count)}


def numbers_to_target(data: ReportData, group: Group) -> dict[str, float]:
    """Return the mean epochs and bytes until the averaged model reaches the target, and how many seeds reach it."""
    target = target_at(data, group.n).value
    reached = [(run, epoch) for run in group.runs if (epoch := first_epoch(run, target)) is not None]
    name = f"to {target_name(data)}"
    costs = [(epoch, 1e6 * costs_so_far(run)[MEGABYTES][epoch - 1]) for run, epoch in reached]
    epochs, count = np.mean(costs, axis=0).tolist() if costs else (math.nan, math.nan)
    return {f"epochs {name}": epochs, f"bytes {name}": count, f"seeds {name}": len(reached)}


def first_epoch(run: Run, target: float) -> int | None:
    """Return the first epoch, counted from 1, after which the averaged model reaches the target, or None."""
    values = run.metric_values()
    reached = values >= target if run.higher_is_better else values <= target
    return int(np.argmax(reached)) + 1 if reached.any() else None
