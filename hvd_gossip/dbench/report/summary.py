"""The tables of the report: what each implementation reaches at which cost."""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from hvd_gossip.dbench.compare import (
    bytes_between_nodes,
    bytes_per_step,
    format_bytes,
    format_seconds,
    seconds_per_epoch,
)
from hvd_gossip.dbench.report.connections import gini
from hvd_gossip.dbench.report.curves import MEGABYTES, costs_so_far
from hvd_gossip.dbench.report.groups import Group, ReportData, choice_of, learning_rate, peak_learning_rate
from hvd_gossip.dbench.report.time_to_target import arrivals, duration_of, seconds_to, target_at
from hvd_gossip.dbench.runs import Run, validation_score
from hvd_gossip.dbench.statistics import deviation
from hvd_gossip.utils.tables import Rows, without_empty_columns

__all__ = ["numbers", "ranking", "run_rows", "seeds", "table"]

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
    return results + [run_row(run.experiment_label, run, math.nan) | {"tuning": 1} for run in data.untuned]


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
        "bytes between nodes": bytes_between_nodes(run),
        "tuned options": choice_of(run).setting,
    }


def numbers(data: ReportData) -> Rows:
    """Return a row for each group, with means and standard deviations over seeds."""
    return [number_row(data, group) for n in data.scales for group in data.groups_at(n)]


def number_row(data: ReportData, group: Group) -> dict[str, Any]:
    finals = {f"{group.runs[0].metric_title}, {model}": group.final_metrics(suffix) for model, suffix in MODELS.items()}
    rates = {learning_rate(run) for run in group.runs}
    epochs, count, reached = costs_to_target(data, group)
    target = target_name(data)
    return {
        "n": group.n,
        "implementation": group.implementation,
        "seeds": len(group.runs),
        **{name: float(np.mean(values)) for name, values in finals.items()},
        f"epochs to {target}": epochs,
        f"bytes to {target}": count,
        "learning rate": rates.pop() if len(rates) == 1 else None,
        "bytes per step and replica": group.mean(bytes_per_step),
        "seconds per epoch": group.mean(seconds_per_epoch),
        **{f"{name}, standard deviation": deviation(values) for name, values in finals.items()},
        f"seeds to {target}": reached,
        **incidents(group),
        "peak learning rate": peak_learning_rate(group.runs[0]),
        "bytes between nodes": group.mean(bytes_between_nodes),
    }


def table(data: ReportData) -> Rows:
    """Return the most important of `numbers` as text."""
    return without_empty_columns([table_row(data, group) for n in data.scales for group in data.groups_at(n)])


def table_row(data: ReportData, group: Group) -> dict[str, str | int]:
    rates = dict.fromkeys(peak_learning_rate(run) for run in group.runs)
    epochs, count, reached = costs_to_target(data, group)
    some = "" if reached == len(group.runs) else f" ({reached} of {len(group.runs)} seeds)"
    target = target_name(data)
    return {
        "n": group.n,
        "implementation": group.implementation,
        "seeds": seeds(group),
        **{f"{group.runs[0].metric_title}, {model}": final_text(group, suffix) for model, suffix in MODELS.items()},
        f"epochs to {target}": f"{epochs:.3g}{some}" if reached else "never",
        f"bytes to {target}": format_bytes(count),
        "peak learning rate": ", ".join(f"{rate:.3g}" for rate in rates if rate is not None),
        "bytes per step and replica": format_bytes(group.mean(bytes_per_step)),
        "between nodes": format_bytes(group.mean(bytes_between_nodes)),
        "seconds per epoch": format_seconds(group.mean(seconds_per_epoch)),
    }


def target_name(data: ReportData) -> str:
    """Return what the titles of columns call the target: its value, unless that depends on the scale."""
    value, *others = {target_at(data, n).value for n in data.scales}
    return "target" if others or math.isnan(value) else f"{value:.4g}{' %' * data.first_run.in_percent}"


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


def final_text(group: Group, suffix: str) -> str:
    """Return a final metric as `mean (standard deviation)`, or nothing if it was not evaluated."""
    if not any(run.has_metric(suffix) for run in group.runs):
        return ""
    values = group.final_metrics(suffix)
    text = group.runs[0].format(float(np.mean(values)))
    return text if math.isnan(deviation(values)) else f"{text} ({group.runs[0].format(deviation(values))})"


def costs_to_target(data: ReportData, group: Group) -> tuple[float, float, int]:
    """Return the mean epochs and bytes until the averaged model reaches the target, and how many seeds reach it."""
    target = target_at(data, group.n).value
    costs = []
    for run in group.runs:
        reached = np.flatnonzero(group.sign * run.metric_values() >= group.sign * target)
        if len(reached):
            costs.append((reached[0] + 1, 1e6 * costs_so_far(run)[MEGABYTES][reached[0]]))
    epochs, count = np.mean(costs, axis=0).tolist() if costs else (math.nan, math.nan)
    return epochs, count, len(costs)
