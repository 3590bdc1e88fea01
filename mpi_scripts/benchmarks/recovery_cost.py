#!/usr/bin/env python
"""Time training steps with and without the readiness to go on when ranks die.

    mpirun --with-ft ulfm -n 2 python mpi_scripts/benchmarks/recovery_cost.py [--turns 60] [--milliseconds 100]

Both kinds take turns in the same process. Rank 0 prints the median time of a step with it, and the median ratio to the
time without it, of two turns that follow each other, with its quartiles.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable
from functools import partial
from statistics import median, quantiles

import torch
from torch import Tensor, nn

import hvd_gossip.torch as hvd
from hvd_gossip.comm.runtime import world
from hvd_gossip.models import resnet20


def vector_step(size: int) -> Callable[[], None]:
    """Return a step that moves so many numbers, without a model."""
    x = nn.Parameter(torch.zeros(size))
    x.grad = torch.ones(size)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([x], lr=1e-3), graph="ring")
    return lambda: optimizer.step()


def resnet_step() -> Callable[[], None]:
    """Return a step of ResNet-20 on 32 images."""
    model = resnet20((3, 32, 32), 10)
    images, labels = torch.randn(32, 3, 32, 32), torch.randint(0, 10, (32,))
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1e-3, momentum=0.9), graph="ring")

    def step() -> None:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(images), labels).backward()
        optimizer.step()

    return step


def turn_seconds(step: Callable[[], None], steps: int) -> float:
    """Return the time of a step, the mean over a turn and all ranks."""
    hvd.allreduce(torch.zeros(1))
    start = time.perf_counter()
    for _ in range(steps):
        step()
    seconds: Tensor = hvd.allreduce(torch.tensor((time.perf_counter() - start) / steps, dtype=torch.float64))
    return float(seconds)


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--turns", type=int, default=60)
    parser.add_argument("--milliseconds", type=float, default=100.0, help="of a turn")
    options = parser.parse_args()
    hvd.init(on_failure="continue")
    torch.set_num_threads(1)
    ranks = world.current()
    ready = ranks.recovery, ranks.monitor.duties

    def set_ready(is_ready: bool) -> None:
        ranks.recovery, ranks.monitor.duties = ready if is_ready else (None, [])

    for name, create_step in {
        "4 KB": partial(vector_step, 1000),
        "10 MB": partial(vector_step, 2_500_000),
        "ResNet-20": resnet_step,
    }.items():
        # An optimizer decides when it is created whether it can recover.
        kinds = {}
        for is_ready in (False, True):
            set_ready(is_ready)
            kinds[is_ready] = create_step()
            seconds = turn_seconds(kinds[is_ready], 10)
        steps = max(1, int(options.milliseconds / 1e3 / seconds))
        times, ratios = [], []
        for turn in range(options.turns):
            # Which kind comes first changes, so that a machine that becomes slower favors none.
            pair = {}
            for is_ready in (True, False) if turn % 2 else (False, True):
                set_ready(is_ready)
                pair[is_ready] = turn_seconds(kinds[is_ready], steps)
            times.append(pair[True])
            ratios.append(pair[True] / pair[False])
        set_ready(True)
        if hvd.rank() == 0:
            lower, _, upper = quantiles(ratios, n=4)
            spread = f"({lower:.3f} to {upper:.3f})"
            print(f"{name:12}{1e3 * median(times):10.3f} ms {median(ratios):7.3f}  {spread}", flush=True)


if __name__ == "__main__":
    main()
