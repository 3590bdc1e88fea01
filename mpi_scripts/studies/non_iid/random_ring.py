"""Compare a fixed ring with a ring in random order: steps to a given loss against the number of replicas.

    python mpi_scripts/studies/non_iid/random_ring.py [--plot docs/figures/random_ring.png]

Logistic regression on digits with skewed labels (Dirichlet 0.1), D-PSGD without momentum, the same learning rate for
all graphs. A run ends when the mean training loss of the replicas, computed every 10 steps, is below the target.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import torch
from common import Digits, parser_of_runs_to_a_loss, spread, train

from hvd_gossip.bench.measure import machine
from hvd_gossip.sim.stack import Stack
from hvd_gossip.utils.plotting import MARKERS, new_figure, style

GRAPHS = ("ring", "random_ring", "complete")
SEEDS = (1, 2, 3)


def steps_to_target(graph: str, n: int, seed: int, options: argparse.Namespace) -> int:
    """Return the steps until the loss is below the target, or the maximum."""
    problem, steps = Digits(n, 0.1, seed, hidden=0), options.max_steps

    def callback(step: int, stack: Stack) -> bool:
        nonlocal steps
        if step % 10 == 0 and float(problem.loss(stack).mean()) < options.target:
            steps = step
            return True
        return False

    train("dpsgd", graph, problem, options.lr, options.max_steps, 0.0, callback)
    return steps


def main() -> None:
    """Train on all graphs and scales, print a table and plot it on request."""
    parser = parser_of_runs_to_a_loss(__doc__)
    parser.add_argument("--plot", type=Path, default=None, help="PNG file to plot the table to")
    options = parser.parse_args()
    torch.set_num_threads(1)
    print(machine())
    figure = new_figure(options.plot or Path("none.png"), 5, 3.6)
    axes = figure.subplots()
    layout = "{:<14}" + "{:>22}" * len(options.n)
    print(layout.format("steps, n =", *options.n))
    for index, graph in enumerate(GRAPHS):
        by_scale = [[steps_to_target(graph, n, seed, options) for seed in SEEDS] for n in options.n]
        # A mean that contains a run without success would be too small.
        complete = [options.max_steps not in steps for steps in by_scale]
        cells = [
            spread(s, digits=0) if ok else f"> {options.max_steps}" for s, ok in zip(by_scale, complete, strict=True)
        ]
        print(layout.format(graph, *cells), flush=True)
        means = [(n, sum(s) / len(s)) for n, s, ok in zip(options.n, by_scale, complete, strict=True) if ok]
        if means:
            axes.semilogx(*zip(*means, strict=True), marker=MARKERS[index], label=graph, **style(index))
    axes.set(xlabel="replicas", ylabel=f"steps to a loss of {options.target}", title=f"learning rate {options.lr}")
    axes.set_xticks(options.n, [str(n) for n in options.n])
    axes.minorticks_off()
    axes.set_ylim(bottom=0)
    axes.legend(fontsize=8)
    if options.plot:
        figure.savefig(options.plot, dpi=110)


if __name__ == "__main__":
    main()
