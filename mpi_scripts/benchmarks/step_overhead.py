"""Measure what each method adds to a step that the host bounds, as it does on a fast GPU.

    mpirun -n 2 python mpi_scripts/benchmarks/step_overhead.py [--tensors 1600] [--optimizer sgd]

The model has as many tensors as ResNet-50, and almost no arithmetic.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial

import torch
from torch import nn

import hvd_gossip.torch as hvd
from hvd_gossip.bench import methods
from hvd_gossip.bench.measure import Candidate, measure
from hvd_gossip.comm.runtime import world
from hvd_gossip.comm.transport import horovod

WIDTH = 64
WARMUP_STEPS = 100
"""By then, most steps of gossip are late."""
OPTIMIZERS = {
    "adamw": partial(torch.optim.AdamW, lr=1e-3, fused=True),
    "sgd": partial(torch.optim.SGD, lr=1e-2, momentum=0.9, fused=True),
}
METHODS: dict[str, methods.Method] = {
    "the mean, exact": methods.default,
    "the mean in 4 bits": partial(methods.default, compression="int4"),
    "allreduce over MPI": partial(methods.gossip, algorithm="allreduce", allreduce_backend="mpi"),
    "D-PSGD": partial(methods.gossip, graph="ring", algorithm="dpsgd"),
    "gossip on a graph": partial(methods.gossip, graph="ring"),
    "gossip, late in 4 bits": partial(methods.gossip, algorithm="gossip:delay=true,tolerance=1e9", compression="int4"),
}
SYNCHRONIZED = ("Horovod", "allreduce over MPI")
"""These follow Horovod's order of calls, in which a script averages before it clips."""


def build_step(name: str, method: methods.Method, tensors: int, optimizer_name: str) -> Callable[[], None]:
    """Return a step that has been warmed up. With AdamW, it clips the gradient."""
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.LayerNorm(WIDTH) for _ in range(tensors // 2)))
    training = method(model, OPTIMIZERS[optimizer_name])
    optimizer = training.optimizer
    clips = optimizer_name == "adamw"
    synchronizes = clips and name in SYNCHRONIZED
    torch.manual_seed(hvd.rank())

    def step() -> None:
        optimizer.zero_grad()
        outputs = training.forward(torch.randn(4, WIDTH))
        (outputs - 1).square().mean().backward()
        if synchronizes:
            optimizer.synchronize()
        if clips:
            nn.utils.clip_grad_norm_(model.parameters(), 1.0, foreach=True)
        with optimizer.skip_synchronize() if synchronizes else nullcontext():
            optimizer.step()

    for _ in range(WARMUP_STEPS):
        step()
    return step


def main() -> None:
    """Print the time that each method adds to a plain step."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tensors", type=int, default=160)
    parser.add_argument("--optimizer", choices=OPTIMIZERS, default="adamw")
    parser.add_argument("--seconds", type=float, default=20.0, help="of all timings together")
    options = parser.parse_args()
    hvd.init()
    ranks = world.current()
    if ranks.size == 1 or not methods.start_gloo(ranks):
        raise SystemExit("This benchmark needs several ranks and Gloo.")
    rounds = [{"DDP": methods.data_parallel} | METHODS]
    if horovod.installed():
        # Horovod's thread polls all the time, and would slow the other methods down.
        rounds.append({"Horovod": partial(methods.horovod, ranks)})
    model = (options.tensors, options.optimizer)
    plain = []
    added = {}
    for chosen in rounds:
        # The machine's speed may change between the rounds, so each has a plain step of its own.
        compared = {"plain": methods.alone} | chosen
        steps = [Candidate(name, build_step(name, method, *model)) for name, method in compared.items()]
        budget = options.seconds * len(steps) / (len(rounds) + sum(map(len, rounds)))
        seconds = {timing.name: timing.median for timing in measure(ranks, steps, budget, 0.15)}
        del steps
        plain.append(seconds.pop("plain"))
        added |= {name: total - plain[-1] for name, total in seconds.items()}
    if ranks.rank:
        return
    print(f"{options.tensors} tensors, {options.optimizer}: a plain step takes {1e3 * plain[0]:.1f} ms")
    print(f"{'method':22} {'ms added':>9} {'of DDP':>7}")
    for name, extra in added.items():
        print(f"{name:22} {1e3 * extra:9.1f} {extra / added['DDP']:7.2f}")


if __name__ == "__main__":
    main()
