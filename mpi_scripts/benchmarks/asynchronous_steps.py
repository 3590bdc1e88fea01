#!/usr/bin/env python
"""Time training steps of AD-PSGD beside those of other methods, with and without a slow rank.

    mpirun -n 4 python mpi_scripts/benchmarks/asynchronous_steps.py [--turns 8] [--steps 10] [--slow 10]

Methods take turns of some steps each, so that other load on the machine affects all of them alike. Rank 0 prints for
each method the median time of a step of the ranks 1, 2, …, and its ratio to that of a step without communication.
With --slow, rank 0 sleeps so that its steps take so many times as long as one without communication.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable
from statistics import median

import horovod.torch as horovod
import torch
from torch import nn

import hvd_gossip.torch as hvd

METHODS = {
    "no communication": {"algorithm": "solo"},
    "AD-PSGD, ring": {"algorithm": "adpsgd", "graph": "ring"},
    "AD-PSGD, random_ring": {"algorithm": "adpsgd", "graph": "random_ring"},
    "AD-PSGD, random_matching": {"algorithm": "adpsgd", "graph": "random_matching"},
    "D-PSGD, ring": {"algorithm": "dpsgd", "graph": "ring"},
    "allreduce": {"algorithm": "allreduce"},
    "Horovod": {},  # its own optimizer, which begins during the backward pass
}


def make_step(method: dict[str, str]) -> tuple[Callable[[], None], nn.Module]:
    """Return a training step of 5.8 million parameters on 32 samples, and its model."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3072, 1300), nn.ReLU(), nn.Linear(1300, 1300), nn.ReLU(), nn.Linear(1300, 100))
    inputs, labels = torch.randn(32, 3072), torch.randint(0, 100, (32,))
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3, momentum=0.9)
    library = hvd if method else horovod
    optimizer = library.DistributedOptimizer(optimizer, model.named_parameters(), **method)

    def step() -> None:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), labels).backward()
        optimizer.step()

    return step, model


def turn_seconds(step: Callable[[], None], steps: int, pause: float) -> float:
    """Return the mean time of a step on this rank, which sleeps before each of them."""
    hvd.consensus_distance(nn.Linear(1, 1))  # all ranks begin together
    start = time.perf_counter()
    for _ in range(steps):
        time.sleep(pause)
        step()
    return (time.perf_counter() - start) / steps


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--turns", type=int, default=8)
    parser.add_argument("--steps", type=int, default=10)
    parser.add_argument("--slow", type=float, default=0.0)
    options = parser.parse_args()
    hvd.init()
    horovod.init()
    torch.set_num_threads(1)
    steps = {name: make_step(method) for name, method in METHODS.items()}
    times: dict[str, list[float]] = {name: [] for name in steps}
    computation = [turn_seconds(steps["no communication"][0], options.steps, 0.0) for _ in range(2)][1]
    pause = max(0.0, options.slow - 1) * computation * (hvd.rank() == 0)
    for turn in range(options.turns + 1):
        for name, (step, model) in steps.items():
            seconds = turn_seconds(step, options.steps, pause)
            hvd.consensus_distance(model[4])
            seconds = hvd.allreduce(torch.tensor([seconds * (hvd.rank() > 0)]), op=hvd.Sum)
            if turn:
                times[name].append(float(seconds) / max(1, hvd.size() - 1))
    if hvd.rank() == 0:
        alone = times["no communication"]
        for name, values in times.items():
            ratio = median(values) / median(alone)
            print(f"{name:28}{1e3 * median(values):8.1f} ms {ratio:6.2f}")


if __name__ == "__main__":
    main()
