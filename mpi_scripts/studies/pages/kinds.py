"""Tables of the study of kinds of model, for the page that compares the 4-bit mean and gossip with allreduce."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path
from typing import NamedTuple

import numpy as np

from hvd_gossip.dbench import statistics
from mpi_scripts.studies.kinds.models import KINDS
from mpi_scripts.studies.kinds.runs import (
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
from mpi_scripts.studies.pages.layout import Table, margin_text, signed
from mpi_scripts.studies.results import Results

METHODS = {FOUR_BITS: "4-bit mean", GOSSIP: "gossip, late steps"}
"""The name of each algorithm in the tables."""
GRAPHS = {"ada": "Ada, dense start", "exponential": "exponential", "random_ring": "random ring", "ring": "ring"}
GRAPH_ALGORITHMS = ("gossip", "dpsgd")
CONSTANT_RATE_KINDS = ("words", "recommender", "classes", "cnn", "autoencoder")
CONSTANT_RATE_REPLICAS = 16


def range_text(excess: np.ndarray) -> str:
    """Return the mean and the range of paired differences."""
    mean, low, high = (signed(value, "+.1f") for value in (excess.mean(), excess.min(), excess.max()))
    return f"{mean} ({low} to {high})"


def mean_text(excess: Sequence[float]) -> str:
    """Return the mean of paired differences with its 95 % interval."""
    return margin_text(statistics.mean(excess))


class Comparison(NamedTuple):
    """An algorithm beside allreduce in one setting.

    Attributes:
        run: the algorithm's run, at the best learning rate of allreduce.
        loss: the mean test loss of allreduce.
        excess: by how many percent the algorithm's loss is higher, for each seed.
        traffic: its bytes, relative to those of allreduce.
        late_part: the fraction of its steps that were late.
    """

    run: Run
    loss: float
    excess: np.ndarray
    traffic: float
    late_part: float


def comparisons(results: Results) -> Iterator[Comparison]:
    """Yield each algorithm in each setting for which all of its seeds are stored."""
    for baseline in baselines(results, *METHODS):
        for algorithm in METHODS:
            run = replace(baseline, algorithm=algorithm)
            if all(replace(run, seed=seed).command in results.rows for seed in SEEDS):
                loss = column(results, baseline, "loss").mean()
                traffic = column(results, run, "bytes").sum() / column(results, baseline, "bytes").sum()
                late_part = column(results, run, "late_part").mean() if algorithm == GOSSIP else 0.0
                yield Comparison(run, loss, excess_losses(results, run, baseline), traffic, late_part)


def description(run: Run) -> list[str]:
    """Return the model, the optimizer and the number of replicas."""
    kind = KINDS[run.kind]
    return [kind.title, kind.optimizer, str(run.replicas)]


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


def models_table(found: Sequence[Comparison]) -> Table:
    """Return a row for each comparison."""
    table = [["model", "optimizer", "replicas", "group", "method", "loss of allreduce", "difference (%)", "bytes"]]
    table[0].append("late steps (%)")
    for run, loss, excess, traffic, late_part in found:
        setting = [*description(run), KINDS[run.kind].half, METHODS[run.algorithm]]
        table.append([*setting, f"{loss:#.3g}", range_text(excess), f"{traffic:.3f}", f"{100 * late_part:.0f}"])
    return table


def summary_table(found: Sequence[Comparison]) -> Table:
    """Return a row for each algorithm, over all settings whose models train from scratch."""
    table = [["", "settings", "mean (%)", "worst (%)", "median bytes", "median late steps (%)"]]
    for algorithm, name in METHODS.items():
        own = [each for each in found if each.run.algorithm == algorithm and not KINDS[each.run.kind].is_pretrained]
        if own:
            means = [float(each.excess.mean()) for each in own]
            traffic = np.median([each.traffic for each in own])
            late_part = np.median([each.late_part for each in own])
            cells = [mean_text(means), signed(max(means), "+.1f"), f"{traffic:.2f}", f"{100 * late_part:.0f}"]
            table.append([name, str(len(own)), *cells])
    return table


def more_seeds_table(results: Results) -> Table:
    """Return the 4-bit mean beside allreduce at a higher learning rate, where three seeds were not enough."""
    table = [["model", "optimizer", "replicas", "seeds", "4-bit mean (%)", "higher learning rate (%)"]]
    for baseline in baselines(results, FOUR_BITS):
        if needs_more_seeds(results, baseline):
            runs = (replace(baseline, algorithm=FOUR_BITS), at_higher_rate(baseline))
            seeds = more_seeds(baseline)
            cells = [mean_text(excess_losses(results, run, baseline, seeds).tolist()) for run in runs]
            table.append([*description(baseline), str(len(seeds)), *cells])
    return table


def constant_rate_table(results: Results) -> Table:
    """Return how the mean model and the first replica compare with allreduce, with gossip and without a decay."""
    table = [["model", "learning rate", "allreduce", "mean model (%)", "replica of rank 0 (%)"]]
    for name in CONSTANT_RATE_KINDS:
        first = first_run(name, CONSTANT_RATE_REPLICAS, has_constant_rate=True)
        if first.command not in results.rows:
            continue
        baseline = search(first, partial(stored_row, results))
        losses = column(results, baseline, "loss")
        run = replace(baseline, algorithm=GOSSIP)
        ratios = [column(results, run, loss) / losses for loss in ("loss", "first_replica_loss")]
        cells = [range_text(100 * (ratio - 1)) for ratio in ratios]
        table.append([KINDS[name].title, f"{baseline.rate:g}", f"{losses.mean():#.3g}", *cells])
    return table


def graph_comparisons(results: Results) -> Iterator[tuple[Run, np.ndarray]]:
    """Yield each run on a graph for which all seeds are stored, with its differences from allreduce in percent."""
    for baseline in baselines(results, *GRAPH_ALGORITHMS):
        for graph, algorithm in product(GRAPHS, GRAPH_ALGORITHMS):
            run = replace(baseline, algorithm=algorithm, graph=graph)
            if all(replace(run, seed=seed).command in results.rows for seed in SEEDS):
                yield run, excess_losses(results, run, baseline)


def graph_tables(results: Results) -> dict[str, Table]:
    """Return the median and the worst kind for each graph and algorithm, and a table of all kinds."""
    found = list(graph_comparisons(results))
    details = [["model", "optimizer", "replicas", "group", "graph", "algorithm", "difference (%)"]]
    for run, excess in found:
        details.append([*description(run), KINDS[run.kind].half, run.graph, run.algorithm, range_text(excess)])
    summary = [["graph", "algorithm", "median (%)", "worst (%)"]]
    for graph, algorithm in product(GRAPHS, GRAPH_ALGORITHMS):
        if means := [excess.mean() for run, excess in found if (run.graph, run.algorithm) == (graph, algorithm)]:
            cells = [signed(value, "+.1f") for value in (float(np.median(means)), max(means))]
            summary.append([GRAPHS[graph], algorithm, *cells])
    return {"graphs": summary, "models on graphs": details}


def tables(folder: Path) -> dict[str, Table]:
    """Return the tables by their names on the page."""
    results = Results(FILE, folder)
    found = list(comparisons(results))
    return {
        "kinds": summary_table(found),
        "models": models_table(found),
        "more seeds": more_seeds_table(results),
        "constant rate": constant_rate_table(results),
        **graph_tables(results),
    }
