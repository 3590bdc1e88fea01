"""Time and memory of a simulator step beside one model's step on the same samples.

    python mpi_scripts/benchmarks/bench_simulator.py [-n 1008] [--batch 8] [--repeat 5] [--graph ring …]
    python mpi_scripts/benchmarks/bench_simulator.py --dropout [-n 1008] [--batch 8] [--repeat 5]
    python mpi_scripts/benchmarks/bench_simulator.py --cifar10 FOLDER -n 96 --batch 131 [--model resnet20] [--compile]

Both take turns; times are medians in ms of wall time. Parts of a simulator step are gradients, updates and mixing.
Memory is what the process holds at most in a step above what it held before the replicas were made, in units of the
stacked parameters. --dropout compares steps of an MLP and of a small transformer with and without dropout, in ms of
process time. --cifar10 times whole epochs of `hvd-gossip simulate`, on a GPU if there is one, without the first.
"""

from __future__ import annotations

import argparse
import gc
import os
import statistics
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import date
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from hvd_gossip import tasks
from hvd_gossip.sim import Simulator
from hvd_gossip.train import run
from hvd_gossip.train.options import DataConfig, TrainConfig
from hvd_gossip.train.records import log
from hvd_gossip.utils.cores import processor_name, usable_cores

OPTIMIZERS: dict[str, Callable[[Any], torch.optim.Optimizer]] = {
    "sgd": lambda p: torch.optim.SGD(p, lr=0.01, momentum=0.9, weight_decay=1e-4),
    "adam": lambda p: torch.optim.Adam(p, lr=0.001),
}


def machine() -> str:
    """Return processor, cores, threads and the version of PyTorch, which belong to published numbers."""
    return f"{processor_name()}, {usable_cores()} cores, {torch.get_num_threads()} threads, torch {torch.__version__}"


def resident() -> int:
    """Bytes that this process holds now."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


@contextmanager
def watched(most: list[int]) -> Iterator[None]:
    """Inside, the largest number of bytes held is looked for every millisecond."""
    done = threading.Event()

    def look() -> None:
        while not done.wait(0.001):
            most[0] = max(most[0], resident())

    thread = threading.Thread(target=look)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def timed(action: Callable[[], Any], clock: Callable[[], float] = time.perf_counter) -> float:
    """Return the milliseconds that an action takes."""
    begin = clock()
    action()
    return 1000 * (clock() - begin)


def batch_of(task: tasks.Task, n: int, size: int) -> tuple[Tensor, Tensor]:
    """Return samples of the training set, as many as needed: `[n, size, …]`."""
    chosen = torch.randint(len(task.train), (n * size,), generator=torch.Generator().manual_seed(1))
    inputs, labels = task.train.__getitems__(chosen.tolist())
    return inputs.unflatten(0, (n, size)), labels.unflatten(0, (n, size))


def one_model(task: tasks.Task, name: str, make: Callable[[Any], torch.optim.Optimizer], batch: Any) -> Callable:
    """Return a function that does a step of one model on all samples."""
    model = task.models[name]()
    optimizer, inputs, labels = make(model.parameters()), batch[0].flatten(0, 1), batch[1].flatten()

    def step() -> None:
        optimizer.zero_grad()
        F.cross_entropy(model(inputs), labels).backward()
        optimizer.step()

    return step


class Parts:
    """Times of the parts of a simulator's steps."""

    def __init__(self, sim: Simulator) -> None:
        self.sim, self.rows = sim, []
        self.updates = 0.0
        update = sim.optimizers.update

        def timed_update(*arguments: Any) -> None:
            self.updates += timed(lambda: update(*arguments))

        sim.optimizers.update = timed_update  # type: ignore[method-assign]

    def step(self, batch: Any) -> float:
        """One step; returns its milliseconds."""
        self.updates, mixing = 0.0, self.sim.mixer.traffic.seconds
        total = timed(lambda: self.sim.step(batch))
        mixing = 1000 * (self.sim.mixer.traffic.seconds - mixing)
        self.rows.append((total, total - self.updates - mixing, self.updates, mixing))
        return total


def compare(options: argparse.Namespace, task: tasks.Task, graph: str) -> None:
    """One graph: the table's row."""
    make = OPTIMIZERS[options.optimizer]
    batch = batch_of(task, options.n, options.batch)
    plain = one_model(task, options.model, make, batch)
    plain()
    model = task.models[options.model]()
    gc.collect()
    before = resident()
    sim = Simulator(model, options.n, make, graph=graph, algorithm=options.algorithm, chunk=options.chunk)
    sim.epoch = 0
    most = [0]
    sim.step(batch)
    with watched(most):
        sim.step(batch)
    stacked = sum(buffer.nbytes for buffer in sim.stack.buffers)
    parts, ones = Parts(sim), []
    for _ in range(options.repeat):
        ones.append(timed(plain))
        parts.step(batch)
    one = statistics.median(ones)
    total, gradients, updates, mixing = (statistics.median(column) for column in zip(*parts.rows, strict=True))
    print(
        f"{graph:24} {one:9.0f} {total:9.0f} {total / one:6.2f} {gradients:10.0f} {updates:8.0f} {mixing:8.0f} "
        f"{100 * mixing / total:7.1f} % {(most[0] - before) / stacked:8.2f}",
        flush=True,
    )


def mlp(dropout: float) -> nn.Module:
    """Return a classifier of digits with one hidden layer."""
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 128), nn.ReLU(), nn.Dropout(dropout), nn.Linear(128, 10))


def transformer(dropout: float) -> nn.Module:
    """Return a classifier of digits whose tokens are the eight rows of an image."""
    layers = [nn.TransformerEncoderLayer(32, 2, 128, dropout, batch_first=True) for _ in range(2)]
    return nn.Sequential(nn.Flatten(1, 2), nn.Linear(8, 32), *layers, nn.Flatten(), nn.Linear(8 * 32, 10))


def compare_dropout(options: argparse.Namespace, task: tasks.Task) -> None:
    """Print the time of a step without dropout, with dropout, and with dropout one replica at a time."""
    batch = batch_of(task, options.n, options.batch)
    make = OPTIMIZERS[options.optimizer]
    cases = {"no dropout": (0.0, options.chunk), "dropout": (0.1, options.chunk), "dropout, one by one": (0.1, 1)}
    for build in (mlp, transformer):
        steps = {}
        for name, (dropout, chunk) in cases.items():
            sim = Simulator(build(dropout), options.n, make, graph="ring", algorithm=options.algorithm, chunk=chunk)
            sim.step(batch)
            steps[name] = partial(sim.step, batch)
        rounds = [[timed(step, time.process_time) for step in steps.values()] for _ in range(options.repeat)]
        medians = [statistics.median(column) for column in zip(*rounds, strict=True)]
        for name, median in zip(steps, medians, strict=True):
            print(f"{build.__name__:12} {name:20} {median:8.0f} ms {median / medians[0]:8.2f}", flush=True)


def compare_epochs(options: argparse.Namespace) -> None:
    """Print the seconds of an epoch of n replicas, and of one model with the same global batch."""
    for n in (options.n, 1):
        with tempfile.TemporaryDirectory() as folder:
            config = TrainConfig("cifar10", options.model, n=n, epochs=options.repeat + 1, run=folder, progress="none")
            config.data = DataConfig(options.cifar10, batch_size=options.batch * options.n // n)
            config.compile = options.compile
            config.merge = False
            records = log.read(run.simulate(config) / "metrics.jsonl")[1:]
        names = ("wall_seconds", "seconds", "evaluation_seconds")
        whole, training, evaluation = (statistics.median(record[name] for record in records) for name in names)
        print(f"n = {n}: epoch {whole:.3f} s, training {training:.3f} s, evaluation and dispersion {evaluation:.3f} s")


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("-n", type=int, default=1008)
    parser.add_argument("--batch", type=int, default=8)
    parser.add_argument("--repeat", type=int, default=5)
    parser.add_argument("--graph", nargs="+", default=["ring", "one_peer_exponential", "exponential"])
    parser.add_argument("--model", help="default: cnn, or resnet20 with --cifar10")
    parser.add_argument("--optimizer", default="sgd", choices=OPTIMIZERS)
    parser.add_argument("--algorithm", default="dpsgd")
    parser.add_argument("--chunk", type=int, default=None)
    parser.add_argument("--dropout", action="store_true")
    parser.add_argument("--cifar10", metavar="FOLDER")
    parser.add_argument("--compile", action="store_true")
    options = parser.parse_args()
    if options.cifar10:
        compare_epochs(options)
        return
    options.model = options.model or "cnn"
    task = tasks.load("digits")
    models = "mlp and transformer" if options.dropout else options.model
    told = f"{options.n} replicas, batch {options.batch}, {models}, {options.optimizer}"
    print(f"{machine()}, {date.today()}; {told}")
    if options.dropout:
        compare_dropout(options, task)
        return
    print(
        f"{'graph':24} {'one model':>9} {'simulator':>9} {'ratio':>6} {'gradients':>10} {'updates':>8} {'mixing':>8} "
        f"{'':9} {'copies':>8}"
    )
    for graph in options.graph:
        compare(options, task, graph)


if __name__ == "__main__":
    main()
