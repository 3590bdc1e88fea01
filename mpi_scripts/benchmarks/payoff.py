"""Compare the line that says whether 4 bits pay with real steps in both formats.

    python mpi_scripts/benchmarks/slow_hosts.py --hosts 2 --mbit 1000 python mpi_scripts/benchmarks/payoff.py

Each layer sleeps in its backward pass, as the host of a GPU would.
"""

from __future__ import annotations

import argparse
import time

import torch
import torch.distributed as dist
from torch import nn

import hvd_gossip.torch as hvd
from hvd_gossip.bench import methods
from hvd_gossip.comm.runtime import world
from hvd_gossip.ddp import Int4State, int4_hook
from hvd_gossip.mean_gradients.payoff import MEASURED_STEP
from hvd_gossip.utils.allocator import keep_freed_memory

LAYERS = 10
TIMED_STEPS = 12
METHODS = ("auto", "bf16", "int4_hook", "bf16_hook")


def time_steps(method: str, width: int, seconds: float) -> float:
    """Return the mean seconds of the steps after the line."""
    torch.manual_seed(0)
    layers = [nn.Linear(width, width) for _ in range(LAYERS)]
    for layer in layers:
        layer.weight.register_hook(lambda _: time.sleep(seconds / LAYERS))
    model: nn.Module = nn.Sequential(*layers)
    optimizer: torch.optim.Optimizer = torch.optim.SGD(model.parameters(), 0.01)
    if method.endswith("hook"):
        model = ddp = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=max(1, 8 * width**2 >> 20))
        ddp.register_comm_hook(*((Int4State(), int4_hook) if method == "int4_hook" else (None, methods.bf16_hook)))
    else:
        optimizer = hvd.DistributedOptimizer(optimizer, compression=method)
    ends = []
    for _ in range(MEASURED_STEP + 2 + TIMED_STEPS):
        optimizer.zero_grad()
        model(torch.randn(4, width)).square().mean().backward()
        optimizer.step()
        ends.append(time.perf_counter())
    return (ends[-1] - ends[-1 - TIMED_STEPS]) / TIMED_STEPS


def main() -> None:
    """Print the step of each method after the lines that it logs."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--width", type=int, default=640)
    parser.add_argument("--seconds", type=float, default=0.03, help="that a backward pass sleeps")
    arguments = parser.parse_args()
    hvd.init()
    methods.start_gloo(world.current())
    keep_freed_memory()
    for method in METHODS:
        seconds = time_steps(method, arguments.width, arguments.seconds)
        if hvd.rank() == 0:
            print(f"{method}: a step takes {1000 * seconds:.1f} ms", flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
