"""Tables of the study of kinds of model, for the page that compares the 4-bit mean and gossip with allreduce."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
from kinds_runs import (
    FEW_BITS,
    FILE,
    FOUR_BITS,
    GOSSIP,
    SEEDS,
    Run,
    at_higher_rate,
    column,
    excess_losses,
    first_run,
    more_seeds,
    needs_more_seeds,
    search,
    stored_row,
)
from layout import Table, signed
from model_kinds import HELD_OUT, KINDS, OTHER_OPTIMIZERS, RARE_GRADIENTS, TUNING
from results import Results

HEADER = [
    "model",
    "optimizer",
    "replicas",
    "allreduce",
    "4-bit mean (%)",
    "bytes",
    "gossip (%)",
    "bytes",
    "few bits (%)",
    "bytes",
]
GOSSIP_COLUMNS = 4
CONSTANT_RATE_KINDS = ("words", "recommender", "classes", "cnn", "autoencoder")
CONSTANT_RATE_REPLICAS = 16


def range_text(excess: np.ndarray) -> str:
    """Return the mean and the range of paired differences."""
    mean, low, high = (signed(value, "+.1f") for value in (excess.mean(), excess.min(), excess.max()))
    return f"{mean} ({low} to {high})"


def error_text(excess: np.ndarray) -> str:
    """Return the mean of paired differences with its standard error."""
    error = excess.std(ddof=1) / np.sqrt(len(excess))
    return f"{signed(excess.mean(), '+.1f')} ± {error:.1f}"


def comparison(results: Results, baseline: Run, algorithm: str) -> list[str]:
    """Return an algorithm's paired differences in percent, and its part of the bytes, if all seeds are stored."""
    run = replace(baseline, algorithm=algorithm)
    if any(replace(run, seed=seed).command not in results.rows for seed in SEEDS):
        return ["–", "–"]
    excess = excess_losses(results, run, baseline)
    traffic = column(results, run, "bytes").sum() / column(results, baseline, "bytes").sum()
    if algorithm == FOUR_BITS:
        return [range_text(excess), f"{traffic:.3f}"]
    # Further ranges would make the table wider than the page.
    return [signed(excess.mean(), "+.1f"), f"{traffic:.2f}"]


def description(run: Run) -> list[str]:
    """Return the model, the optimizer and the number of replicas."""
    kind = KINDS[run.kind]
    return [kind.title, kind.optimizer, str(run.replicas)]


def table_row(results: Results, baseline: Run) -> list[str]:
    """Return allreduce's mean test loss, and how the 4-bit mean and both forms of gossip compare."""
    row = [*description(baseline), f"{column(results, baseline, 'loss').mean():#.3g}"]
    for algorithm in (FOUR_BITS, GOSSIP, FEW_BITS):
        row += comparison(results, baseline, algorithm)
    return row


def is_measured(results: Results, run: Run) -> bool:
    """Return whether any run is stored for this kind, number of replicas, schedule and algorithm."""
    wanted = (run.kind, str(run.replicas), str(run.steps), run.algorithm)
    return any((row["kind"], row["n"], row["steps"], row["algorithm"]) == wanted for row in results.rows.values())


def baselines(results: Results, *algorithms: str) -> list[Run]:
    """Return allreduce at its best learning rate, for each setting in which one of the algorithms is measured."""
    found = []
    for name, kind in KINDS.items():
        for replicas in kind.replicas:
            first = first_run(name, replicas)
            if any(is_measured(results, replace(first, algorithm=algorithm)) for algorithm in algorithms):
                found.append(search(first, partial(stored_row, results)))
    return found


def half_table(results: Results, half: str) -> Table:
    """Return the table of one half, without the settings that have not been measured."""
    measured = baselines(results, FOUR_BITS, GOSSIP, FEW_BITS)
    return [HEADER, *(table_row(results, run) for run in measured if KINDS[run.kind].half == half)]


def more_seeds_table(results: Results) -> Table:
    """Return the 4-bit mean beside allreduce at a higher learning rate, where three seeds were not enough."""
    table = [["model", "optimizer", "replicas", "seeds", "4-bit mean (%)", "higher learning rate (%)"]]
    for baseline in baselines(results, FOUR_BITS):
        if needs_more_seeds(results, baseline):
            runs = (replace(baseline, algorithm=FOUR_BITS), at_higher_rate(baseline))
            seeds = more_seeds(baseline)
            cells = [error_text(excess_losses(results, run, baseline, seeds)) for run in runs]
            table.append([*description(baseline), str(len(seeds)), *cells])
    return table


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
        ratios = [column(results, run, loss) / losses for loss in ("loss", "first_replica_loss")]
        cells = [range_text(100 * (ratio - 1)) for ratio in ratios]
        table.append([KINDS[name].title, f"{baseline.rate:g}", f"{losses.mean():#.3g}", *cells])
    return table


def tables(folder: Path) -> dict[str, Table]:
    """Return the tables by their names on the page."""
    results = Results(FILE, folder)
    return {
        "tuning kinds": half_table(results, TUNING),
        "held-out kinds": half_table(results, HELD_OUT),
        "other optimizers": [row[:-GOSSIP_COLUMNS] for row in half_table(results, OTHER_OPTIMIZERS)],
        "rare gradients": half_table(results, RARE_GRADIENTS),
        "more seeds": more_seeds_table(results),
        "constant rate": constant_rate_table(results),
    }
