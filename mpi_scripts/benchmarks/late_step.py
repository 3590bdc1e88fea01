"""Time a late step of gossip beside the 4-bit mean and DistributedDataParallel, on links that are slow even for 4 bits.

    python mpi_scripts/benchmarks/slow_hosts.py --mbit 20 python mpi_scripts/benchmarks/late_step.py --mbit 20

The layers of a deep model sleep, as the host of a GPU would.
"""

from __future__ import annotations

import argparse
import itertools
import time
from functools import partial

import torch
from baseline_step import BATCH_SIZE, PAYLOAD, deep_model
from torch import nn

import hvd_gossip.torch as hvd
from hvd_gossip.bench import methods
from hvd_gossip.bench.pacing import Pacer
from hvd_gossip.comm.runtime import world
from hvd_gossip.compression.four_bits import BLOCK, BLOCK_BYTES

UNTIMED_STEPS = 4
METHODS: dict[str, methods.Method] = {
    "no communication": methods.alone,
    "gossip, late steps": partial(methods.gossip, algorithm="gossip:tolerance=1e9"),
    "4-bit mean": methods.default,
    "DDP, PowerSGD of rank 4": partial(methods.power_sgd, rank=4),
}


def time_steps(method: methods.Method, model: nn.Module, width: int, compute: float, steps: int) -> float:
    """Return the mean seconds of a step with AdamW."""
    pacer = Pacer(model, itertools.repeat(compute))
    training = method(model, partial(torch.optim.AdamW, lr=1e-4, fused=True))
    batch = torch.randn(2, BATCH_SIZE, width, generator=torch.Generator().manual_seed(hvd.rank()))
    start = 0.0
    for step in range(UNTIMED_STEPS + steps):
        if step == 1:
            methods.allow_late_steps(training.optimizer)
        if step == UNTIMED_STEPS:
            start = time.perf_counter()
        pacer.begin_step()
        training.step(nn.functional.mse_loss, *batch)
    seconds = (time.perf_counter() - start) / steps
    training.finish()
    return max(world.current().allgather(seconds))


def main() -> None:
    """Print the time of each method's step, and its ratio to the computation."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mbit", type=float, required=True, help="bandwidth of each link")
    parser.add_argument("--layers", type=int, default=48)
    parser.add_argument("--width", type=int, default=160)
    parser.add_argument("--link", type=float, default=0.8, help="time of the 4-bit exchange, in computations")
    parser.add_argument("--steps", type=int, default=16)
    options = parser.parse_args()
    hvd.init()
    ranks = world.current()
    if ranks.size == 1 or not methods.start_gloo(ranks):
        raise SystemExit("This benchmark needs several ranks and Gloo.")
    build = partial(deep_model, options.layers, options.width)
    bits = 8 * sum(parameter.numel() for parameter in build().parameters()) * BLOCK_BYTES / BLOCK
    exchange = 2 * (ranks.size - 1) / ranks.size * bits / (PAYLOAD * options.mbit * 1e6)
    compute = exchange / options.link
    for name, method in METHODS.items():
        torch.manual_seed(0)
        seconds = time_steps(method, build(), options.width, compute, options.steps)
        if ranks.rank == 0:
            print(f"{name:25}{1e3 * seconds:6.0f} ms, {seconds / compute:.2f} of the computation", flush=True)
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
