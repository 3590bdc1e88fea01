"""Compare the losses of balanced and equal batches on 16 simulated replicas, of which four are three times slower.

python -m mpi_scripts.studies.kinds.balanced
"""

from __future__ import annotations

import argparse
from dataclasses import replace

import numpy as np
import torch

from hvd_gossip.dbench import statistics
from mpi_scripts.studies.kinds.models import KINDS, with_optimizer
from mpi_scripts.studies.kinds.runs import FILE, FOUR_BITS, GOSSIP, SEEDS, Run, first_run, search, train
from mpi_scripts.studies.pages.layout import margin_text
from mpi_scripts.studies.results import Results, Row, cell, number

SGD_KINDS = {"words_sgd": with_optimizer("words", "SGD", 0.8), "cnn_sgd": with_optimizer("cnn", "SGD", 0.1)}
NAMES = ("words", "recommender", "regression", "transformer", "cnn", *SGD_KINDS)


def main() -> None:
    """Print the mean difference with its 95 % interval, at the best learning rate of allreduce."""
    KINDS.update(SGD_KINDS)
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=NAMES)
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    rows = Results(FILE).rows

    def row_of(run: Run) -> Row:
        if run.command not in rows:
            rows[run.command] = {name: cell(value) for name, value in train(run).items()}
        return rows[run.command]

    for name in arguments.kinds:
        best = search(first_run(name, 16), row_of)
        for method, algorithm in {"4-bit mean": FOUR_BITS, "gossip": GOSSIP}.items():
            runs = [replace(best, algorithm=algorithm, seed=seed) for seed in arguments.seeds]
            balanced = np.array([train(run, is_balanced=True)["loss"] for run in runs])
            excess = 100 * (balanced / [number(row_of(run), "loss") for run in runs] - 1)
            difference = margin_text(statistics.mean(excess.tolist()), digits=2)
            print(f"{name}, {KINDS[name].optimizer}, {method}: {difference} %", flush=True)


if __name__ == "__main__":
    main()
