"""Compare D-PSGD with methods for replicas whose data differ: digits with skewed labels on a ring of 16.

    python mpi_scripts/studies/non_iid/skewed_data.py [--plot docs/figures/skewed_data.png]

Each method runs at every learning rate of one grid with three seeds. The table shows the learning rate with the lowest
final mean training loss of the replicas; test accuracies are not used for the choice.
"""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import NamedTuple

import torch
from common import Digits, spread, train

from hvd_gossip.bench.measure import machine
from hvd_gossip.dbench.tuning import local_search
from hvd_gossip.sim.stack import Stack
from hvd_gossip.utils.plotting import new_figure, style

N = 16
METHODS = {
    "allreduce": ("allreduce", "complete", 0.0),
    "dpsgd": ("dpsgd", "ring:weights=lazy", 0.0),
    "dpsgd, momentum 0.9": ("dpsgd", "ring:weights=lazy", 0.9),
    "quasi_global, 0.9": ("quasi_global", "ring:weights=lazy", 0.0),
    "d2": ("d2", "ring:weights=lazy", 0.0),
    "gradient_tracking, atc": ("gradient_tracking:order=atc", "ring:weights=lazy", 0.0),
}
"""By name: algorithm, graph, and momentum of the local optimizer."""
LEARNING_RATES = (0.03, 0.1, 0.3, 1.0, 3.0)
SEEDS = (1, 2, 3)


class Run(NamedTuple):
    """The result of one run.

    Attributes:
        curve: steps, and the mean training loss of the replicas after them.
        averaged: test accuracy of the mean of all replicas.
        replicas: mean test accuracy of the replicas.
    """

    curve: list[tuple[int, float]]
    averaged: float
    replicas: float

    @property
    def loss(self) -> float:
        """The final loss."""
        return self.curve[-1][1]


def run(name: str, concentration: float, lr: float, seed: int, steps: int) -> Run:
    """Train with one method, learning rate and seed."""
    method, graph, momentum = METHODS[name]
    problem, curve = Digits(N, concentration, seed), list[tuple[int, float]]()

    def callback(step: int, stack: Stack) -> bool:
        if step % 40 == 0 or step == steps:
            curve.append((step, float(problem.loss(stack).nan_to_num(1e9).mean())))
        return False

    stack = train(method, graph, problem, lr, steps, momentum, callback)
    averaged = problem.accuracy(stack.averaged()(problem.test_inputs))
    replicas = problem.accuracy(stack.outputs(slice(N), problem.test_inputs))
    return Run(curve, averaged, replicas)


def best_runs(name: str, concentration: float, steps: int) -> tuple[float, list[Run]]:
    """Return the learning rate with the lowest final loss, and its runs."""
    runs = {lr: [run(name, concentration, lr, seed, steps) for seed in SEEDS] for lr in LEARNING_RATES}
    _, best = local_search(LEARNING_RATES, lambda lr: sum(result.loss for result in runs[lr]))
    assert best is not None
    return best, runs[best]


def main() -> None:
    """Train with all methods, print a table and plot the losses on request."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--plot", type=Path, default=None, help="PNG file to plot the losses to")
    parser.add_argument("--steps", type=int, default=400, help="steps of each run")
    parser.add_argument(
        "--concentrations",
        type=float,
        nargs="+",
        default=[0.1, 1.0],
        help="concentrations of the Dirichlet distribution",
    )
    options = parser.parse_args()
    torch.set_num_threads(1)
    print(machine())
    figure = new_figure(options.plot or Path("none.png"), 9, 4.4)
    panels = figure.subplots(1, len(options.concentrations), squeeze=False)[0]
    layout = "{:<8}{:<24}{:>6}{:>28}{:>26}{:>26}"
    print(layout.format("skew", "method", "lr", "loss, replicas", "averaged %", "replicas %"))
    for panel, concentration in zip(panels, options.concentrations, strict=True):
        for index, name in enumerate(METHODS):
            lr, runs = best_runs(name, concentration, options.steps)
            losses = spread([result.loss for result in runs], digits=4)
            averaged, replicas = (spread([result[column] for result in runs], 100) for column in (1, 2))
            print(layout.format(concentration, name, lr, losses, averaged, replicas), flush=True)
            means = torch.tensor([[loss for _, loss in result.curve] for result in runs]).mean(0)
            panel.semilogy([step for step, _ in runs[0].curve], means, label=f"{name} ({lr})", **style(index))
        panel.set(title=f"Dirichlet {concentration}", xlabel="step", ylabel="training loss, mean of replicas")
        panel.legend(fontsize=7, loc="upper center", bbox_to_anchor=(0.5, -0.2), ncols=2)
    if options.plot:
        figure.savefig(options.plot, dpi=110)


if __name__ == "__main__":
    main()
