"""Time the step of `hvd-gossip train --algorithm allreduce` beside Horovod's own optimizer and DistributedDataParallel.

    python mpi_scripts/benchmarks/slow_hosts.py --mbit 200 python mpi_scripts/benchmarks/baseline_step.py --mbit 200

The layers of a deep model sleep, as the host of a GPU would. By default, the backward pass takes as long as the links
need for a ring allreduce, so that overlap matters most. The trainer's overlapped D-PSGD and delay-by-one run too, and
each of the trainer's steps is compared with the time that the simulator's clock gives it.
"""

from __future__ import annotations

import argparse
import dataclasses
import itertools
from collections.abc import Callable
from functools import partial

import torch
from torch import nn

import hvd_gossip.torch as hvd
from hvd_gossip.bench import methods
from hvd_gossip.bench.measure import Candidate, measure
from hvd_gossip.bench.pacing import Pacer
from hvd_gossip.comm.runtime import world
from hvd_gossip.dbench.step_costs import step_costs
from hvd_gossip.graphs.analysis.step_time import FORWARD_PART, StepTimes
from hvd_gossip.tasks.base import LabeledSamples, Task
from hvd_gossip.train import setup
from hvd_gossip.train.backends.mpi import MPIBackend
from hvd_gossip.train.options import ClockConfig, DataConfig, TrainConfig
from hvd_gossip.utils.allocator import keep_freed_memory

BATCH_SIZE = 4
BATCHES = 1000
STEPS_PER_TURN = 3
PAYLOAD = 1 / 1.06
"""The fraction of a link's bandwidth that the headers of Ethernet, IP and TCP leave."""
OVERLAPPED = {
    "train, overlapped D-PSGD": TrainConfig(algorithm="dpsgd", graph="ring", overlap=True),
    "train, likewise in order awc": TrainConfig(algorithm="dpsgd:order=awc", graph="ring", overlap=True),
    "train, delay-by-one": TrainConfig(algorithm="delay_by_one", overlap=True),
}


def deep_model(layers: int, width: int) -> nn.Module:
    """Return a model whose layers are all equally large."""
    blocks = [(nn.Linear(width, width), nn.Tanh()) for _ in range(layers)]
    return nn.Sequential(*itertools.chain.from_iterable(blocks))


def driver_step(task: Task, method: TrainConfig, seconds: float) -> Callable[[], None]:
    """Return the step of the trainer, including the loading of its batch."""
    ranks = world.current()
    data = DataConfig(batch_size=BATCH_SIZE, workers=0)
    config = dataclasses.replace(method, data=data, device="cpu")
    backend = MPIBackend(setup.build(config, ranks.size, task), ranks)
    pacer = Pacer(backend.model, itertools.repeat(seconds))
    backend.start_epoch(0)

    def step() -> None:
        pacer.begin_step()
        if not backend.load_batches():
            raise SystemExit("The data has run out. Reduce --seconds.")
        backend.step()

    return step


def rival_step(task: Task, method: methods.Method, seconds: float) -> Callable[[], None]:
    """Return the step of a plain training loop."""
    torch.manual_seed(0)
    model = task.models[task.model]()
    pacer = Pacer(model, itertools.repeat(seconds))
    training = method(model, partial(torch.optim.SGD, lr=1e-3, momentum=0.9))
    batch = task.train.__getitems__(list(range(BATCH_SIZE)))

    def step() -> None:
        pacer.begin_step()
        training.step(task.loss, *batch)

    return step


def modeled_step(method: TrainConfig, parameters: int, compute: float, mbit: float) -> float:
    """Return the seconds of a step on the simulator's clock, with one rank on each host."""
    link = f"inter_node:bandwidth={PAYLOAD * mbit * 1e6 / 8}"
    clock = ClockConfig(compute_time=f"constant:seconds={compute}", link=link)
    config = dataclasses.replace(method, n=world.current().size, epochs=1, clock=clock)
    return step_costs(config, parameters, BATCHES)[0].seconds


def main() -> None:
    """Print the time of each step, and its ratios to Horovod's optimizer, to allreduce's limit and to the clock."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mbit", type=float, required=True, help="bandwidth of each link, for the physical limit")
    parser.add_argument("--layers", type=int, default=48)
    parser.add_argument("--width", type=int, default=160)
    parser.add_argument("--backward", type=float, default=1.0, help="length of the backward pass, in allreduces")
    parser.add_argument("--backends", nargs="+", default=["horovod", "mpi", "gloo"])
    parser.add_argument("--seconds", type=float, default=75.0, help="length of the measurement")
    options = parser.parse_args()
    hvd.init()
    ranks = world.current()
    if ranks.size == 1 or not methods.start_gloo(ranks):
        raise SystemExit("This benchmark needs several ranks and Gloo.")
    keep_freed_memory()

    build = partial(deep_model, options.layers, options.width)
    bits = 8 * sum(parameter.nbytes for parameter in build().parameters())
    exchange = 2 * (ranks.size - 1) / ranks.size * bits / (options.mbit * 1e6)
    compute = options.backward * exchange / (1 - FORWARD_PART)
    limit = StepTimes(ranks.size, compute).during_backward(exchange)

    torch.manual_seed(0)
    count = BATCHES * BATCH_SIZE * ranks.size
    samples = LabeledSamples(torch.randn(count, options.width), torch.randint(options.width, (count,)))
    task = Task("deep", samples, samples, {"deep": build}, source="random numbers")
    trained = {
        f"train, allreduce by {name}": TrainConfig(algorithm="allreduce", allreduce_backend=name)
        for name in options.backends
    } | OVERLAPPED
    steps = {
        "Horovod's optimizer": rival_step(task, partial(methods.horovod, ranks), compute),
        **{name: driver_step(task, method, compute) for name, method in trained.items()},
        "DDP, buckets of 1/16": rival_step(task, partial(methods.data_parallel, bucket_cap_mb=bits / 2**27), compute),
    }
    candidates = [Candidate(name, step) for name, step in steps.items()]
    timings = measure(ranks, candidates, options.seconds, STEPS_PER_TURN * (compute + exchange))
    if ranks.rank == 0:
        print(f"computation {1e3 * compute:.0f} ms, allreduce at the links' bandwidth {1e3 * exchange:.0f} ms")
        print(f"{'':30}{'ms':>7}{'/ Horovod':>11}{'/ limit':>9}{'modeled ms':>12}{'/ modeled':>11}")
        for timing in timings:
            ratio = timing.ratio(timings[0])
            line = f"{timing.name:30}{1e3 * timing.median:7.0f}{ratio:11.2f}{timing.median / limit:9.2f}"
            if timing.name in trained:
                modeled = modeled_step(trained[timing.name], bits // 32, compute, options.mbit)
                line += f"{1e3 * modeled:12.0f}{timing.median / modeled:11.2f}"
            print(line)
        print(f"{'physical limit':30}{1e3 * limit:7.0f}{limit / timings[0].median:11.2f}{1:9.2f}", flush=True)
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
