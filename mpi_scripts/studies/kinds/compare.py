"""Compare algorithms with allreduce on many kinds of model, in paired runs at allreduce's best learning rate.

    python -m mpi_scripts.studies.kinds.compare --kinds cnn

DBench cannot express this study: its models bring their own optimizers and losses, and draw their batches freely.

The runs of allreduce, including the search for its learning rate, are read from runs.csv, and missing ones are added
to it. All other algorithms run anew each time. `--algorithms` without a value only completes the runs of allreduce.

With `--save`, a setting in which the 4-bit mean is more than 1 % from allreduce over three seeds gets more seeds, and
so does allreduce with a learning rate that is 1 % higher.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path

import torch

from hvd_gossip.graphs.registry import AUTO
from mpi_scripts.studies.kinds.models import HELD_OUT, KINDS, OTHER_OPTIMIZERS, RARE_GRADIENTS, TUNING
from mpi_scripts.studies.kinds.runs import (
    ALLREDUCE,
    FILE,
    FOUR_BITS,
    SEEDS,
    Run,
    at_higher_rate,
    first_run,
    more_seeds,
    needs_more_seeds,
    search,
    train,
)
from mpi_scripts.studies.pages import kinds as kinds_page
from mpi_scripts.studies.pages.layout import as_rst
from mpi_scripts.studies.results import STUDIES, Results, Row, cell, number

GROUPS = {"tuning": TUNING, "held_out": HELD_OUT, "other_optimizers": OTHER_OPTIMIZERS, "rare": RARE_GRADIENTS}


def baseline_row(results: Results, run: Run) -> Row:
    """Return the row of a run of allreduce, which is trained and stored if it is missing."""
    if run.command not in results.rows:
        results.add(run.command, train(run))
        row = results.rows[run.command]
        print(f"{describe(run)}  loss {number(row, 'loss'):<8.5g} {row['cpu_seconds']:>5} s  {ALLREDUCE}", flush=True)
    return results.rows[run.command]


def describe(run: Run) -> str:
    """Return the beginning of a line of output."""
    return f"{run.kind:<12} n={run.replicas:<3} rate={run.rate:<8g} seed={run.seed}"


def compare(results: Results, run: Run, *, saves: bool, resumes: bool) -> None:
    """Train a run, and print how it differs from the paired run of allreduce."""
    if resumes and run.command in results.rows:
        return
    baseline = baseline_row(results, replace(run, algorithm=ALLREDUCE, graph=AUTO))
    values = train(run)
    row = {name: cell(value) for name, value in values.items()}
    if not math.isclose(number(row, "first_loss"), number(baseline, "first_loss"), rel_tol=2e-4):
        raise SystemExit(
            f"The stored runs of {run.kind} began with other weights or data, as happens with another version of "
            f"PyTorch. Remove their rows from {results.path}, or choose an empty folder with --out."
        )
    if saves and run.algorithm != ALLREDUCE:
        results.add(run.command, values)
    excess = 100 * (number(row, "loss") / number(baseline, "loss") - 1)
    traffic = number(row, "bytes") / number(baseline, "bytes")
    graph = "" if run.graph == AUTO else f" {run.graph}"
    print(
        f"{describe(run)}  loss {number(row, 'loss'):<8.5g} {row['cpu_seconds']:>5} s  {excess:+7.2f} %  "
        f"bytes {traffic:.3f}  {run.algorithm}{graph}",
        flush=True,
    )


def study(results: Results, first: Run, arguments: argparse.Namespace) -> None:
    """Run all seeds and algorithms for one kind and one number of replicas."""
    best = replace(first, rate=arguments.rate) if arguments.rate else search(first, partial(baseline_row, results))
    for seed in arguments.seeds:
        baseline = replace(best, seed=seed)
        baseline_row(results, baseline)
        for algorithm, graph in product(arguments.algorithms, arguments.graphs):
            run = replace(baseline, algorithm=algorithm, graph=graph)
            compare(results, run, saves=arguments.save, resumes=arguments.resume)
    has_stored_seeds = arguments.save and FOUR_BITS in arguments.algorithms and tuple(arguments.seeds) == SEEDS
    if has_stored_seeds and needs_more_seeds(results, best):
        add_seeds(results, best, resumes=arguments.resume)


def add_seeds(results: Results, best: Run, *, resumes: bool) -> None:
    """Store further seeds of the 4-bit mean, and all seeds of allreduce at a slightly higher learning rate."""
    for seed in more_seeds(best):
        baseline = replace(best, seed=seed)
        baseline_row(results, at_higher_rate(baseline))
        if seed not in SEEDS:
            compare(results, replace(baseline, algorithm=FOUR_BITS), saves=True, resumes=resumes)


def chosen_kinds(names: Sequence[str]) -> list[str]:
    """Return the names of kinds, where `small` and the keys of `GROUPS` stand for several without pretrained models."""
    small = [name for name in KINDS if not KINDS[name].is_pretrained]
    groups = {group: [name for name in small if KINDS[name].half == half] for group, half in GROUPS.items()}
    groups["small"] = small
    return [kind for name in names for kind in groups.get(name, [name])]


def parse(argv: Sequence[str] | None) -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--kinds",
        nargs="+",
        default=["small"],
        choices=[*KINDS, "small", *GROUPS],
        help="small (the default) stands for all but the pretrained models, and the last four for its parts",
    )
    parser.add_argument("--replicas", nargs="+", type=int, help="default: the numbers that the study uses for a kind")
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    parser.add_argument(
        "--algorithms",
        nargs="*",
        default=[FOUR_BITS],
        help="spec strings, where int4 (the default) is the 4-bit mean and auto is gossip",
    )
    parser.add_argument("--graphs", nargs="+", default=[AUTO], help="spec strings, where ada has its dense start")
    parser.add_argument("--rate", type=float, help="use this learning rate instead of allreduce's best")
    parser.add_argument("--steps", type=int, help="use a schedule of this length instead of the kind's own")
    parser.add_argument("--constant_rate", action="store_true", help="keep the learning rate after the warm-up")
    parser.add_argument("--save", action="store_true", help="store the runs of the algorithms too, for the tables")
    parser.add_argument("--resume", action="store_true", help="skip the runs of the algorithms that are stored")
    parser.add_argument("--tables", action="store_true", help="only print the tables of the stored runs")
    parser.add_argument("--out", type=Path, default=STUDIES, help="folder of kinds/runs.csv")
    arguments = parser.parse_args(argv)
    if arguments.replicas and min(arguments.replicas) < 2:
        parser.error("--replicas must be at least 2")
    if arguments.steps is not None and arguments.steps < 1:
        parser.error("--steps must be at least 1")
    if arguments.rate is not None and arguments.rate <= 0:
        parser.error("--rate must be above 0")
    return arguments


def main(argv: Sequence[str] | None = None) -> None:
    """Run what the command line asks for."""
    arguments = parse(argv)
    if arguments.tables:
        tables = kinds_page.tables(arguments.out)
        print("\n\n".join(f"{title}\n{as_rst(table)}" for title, table in tables.items()))
        return
    results = Results(FILE, arguments.out)
    for name in chosen_kinds(arguments.kinds):
        for replicas in arguments.replicas or KINDS[name].replicas:
            study(results, first_run(name, replicas, arguments.steps, arguments.constant_rate), arguments)


if __name__ == "__main__":
    torch.set_num_threads(1)
    main()
