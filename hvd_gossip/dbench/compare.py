"""A table that compares the last epochs of several runs."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence

import numpy as np
from rich.table import Table

from hvd_gossip.dbench.naming import experiment_name
from hvd_gossip.dbench.runs import Run
from hvd_gossip.utils.console import create_table

__all__ = ["bytes_per_step", "differences_table", "format_bytes", "labels", "seconds_per_epoch", "table"]


def table(runs: list[Run]) -> Table:
    """Return a table with one row for each run: the metric, the traffic and the time."""
    note = "bytes: counted for gossip; for an allreduce the fewest that any algorithm sends"
    has_allreduce = any(run.centralized for run in runs)
    rows = create_table(caption=note if has_allreduce else None)
    rows.add_column("implementation: " * any(map(experiment_name, runs)) + "algorithm, graph", no_wrap=True)
    for name in ("n", "epochs", *metric_columns(runs), "bytes/step/rank", "s/epoch"):
        rows.add_column(name, justify="right", no_wrap=True)
    for name, run in zip(labels(runs), runs, strict=True):
        rows.add_row(
            name,
            str(run.config["n"]),
            f"{len(run.records)}/{run.config['epochs']}{' diverged' * run.diverged}",
            *(run.format(run.final_metric(suffix)) for suffix in ("", "_mean", "_worst")),
            format_bytes(bytes_per_step(run)),
            f"{seconds_per_epoch(run):.2f}",
        )
    return rows


def differences_table(differences: Sequence[Mapping[str, object]], baseline: str) -> Table:
    """Return a table of the differences from a baseline, with one row for each implementation and number of replicas.

    Args:
        differences: of the metric of the averaged model, as the report has them.
        baseline: the implementation that the others are compared with.
    """
    rows = create_table(f"averaged model, compared with {baseline}")
    for name in ("implementation", "n", "seeds", "difference", "p", "significant"):
        rows.add_column(name, justify="left" if name == "implementation" else "right", no_wrap=True)
    for difference in differences:
        rows.add_row(*(str(difference[str(column.header)]) for column in rows.columns))
    return rows


def labels(runs: list[Run]) -> list[str]:
    """Return a unique label for each run: any implementation, algorithm and graph, and n and folder if needed."""
    names = [run.label + ", on validation samples" * run.is_validated for run in runs]
    names = [f"{own}: {name}" if own else name for own, name in zip(map(experiment_name, runs), names, strict=True)]
    if len({run.config["n"] for run in runs}) > 1:
        names = [f"{name}, n={run.config['n']}" for name, run in zip(names, runs, strict=True)]
    folders = [run.folder.name for run in runs]
    if len(set(folders)) < len(folders):
        folders = [str(run.folder) for run in runs]
    return [f"{name} [{at}]" if names.count(name) > 1 else name for name, at in zip(names, folders, strict=True)]


def metric_columns(runs: list[Run]) -> tuple[str, ...]:
    """Return the headings of the metric's columns: with %, the name of the metric, or "metric" for several tasks."""
    titles = {run.metric_title for run in runs}
    name = "metric" if len(titles) > 1 else "%" if titles == {"accuracy (%)"} else titles.pop()
    return tuple(f"{model} {name}" for model in ("averaged", "mean replica", "worst replica"))


def bytes_per_step(run: Run) -> float:
    """Return the bytes that a replica sends in a step, the mean over all steps, since a graph may change."""
    return float(np.average(run.values("bytes_per_step"), weights=run.steps))


def seconds_per_epoch(run: Run) -> float:
    """Return the median time of an epoch; the first one, which fills caches, is left out where there are several."""
    return statistics.median(record["seconds"] for record in run.records[1:] or run.records)


def format_bytes(count: float) -> str:
    """Return a number of bytes with three digits and a decimal prefix.

    Example:
        >>> format_bytes(295680)
        '296 kB'
    """
    for unit in ("B", "kB", "MB", "GB"):
        if count < 999.5:
            return f"{count:.3g} {unit}"
        count /= 1000
    return f"{count:.3g} TB"
