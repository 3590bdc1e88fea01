"""Tables of the study of kinds of model, for the page on the default algorithm."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
from kinds_runs import DEFAULT, FEW_BITS, FILE, SEEDS, Run, first_run, search, stored_row
from layout import Table, signed
from model_kinds import HELD_OUT, KINDS, TUNING
from results import Results, number

HEADER = [
    "model",
    "optimizer",
    "replicas",
    "learning rate",
    "allreduce",
    "default (%)",
    "bytes",
    "few bits (%)",
    "bytes",
]
CONSTANT_RATE_KINDS = ("words", "recommender", "classes", "cnn", "autoencoder")
CONSTANT_RATE_REPLICAS = 16


def column(results: Results, run: Run, name: str) -> np.ndarray:
    """Return a number for each seed of a run. The loss of a run that has diverged is infinite."""
    return np.array([number(stored_row(results, replace(run, seed=seed)), name, np.inf) for seed in SEEDS])


def excess_text(losses: np.ndarray, baseline: np.ndarray) -> str:
    """Return the mean and the range of paired differences in percent."""
    excess = 100 * (losses / baseline - 1)
    mean, low, high = (signed(value, "+.1f") for value in (excess.mean(), excess.min(), excess.max()))
    return f"{mean} ({low} to {high})"


def comparison(results: Results, baseline: Run, algorithm: str) -> list[str]:
    """Return the mean and the range of an algorithm's paired differences in percent, and its part of the bytes."""
    run = replace(baseline, algorithm=algorithm)
    if not is_measured(results, run):
        return ["–", "–"]
    traffic = column(results, run, "bytes").sum() / column(results, baseline, "bytes").sum()
    return [excess_text(column(results, run, "loss"), column(results, baseline, "loss")), f"{traffic:.2f}"]


def table_row(results: Results, first: Run) -> list[str]:
    """Return allreduce's mean test loss, and how the default compares with exact and with few-bit averages."""
    baseline = search(first, partial(stored_row, results))
    kind = KINDS[first.kind]
    settings = [kind.title, kind.optimizer, str(first.replicas), f"{baseline.rate:g}"]
    loss = f"{column(results, baseline, 'loss').mean():#.3g}"
    excess, traffic = comparison(results, baseline, FEW_BITS)
    # A second range would make the table wider than the page.
    return [*settings, loss, *comparison(results, baseline, DEFAULT), excess.split()[0], traffic]


def is_measured(results: Results, run: Run) -> bool:
    """Return whether any run is stored for this kind, number of replicas, schedule and algorithm."""
    wanted = (run.kind, str(run.replicas), str(run.steps), run.algorithm)
    return any((row["kind"], row["n"], row["steps"], row["algorithm"]) == wanted for row in results.rows.values())


def half_table(results: Results, half: str) -> Table:
    """Return the table of one half, without the settings for which the default has not been measured."""
    runs = [first_run(name, n) for name, kind in KINDS.items() if kind.half == half for n in kind.replicas]
    measured = [run for run in runs if is_measured(results, replace(run, algorithm=DEFAULT))]
    return [HEADER, *(table_row(results, run) for run in measured)]


def constant_rate_table(results: Results) -> Table:
    """Return how the mean model and the first replica compare with allreduce, with few bits and without a decay."""
    table = [["model", "learning rate", "allreduce", "mean model (%)", "replica of rank 0 (%)"]]
    for name in CONSTANT_RATE_KINDS:
        first = first_run(name, CONSTANT_RATE_REPLICAS, has_constant_rate=True)
        if first.command not in results.rows:
            continue
        baseline = search(first, partial(stored_row, results))
        losses = column(results, baseline, "loss")
        run = replace(baseline, algorithm=FEW_BITS)
        cells = [excess_text(column(results, run, loss), losses) for loss in ("loss", "first_replica_loss")]
        table.append([KINDS[name].title, f"{baseline.rate:g}", f"{losses.mean():#.3g}", *cells])
    return table


def tables(folder: Path) -> dict[str, Table]:
    """Return the tables by their names on the page."""
    results = Results(FILE, folder)
    return {
        "tuning kinds": half_table(results, TUNING),
        "held-out kinds": half_table(results, HELD_OUT),
        "constant rate": constant_rate_table(results),
    }
