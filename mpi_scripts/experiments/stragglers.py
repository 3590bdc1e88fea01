"""Compare synchronous and asynchronous training on virtual time, with and without a replica that is 10 times slower.

    python mpi_scripts/experiments/stragglers.py [--n 8 32 128] [--seeds 1 2 3]

First table: steps until repeated averaging, without any training, has reduced the distance of random replicas from
their mean to 1 %. Second table: modelled seconds until the mean training loss of the replicas, computed every 10 steps,
is below the target. Logistic regression on digits with skewed labels (Dirichlet 0.1), SGD without momentum, the same
learning rate for all. A step takes 0.1 s on average, and one copy of the model passes a link in `--transfer` seconds. A
step of AD-PSGD is n gradient steps, whoever takes them.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable

import numpy as np
import torch
from common import Digits, machine, parser_of_runs_to_a_loss, spread
from torch import Tensor, nn

from hvd_gossip.graphs import Link, Machine, schedule
from hvd_gossip.sim import EventSimulator, Simulator
from hvd_gossip.sim.compute_times import ComputeTimes
from hvd_gossip.sim.step_clock import StepClock

METHODS = (
    ("allreduce", "ring"),
    ("dpsgd", "ring"),
    ("delayed", "ring"),
    ("adpsgd", "ring"),
    ("adpsgd", "random_ring"),
    ("adpsgd", "random_matching"),
)
"""Algorithms with their graphs."""
STRAGGLERS: tuple[list[str], ...] = ([], ["slow:rank=1,factor=10"])
Batches = Callable[[int, int], tuple[Tensor, Tensor] | None]
"""Return the batch of a replica for one of its steps, or None for an empty shard."""


class Run:
    """Replicas that take steps on virtual time.

    Args:
        method: algorithm and graph.
        n: number of replicas.
        seed: seed of graph and compute times.
        model: what all replicas are at the start.
        batches: of the replicas.
        lr: learning rate.
        stragglers: as in `ComputeTimes`.
        transfer: seconds in which one copy of the model passes a link.
    """

    def __init__(
        self,
        method: tuple[str, str],
        n: int,
        seed: int,
        model: nn.Module,
        batches: Batches,
        lr: float,
        stragglers: list[str],
        transfer: float,
    ) -> None:
        name, graph = method
        self.sim = Simulator(
            model,
            n,
            lambda parameters: torch.optim.SGD(parameters, lr=lr),
            graph=schedule(graph, n, seed),
            algorithm=name,
            uneven=True,
        )
        self._batches, self._taken = batches, [0] * n
        times = ComputeTimes(n, "lognormal:mean=0.1,sigma=0.2", stragglers, seed)
        links = Machine(inter_node=Link(latency=5e-5, bandwidth=self.sim.stack.buffers[0][0].nbytes / transfer))
        self.clock: StepClock | EventSimulator
        if name == "adpsgd":
            self.clock = EventSimulator(self.sim, self._next_batch, times, links, seed)
        else:
            self.clock = StepClock(self.sim.mixer, times, links, is_hidden=name == "delayed")
            self.sim.mixer = self.clock.mixer

    def _next_batch(self, rank: int) -> tuple[Tensor, Tensor] | None:
        self._taken[rank] += 1
        return self._batches(rank, self._taken[rank])

    def step(self) -> None:
        """Let the replicas take n steps in total."""
        if isinstance(self.clock, EventSimulator):
            self.clock.run(self.sim.n)
            return
        batches = [self._next_batch(rank) for rank in range(self.sim.n)]
        with self.clock.step(self.sim.step_count, np.array([batch is not None for batch in batches])):
            self.sim.step(batches)


def steps_to_consensus(method: tuple[str, str], n: int, seed: int, options: argparse.Namespace) -> float:
    """Return the steps until random replicas are 100 times closer to their mean, or infinity."""
    batch = torch.zeros(1, 8), torch.zeros(1, dtype=torch.int64)
    run = Run(method, n, seed, nn.Linear(8, 2), lambda rank, step: batch, 0.0, [], options.transfer)
    x = run.sim.stack.buffers[0]
    x.copy_(torch.randn(x.shape, generator=torch.Generator().manual_seed(seed)))
    start = run.sim.stack.consensus_distance()
    for step in range(1, options.max_steps + 1):
        run.step()
        if run.sim.stack.consensus_distance() <= 0.01 * start:
            return step
    return float("inf")


def seconds_to_target(
    method: tuple[str, str], n: int, seed: int, stragglers: list[str], options: argparse.Namespace
) -> float:
    """Return the modelled seconds until the loss is below the target, or infinity."""
    problem = Digits(n, 0.1, seed, hidden=0)

    def batch(rank: int, step: int) -> tuple[Tensor, Tensor] | None:
        generator = torch.Generator().manual_seed(1_000_003 * seed + 100_003 * rank + step)
        if not (size := int(problem.sizes[rank])):
            return None
        samples = problem.samples[rank, torch.randint(size, (problem.batch_size,), generator=generator)]
        return problem.inputs[samples], problem.labels[samples]

    torch.manual_seed(seed)
    run = Run(method, n, seed, nn.Linear(64, 10), batch, options.lr, stragglers, options.transfer)
    for step in range(1, options.max_steps + 1):
        run.step()
        if step % 10 == 0 and float(problem.loss(run.sim.stack).mean()) < options.target:
            return run.clock.seconds
    return float("inf")


def print_table(
    title: str,
    scales: list[int],
    measure: Callable[[tuple[str, str], int], list[float]],
    methods: tuple[tuple[str, str], ...] = METHODS,
) -> None:
    """Print a row for each method and a column for each scale: mean, minimum and maximum over seeds."""
    layout = "{:<26}" + "{:>24}" * len(scales)
    print("\n" + layout.format(title, *(f"n = {n}" for n in scales)))
    for method in methods:
        results = [measure(method, n) for n in scales]
        cells = [spread(values, digits=0) if np.isfinite(values).all() else "not reached" for values in results]
        print(layout.format(" ".join(method), *cells), flush=True)


def main() -> None:
    """Print one table of steps to consensus, and tables of seconds to the target without and with a straggler."""
    parser = parser_of_runs_to_a_loss(__doc__)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3], help="seeds")
    parser.add_argument("--transfer", type=float, default=0.02, help="seconds for one copy of the model on a link")
    options = parser.parse_args()
    torch.set_num_threads(1)
    print(machine())

    def consensus(method: tuple[str, str], n: int) -> list[float]:
        return [steps_to_consensus(method, n, seed, options) for seed in options.seeds]

    # An allreduce averages gradients: its replicas are equal from the start.
    print_table("steps to consensus", options.n, consensus, METHODS[1:])
    for stragglers in STRAGGLERS:

        def seconds(method: tuple[str, str], n: int, stragglers: list[str] = stragglers) -> list[float]:
            return [seconds_to_target(method, n, seed, stragglers, options) for seed in options.seeds]

        print_table("s, one 10 times slower" if stragglers else "s to the target loss", options.n, seconds)


if __name__ == "__main__":
    main()
