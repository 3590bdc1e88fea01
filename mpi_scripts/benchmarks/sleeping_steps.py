"""Time the steps of the default on slow links, beside DistributedDataParallel and the limit of any synchronous method.

python mpi_scripts/benchmarks/slow_hosts.py --hosts 16 --mbit 10 python mpi_scripts/benchmarks/sleeping_steps.py

The computation is a sleep, so that many hosts fit on few cores. A third of it is the forward pass, and the rest is
spread over the backward pass of four layers with 62,000 parameters. All methods get the same step times.
"""

from __future__ import annotations

import argparse
import time
from functools import partial

import numpy as np
import torch
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks

import hvd_gossip.torch as hvd
from hvd_gossip.bench import methods
from hvd_gossip.comm.runtime import world

LAYERS = 4
WIDTH = 124
UNTIMED_STEPS = 3
BARRIER = "barrier"
FP16 = partial(methods.data_parallel, hook=default_hooks.fp16_compress_hook)
METHODS: dict[str, methods.Method] = {
    BARRIER: methods.alone,
    "fp16": FP16,
    "fp16_2": partial(FP16, bucket_cap_mb=0.115),
    "fp16_4": partial(FP16, bucket_cap_mb=0.057),
    "default": methods.default,
    "gossip": methods.gossip,
}
"""A number is that of DDP's buckets, of which it has only one by default."""


class SleepingModel(nn.Module):
    """Linear layers whose passes together take `seconds`."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS))
        self.seconds = 0.0

    def forward(self, x: Tensor) -> Tensor:
        time.sleep(self.seconds / 3)
        for layer in self.layers:
            x = layer(x)
            x.register_hook(lambda _: time.sleep(2 * self.seconds / 3 / LAYERS))
        return x


def time_step(name: str, durations: np.ndarray) -> float:
    """Return the mean seconds of a step, given how long this rank computes in each."""
    torch.manual_seed(0)
    model = SleepingModel()
    training = METHODS[name](model, partial(torch.optim.SGD, lr=0.01))
    torch.manual_seed(hvd.rank())
    ranks = world.current()
    start = 0.0
    for step, seconds in enumerate(durations):
        if step == UNTIMED_STEPS:
            ranks.barrier()
            start = time.perf_counter()
        model.seconds = seconds
        training.step(nn.functional.mse_loss, *torch.randn(2, 4, WIDTH))
        if name == BARRIER:
            ranks.barrier()
    training.finish()
    return float(np.mean(ranks.allgather(time.perf_counter() - start))) / (len(durations) - UNTIMED_STEPS)


def main() -> None:
    """Print the time of each method's step, and its ratios to the barrier and to the fastest DDP."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--milliseconds", type=float, default=400, help="of the computation")
    parser.add_argument("--spread", type=float, default=0.02, help="the standard deviation of its logarithm")
    parser.add_argument("--steps", type=int, default=20)
    parser.add_argument("--methods", nargs="+", choices=list(METHODS), default=list(METHODS))
    options = parser.parse_args()
    hvd.init()
    torch.set_num_threads(1)
    if hvd.size() == 1 or not methods.start_gloo(world.current()):
        raise SystemExit("this benchmark needs several ranks and Gloo")
    generator = np.random.default_rng(hvd.rank())
    factors = generator.lognormal(-(options.spread**2) / 2, options.spread, UNTIMED_STEPS + options.steps)
    names = dict.fromkeys([BARRIER, *options.methods])
    seconds = {name: time_step(name, factors * options.milliseconds / 1e3) for name in names}
    rival = min((value for name, value in seconds.items() if name.startswith("fp16")), default=np.nan)
    for name, value in seconds.items() if hvd.rank() == 0 else ():
        print(
            f"{name:8} {1e3 * value:6.0f} ms, {value / seconds[BARRIER]:.3f} of the barrier, {value / rival:.3f} of DDP"
        )


if __name__ == "__main__":
    main()
