"""Measure how far from the optimum D-PSGD with momentum and DecentLaM come to rest, and compare with a linear solve.

    python mpi_scripts/studies/non_iid/momentum_bias.py [--plot docs/figures/momentum_bias.png]

The objectives are quadratics `f_i(x) = |A_i (x - b_i)|^2/2` of 16 replicas on a ring, with exact gradients in float64.
Both methods rest where `x = W (x - e g(x))`, with e = lr/(1 - b) for D-PSGD with momentum b, and e = lr for DecentLaM.
"""

from __future__ import annotations

import argparse
from functools import partial
from pathlib import Path

import torch
from torch import Tensor, nn

from hvd_gossip.bench.measure import machine
from hvd_gossip.graphs import ring
from hvd_gossip.sim import Simulator
from hvd_gossip.utils.plotting import MARKERS, new_figure, style

N, D, LR = 16, 10, 0.01
MOMENTA = (0.0, 0.5, 0.8, 0.9, 0.95)
SEEDS = (1, 2, 3)


class Quadratics:
    """A random quadratic objective for each replica.

    Args:
        seed: seed of A and b.

    Attributes:
        squares: A^T A of each replica, of shape [n, d, d].
        b: the minimum of each replica, of shape [n, d].
        optimum: the minimum of the mean objective, of shape [d].
    """

    def __init__(self, seed: int) -> None:
        generator = torch.Generator().manual_seed(seed)
        a = torch.randn(N, D, D, generator=generator, dtype=torch.float64) / D**0.5
        self.b = torch.randn(N, D, generator=generator, dtype=torch.float64)
        self.squares = a.mT @ a + 0.1 * torch.eye(D, dtype=torch.float64)
        self.optimum = torch.linalg.solve(self.squares.mean(0), self._products(self.b).mean(0))

    def _products(self, x: Tensor) -> Tensor:
        """Return A_i^T A_i x_i for each replica, of shape [n, d]."""
        return torch.einsum("nij,nj->ni", self.squares, x)

    def bias(self, x: Tensor) -> float:
        """Return the root mean square distance of the replicas from the optimum."""
        return float((x - self.optimum).square().sum(1).mean().sqrt())

    def solved_bias(self, effective_lr: float) -> float:
        """Return the bias where `x = W (x - e g(x))`, by a linear solve for all replicas together."""
        w = torch.kron(torch.from_numpy(ring(N).matrix().toarray()), torch.eye(D, dtype=torch.float64))
        hessian = torch.block_diag(*self.squares)
        matrix = torch.eye(N * D, dtype=torch.float64) - w + effective_lr * w @ hessian
        return self.bias(torch.linalg.solve(matrix, effective_lr * w @ self._products(self.b).flatten()).view(N, D))


def measured_biases(problems: list[Quadratics], name: str, momentum: float, steps: int) -> list[float]:
    """Return the bias of each problem after training; the problems are independent blocks of one model."""
    model = nn.Linear(len(problems) * D, 1, bias=False, dtype=torch.float64)
    nn.init.zeros_(model.weight)
    optimizer = partial(torch.optim.SGD, lr=LR, momentum=momentum)
    sim = Simulator(model, N, optimizer, squared_error, graph="ring", algorithm=name)
    # This is least squares regression, with the rows of a square root of A^T A as the samples.
    squares = torch.stack([torch.block_diag(*(problem.squares[rank] for problem in problems)) for rank in range(N)])
    inputs = torch.linalg.cholesky(squares).mT
    targets = inputs @ torch.cat([problem.b for problem in problems], dim=1)[:, :, None]
    for _ in range(steps):
        sim.step((inputs, targets))
    weights = sim.stack.parameters["weight"][:, 0].split(D, dim=1)
    return [problem.bias(x) for problem, x in zip(problems, weights, strict=True)]


def squared_error(model: nn.Module, inputs: Tensor, targets: Tensor) -> Tensor:
    """Return the objective of one replica."""
    return (model(inputs) - targets).square().sum() / 2


def main() -> None:
    """Solve and train for all momenta, print a table and plot it on request."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--plot", type=Path, default=None, help="PNG file to plot the table to")
    parser.add_argument("--steps", type=int, default=4000, help="steps of each run")
    options = parser.parse_args()
    torch.set_num_threads(1)
    print(machine())
    problems = [Quadratics(seed) for seed in SEEDS]
    figure = new_figure(options.plot or Path("none.png"), 5, 3.6)
    axes = figure.subplots()
    layout = "{:<12}{:>10}{:>16}{:>16}{:>20}"
    print(layout.format("method", "momentum", "solved", "measured", "largest deviation"))
    for index, name in enumerate(("dpsgd", "decentlam")):
        means = []
        for momentum in MOMENTA:
            effective_lr = LR / (1 - momentum) if name == "dpsgd" else LR
            solved = [problem.solved_bias(effective_lr) for problem in problems]
            measured = measured_biases(problems, name, momentum, options.steps)
            means.append((sum(solved) / len(solved), sum(measured) / len(measured)))
            deviation = max(abs(a - b) for a, b in zip(solved, measured, strict=True))
            values = (f"{mean:.5f}" for mean in means[-1])
            print(layout.format(name, momentum, *values, f"{deviation:.1e}"), flush=True)
        color = style(index)["color"]
        axes.plot(MOMENTA, [solved for solved, _ in means], label=f"{name}, solved", **style(index))
        axes.plot(MOMENTA, [measured for _, measured in means], MARKERS[index], color=color, label=f"{name}, measured")
    axes.set(xlabel="momentum", ylabel="distance from the optimum", title=f"ring of {N}, learning rate {LR}")
    axes.set_ylim(bottom=0)
    axes.legend(fontsize=8)
    if options.plot:
        figure.savefig(options.plot, dpi=110)


if __name__ == "__main__":
    main()
