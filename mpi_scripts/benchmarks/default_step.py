"""Time a training step of the default, of gossip and of D-PSGD, beside DistributedDataParallel.

mpirun -n 4 python mpi_scripts/benchmarks/default_step.py
python mpi_scripts/benchmarks/slow_hosts.py python mpi_scripts/benchmarks/default_step.py
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from functools import partial

import torch
from torch import nn

import hvd_gossip.torch as hvd
from hvd_gossip.bench import methods
from hvd_gossip.bench.measure import Candidate, measure
from hvd_gossip.bench.methods import allow_late_steps
from hvd_gossip.comm.runtime import world
from hvd_gossip.models import SmallGPT
from hvd_gossip.tasks.text import cross_entropy

WORDS, LENGTH = 256, 32
OPTIMIZERS = {"SGD": partial(torch.optim.SGD, lr=1e-3, momentum=0.9), "AdamW": partial(torch.optim.AdamW, lr=1e-4)}
METHODS = {
    "DDP": methods.data_parallel,
    "default": methods.default,
    "dpsgd": partial(methods.gossip, algorithm="dpsgd"),
    "gossip, late steps": partial(methods.gossip, algorithm="gossip:delay=true,tolerance=1e9"),
}


def candidates(optimizer: str, width: int, batch_size: int) -> Iterator[Candidate]:
    """Yield the step of each method."""
    batch = torch.randint(WORDS, (2, batch_size, LENGTH), generator=torch.Generator().manual_seed(hvd.rank()))
    for name, method in METHODS.items():
        torch.manual_seed(0)
        model: nn.Module = SmallGPT(WORDS, width, length=LENGTH)
        training = method(model, OPTIMIZERS[optimizer])
        step = partial(training.step, cross_entropy, *batch)
        step()
        allow_late_steps(training.optimizer)
        for _ in range(10):
            step()
        yield Candidate(name, step)


def main() -> None:
    """Print the time of each method's step, and its ratio to that of DDP."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--width", type=int, default=128, help="of the GPT")
    parser.add_argument("--batch_size", type=int, default=16, help="sequences of 32 tokens on each rank")
    parser.add_argument("--seconds", type=float, default=20.0, help="of each optimizer's measurement")
    options = parser.parse_args()
    hvd.init()
    ranks = world.current()
    if ranks.size == 1 or not methods.start_gloo(ranks):
        raise SystemExit("this benchmark needs several ranks and Gloo")
    for optimizer in OPTIMIZERS:
        steps = list(candidates(optimizer, options.width, options.batch_size))
        # A turn has several steps, so that it includes some that are measured.
        timings = measure(ranks, steps, options.seconds, options.seconds / 15, 5)
        for step, timing in zip(steps, timings, strict=True):
            if ranks.rank == 0:
                ratio = timing.ratio(timings[0])
                print(f"{optimizer:6} {step.name:17} {1e3 * timing.median:7.1f} ms  {ratio:.2f}", flush=True)


if __name__ == "__main__":
    main()
