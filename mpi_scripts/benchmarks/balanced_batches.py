"""Time steps with equal and with balanced batches, on hosts whose computation is padded with sleep.

    python mpi_scripts/benchmarks/slow_hosts.py --hosts 16 --mbit 10 python mpi_scripts/benchmarks/balanced_batches.py

With `--settings busy`, two ranks really compute, and the first one shares its core with a busy process:

    mpirun -n 2 --bind-to none python mpi_scripts/benchmarks/balanced_batches.py --settings busy
"""

from __future__ import annotations

import argparse
import csv
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from itertools import chain, count, islice, repeat
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from hvd_gossip import torch as hvd
from hvd_gossip.bench.method_specs import from_spec
from hvd_gossip.bench.pacing import Pacer, paced_times
from hvd_gossip.comm.runtime import world
from hvd_gossip.utils.allocator import keep_freed_memory

BATCH_SIZE = 32
SECONDS = 0.4
WIDTH = 124
METHODS = {
    "DDP, fp16": "ddp:fp16=true,buckets=4",
    "4-bit mean": "default:balanced=false",
    "4-bit mean, balanced": "default:balanced=true",
    "gossip": "gossip:balanced=false",
    "gossip, balanced": "gossip:balanced=true",
}
FIRST_STEPS = 4
ADAPTING_STEPS = 28
TURN_STEPS = 16


class Setting(NamedTuple):
    """The first hosts, which are a part of all, are slower by a factor, and each step has a relative spread."""

    slow_part: float = 0.0
    factor: float = 1.0
    spread: float = 0.02

    def factors(self) -> np.ndarray:
        """Return how many times slower each host is."""
        return np.where(np.arange(hvd.size()) < self.slow_part * hvd.size(), self.factor, 1.0)

    def limit(self) -> float:
        """Return the seconds of a step whose computation is perfectly divided."""
        return SECONDS / float(np.mean(1 / self.factors()))


SETTINGS = {"straggler": Setting(1e-9, 3), "half": Setting(0.5, 2), "even": Setting(), "uneven": Setting(spread=0.2)}
BUSY = "busy"


class Residual(nn.Linear):
    """A layer with a skip connection."""

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return inputs + super().forward(F.gelu(inputs))


class Replica:
    """A model of 62,000 parameters as one method trains it. Without a setting, each sample has many rows instead."""

    def __init__(self, spec: str, setting: Setting | None) -> None:
        method = from_spec(world.current(), spec)
        torch.manual_seed(0)
        model = nn.Sequential(*(Residual(WIDTH, WIDTH) for _ in range(4)))
        inputs = torch.randn(128 * BATCH_SIZE * hvd.size(), WIDTH)
        dataset = TensorDataset(inputs, (inputs @ torch.randn(WIDTH, 10)).argmax(1))
        self.pacer = None
        if setting:
            times = paced_times(SECONDS * setting.factors()[hvd.rank()], setting.spread, 1, 1, hvd.size())
            self.pacer = Pacer(model, (float(times(step)[hvd.rank()]) for step in count()))
        self.training = method(model, lambda parameters: torch.optim.SGD(parameters, 0.05, momentum=0.9))
        self.loader: Any = DataLoader(dataset, BATCH_SIZE, sampler=DistributedSampler(dataset, hvd.size(), hvd.rank()))
        if self.training.is_balanced:
            self.loader = hvd.BalancedLoader(dataset, BATCH_SIZE, shuffle=True)
        self.batches = chain.from_iterable(repeat(self.loader))

    def train(self, steps: int) -> float:
        """Take some steps, and return the seconds of each."""
        world.current().barrier()
        begin = time.perf_counter()
        for inputs, labels in islice(self.batches, steps):
            weight = getattr(self.loader, "weight", 1.0)
            if self.pacer:
                self.pacer.begin_step()
                self.pacer.resize(weight)
            else:
                inputs = inputs.repeat(256, 1)
                labels = labels.repeat(256)
            self.training.step(F.cross_entropy, inputs, labels, weight)
        world.current().barrier()
        return (time.perf_counter() - begin) / steps


@contextmanager
def busy_core() -> Iterator[None]:
    """Bind each rank to a core, and keep that of rank 0 busy."""
    os.sched_setaffinity(0, [sorted(os.sched_getaffinity(0))[hvd.rank()]])
    process = subprocess.Popen([sys.executable, "-c", "while True: pass"]) if hvd.rank() == 0 else None
    try:
        yield
    finally:
        if process:
            process.kill()


def measure(name: str, methods: list[str], turns: int) -> Iterator[dict[str, object]]:
    """Yield a row for each method. They take turns, so that all meet the same changes of the machine."""
    setting = SETTINGS.get(name)
    is_unequal = setting is None or setting.factor > 1
    replicas = {method: Replica(METHODS[method], setting) for method in methods}
    seconds: dict[str, list[float]] = {method: [] for method in methods}
    for replica in replicas.values():
        replica.train(ADAPTING_STEPS if is_unequal and replica.training.is_balanced else FIRST_STEPS)
    for turn in range(turns):
        for method, replica in replicas.items():
            # The sleep of a slow host determines the steps with equal batches, so one turn of these is enough.
            if turn == 0 or not (setting and is_unequal) or replica.training.is_balanced:
                seconds[method].append(replica.train(TURN_STEPS))
    for method, replica in replicas.items():
        replica.training.finish()
        shares = getattr(replica.loader, "shares", [BATCH_SIZE])
        yield {
            "setting": name,
            "method": method,
            "step (s)": f"{np.mean(seconds[method]):.4f}",
            "limit (s)": f"{setting.limit():.4f}" if setting else "",
            "smallest batch": min(shares),
            "largest batch": max(shares),
        }


def main() -> None:
    """Print a line for each setting and method."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--settings", nargs="+", choices=[*SETTINGS, BUSY], default=list(SETTINGS))
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=list(METHODS))
    parser.add_argument("--turns", type=int, default=3, help=f"of {TURN_STEPS} timed steps each")
    parser.add_argument("--csv", type=Path, help="also write the results to this file")
    arguments = parser.parse_args()
    hvd.init()
    torch.set_num_threads(1)
    keep_freed_memory()
    rows = []
    for name in arguments.settings:
        with busy_core() if name == BUSY else nullcontext():
            for row in measure(name, arguments.methods, arguments.turns):
                rows.append(row)
                if hvd.rank() == 0:
                    print("; ".join(f"{key} {value}" for key, value in row.items() if value), flush=True)
    if arguments.csv and hvd.rank() == 0:
        with arguments.csv.open("w", newline="") as file:
            writer = csv.DictWriter(file, list(rows[0]), lineterminator="\n")
            writer.writeheader()
            writer.writerows(rows)


if __name__ == "__main__":
    main()
