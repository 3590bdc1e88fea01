"""Time a training step of sharded replicas beside PyTorch's HSDP, or measure the memory that they add to FSDP.

python mpi_scripts/benchmarks/slow_hosts.py --ranks_per_host 2 python mpi_scripts/benchmarks/sharded_step.py
python mpi_scripts/benchmarks/slow_hosts.py --ranks_per_host 2 --mbit 10000 \
    python mpi_scripts/benchmarks/sharded_step.py --memory
"""

from __future__ import annotations

import argparse
import ctypes
import gc
from collections.abc import Callable
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard

import hvd_gossip.torch as hvd
from hvd_gossip.bench import methods
from hvd_gossip.bench.measure import Candidate, measure
from hvd_gossip.bench.methods import allow_late_steps
from hvd_gossip.comm.runtime import world

HSDP, DEFAULT, GOSSIP, ALONE = "HSDP", "default", "gossip", "FSDP alone"
METHODS: dict[str, methods.Method] = {
    HSDP: methods.alone,
    DEFAULT: methods.default,
    GOSSIP: partial(methods.gossip, algorithm="gossip:tolerance=1e9"),
    ALONE: methods.alone,
}
BATCH_SIZE = 8
M_MMAP_THRESHOLD = -3
"""The option of glibc for the size from which freed memory goes back to the system at once."""


class Run:
    """Trains an MLP in which each layer is an FSDP unit.

    Attributes:
        model_bytes: the size of the whole model.
    """

    def __init__(self, name: str, mesh: DeviceMesh, width: int, layers: int) -> None:
        torch.manual_seed(0)
        model = nn.Sequential(*(nn.Sequential(nn.Linear(width, width), nn.Tanh()) for _ in range(layers)))
        self.model_bytes = sum(parameter.nbytes for parameter in model.parameters())
        for unit in (*model, model):
            fully_shard(unit, mesh=mesh if name == HSDP else mesh["shard"])
        self._training = METHODS[name](model, partial(torch.optim.AdamW, lr=1e-4))
        self.optimizer = self._training.optimizer
        self._width = width
        self._generator = torch.Generator().manual_seed(hvd.rank())

    def step(self) -> None:
        """Take a step on a new batch; a fixed batch for each rank would be non-IID data."""
        batch = torch.randn(BATCH_SIZE, self._width, generator=self._generator)
        self._training.step(nn.functional.mse_loss, batch, batch)


def say(line: str) -> None:
    """Print on rank 0."""
    if hvd.rank() == 0:
        print(line.rstrip(), flush=True)


def sent_by_host() -> int:
    """Return the bytes that have left this host, as Linux counts them."""
    rows = (line.split(":") for line in Path("/proc/net/dev").read_text().splitlines()[2:])
    return sum(int(counters.split()[8]) for name, counters in rows if name.strip() != "lo")


def bytes_on_link(step: Callable[[], None], steps: int = 4) -> float:
    """Return the bytes that the busiest host sends in a step, including the headers of packets."""
    ranks = world.current()
    ranks.barrier("begin to count bytes")
    before = sent_by_host()
    ranks.barrier("begin the counted steps")
    for _ in range(steps):
        step()
    ranks.barrier("end the counted steps")
    return max(ranks.allgather(sent_by_host() - before)) / steps


def report_times(mesh: DeviceMesh, width: int, layers: int, seconds: float, mbit: float) -> None:
    """Print the time of each method's step, its ratio to HSDP's, and what it sends."""
    runs = {name: Run(name, mesh, width, layers) for name in METHODS}
    for run in runs.values():
        run.step()
        allow_late_steps(run.optimizer)
        run.step()
    candidates = [Candidate(name, run.step) for name, run in runs.items()]
    # A turn has several steps, so that late ones can overlap with the next.
    timings = measure(world.current(), candidates, seconds, seconds / 20, 3)
    replicas, shards = mesh.shape
    size = runs[HSDP].model_bytes
    say(f"{replicas} replicas of {shards} ranks, {size / 1e6:.2f} MB of parameters, {len(timings[0].seconds)} turns")
    say(f"{'':17}{'step':>10}{'of HSDP':>9}{'sent by a host':>16}")
    for run, timing in zip(runs.values(), timings, strict=True):
        sent = bytes_on_link(run.step)
        ratio = timing.ratio(timings[0])
        say(f"{timing.name:17}{1e3 * timing.median:7.1f} ms{ratio:9.2f}{sent / 1e6:13.2f} MB")
    payload = 2 * size * (replicas - 1) / replicas
    say(f"{HSDP} must send {payload / 1e6:.2f} MB, which takes {8e-3 * payload / mbit:.0f} ms at {mbit:g} Mbit/s")


def resident(field: str) -> int:
    """Return the current ("VmRSS") or the largest ("VmHWM") resident memory of this process in bytes."""
    status = dict(line.split(":", 1) for line in Path("/proc/self/status").read_text().splitlines())
    return 1024 * int(status[field].split()[0])


def report_memory(mesh: DeviceMesh, width: int, layers: int, steps: int = 6) -> None:
    """Print the resident memory that each method needs on a rank, in copies of the rank's shard."""
    libc = ctypes.CDLL(None)
    libc.mallopt(M_MMAP_THRESHOLD, 1 << 16)
    # A small model loads the code first. All runs are kept, so that none frees memory while another is measured.
    runs = [Run(name, mesh, 16, 2) for name in (ALONE, DEFAULT, GOSSIP)]
    for run in runs * steps:
        run.step()
    copies = {}
    for name in (ALONE, DEFAULT, GOSSIP):
        gc.collect()
        libc.malloc_trim(0)
        before = resident("VmRSS")
        run = Run(name, mesh, width, layers)
        runs.append(run)
        # This resets the peak, which would otherwise include the whole model before it is sharded.
        Path("/proc/self/clear_refs").write_text("5")
        for _ in range(steps):
            run.step()
        peak = resident("VmHWM")
        libc.malloc_trim(0)
        shard = run.model_bytes / mesh["shard"].size()
        used = (torch.tensor([resident("VmRSS"), peak]) - before) / shard
        copies[name] = torch.stack(world.current().allgather(used))
    say(f"Resident memory in copies of a shard of {shard / 1e6:.1f} MB, the maximum over all ranks")
    say(f"{'':17}{'steady':>8}{'peak':>8}{'extra steady':>14}{'extra peak':>12}")
    for name, used in copies.items():
        total = used.amax(dim=0)
        extra = (used - copies[ALONE]).amax(dim=0)
        say(f"{name:17}{total[0]:8.2f}{total[1]:8.2f}{extra[0]:14.2f}{extra[1]:12.2f}")


def main() -> None:
    """Run the measurement that the options ask for."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--memory", action="store_true", help="measure memory instead of time")
    parser.add_argument("--width", type=int, help="of each layer (default: 512, or 1024 with --memory)")
    parser.add_argument("--layers", type=int, help="the number of FSDP units (default: 4, or 16 with --memory)")
    parser.add_argument("--shard_size", type=int, help="ranks per replica (default: the ranks of a host)")
    parser.add_argument("--seconds", type=float, default=30.0, help="for the timed steps of all methods together")
    parser.add_argument("--mbit", type=float, default=100.0, help="the bandwidth that slow_hosts.py was given")
    options = parser.parse_args()
    hvd.init()
    torch.set_num_threads(1)
    mesh = hvd.init_device_mesh(options.shard_size, "cpu")
    if min(mesh.shape) == 1:
        raise SystemExit("This benchmark needs several replicas of several ranks. On one host, pass --shard_size.")
    if options.memory:
        report_memory(mesh, options.width or 1024, options.layers or 16)
    else:
        report_times(mesh, options.width or 512, options.layers or 4, options.seconds, options.mbit)
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
