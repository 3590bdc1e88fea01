"""Timings beside PyTorch's own methods. They mean something only while nothing else uses the GPUs."""

from __future__ import annotations

import copy
import itertools
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

import hvd_gossip.torch as hvd
from gpu_checks import events
from gpu_checks.ranks import Setup, Verdict, restart
from gpu_checks.training import SGD, STEPS
from hvd_gossip.bench import methods
from hvd_gossip.bench.measure import Candidate, measure
from hvd_gossip.comm.runtime import world as worlds
from hvd_gossip.comm.transport.default_group import start_default_group
from hvd_gossip.compression.fingerprints import checksums
from hvd_gossip.ddp import Int4State, int4_hook
from hvd_gossip.models import resnet20
from hvd_gossip.sim import Simulator
from hvd_gossip.train.backends import device as devices
from hvd_gossip.train.backends.computation import autocast, choose_precision, store_channels_last
from hvd_gossip.utils import accelerator


def race(title: str, runs: dict[str, Callable[[], object]], like: Tensor) -> None:
    """Time candidates in turns, and print their ratios to the first."""
    # A wait after every run would hide the cost of a candidate that makes the host wait.
    candidates = [Candidate(name, run, wait=partial(accelerator.wait, like)) for name, run in runs.items()]
    if like.is_cuda:
        timings = measure(worlds.current(), candidates, seconds=10, turn_seconds=0.2)
    else:
        timings = measure(worlds.current(), candidates, seconds=0)
    events.send("note", f"{title}: {timings[0].name} takes {1e3 * timings[0].median:.3g} ms")
    for timing in timings[1:]:
        ratio = timing.ratio(timings[0])
        events.send("verdict", compare(ratio), f"{title}, {timing.name}: {ratio:.2f} of {timings[0].name}")


def compare(ratio: float) -> str:
    """Return the verdict on a ratio of times."""
    return "FASTER" if ratio < 0.95 else "SLOWER" if ratio > 1.05 else "EQUAL"


def exchange(x: Tensor, **options: Any) -> Callable[[], None]:
    """Return one average of a vector after the other, without a step around it."""
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([nn.Parameter(x.clone())]), **options)
    rounds = itertools.count()

    def run() -> None:
        optimizer.gossip.mixer.set_round(next(rounds), 0)
        optimizer.gossip.mixer.mix(optimizer.gossip.engine.buffers)

    return run


def exchanges(setup: Setup) -> list[Verdict]:
    """Time exchanges beside the backend's allreduce."""
    backend = setup.transport
    start_default_group(setup.world, backend)
    like = torch.zeros(1, device=setup.device)
    one_peer = partial(exchange, graph="one_peer_exponential")
    for megabytes in (1, 200) if like.is_cuda else (1,):
        x = like.new_zeros(megabytes * 250_000)
        runs = {
            f"{backend}'s allreduce": partial(dist.all_reduce, x),
            "graph auto": exchange(x, algorithm="dpsgd", transport=backend),
        }
        runs["one peer"] = one_peer(x, transport=backend)
        runs["one peer, bf16"] = one_peer(x, transport=backend, compression=hvd.Compression.bf16)
        race(f"{megabytes} MB", runs | {"one peer by MPI": one_peer(x, transport="mpi")}, like)
    return []


def cost_of_steps(way: methods.Method, device: torch.device, uses_ddp: bool, backend: str) -> tuple[float, str, bool]:
    """Return the seconds of a step with AdamW, its memory in words, and whether replicas are equal.

    The method runs alone, so that all memory is its own, and no other communicator keeps it from overlapping.
    """
    restart()
    if uses_ddp:
        start_default_group(worlds.current(), backend)
    width = 2048 if device.type == "cuda" else 128
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Sequential(nn.Linear(width, width), nn.Tanh()) for _ in range(16))).to(device)
    batch = torch.randn(width, width, generator=torch.Generator().manual_seed(hvd.rank())).to(device)
    training = way(model, partial(torch.optim.AdamW, lr=1e-4))
    step = partial(training.step, nn.functional.mse_loss, batch, batch)
    for _ in range(STEPS):
        step()
    if batch.is_cuda:
        torch.cuda.reset_peak_memory_stats()
    candidate = Candidate("step", step, wait=partial(accelerator.wait, batch))
    (timing,) = measure(worlds.current(), [candidate], seconds=3 * batch.is_cuda)
    memory = "no peak memory on a CPU"
    if batch.is_cuda:
        copies = torch.cuda.max_memory_allocated() / sum(parameter.nbytes for parameter in model.parameters())
        free, total = torch.cuda.mem_get_info()
        outside = (total - free - torch.cuda.memory_reserved()) / 1e6
        memory = f"peak memory {copies:.2f} copies of the model, and {outside:.0f} MB outside of PyTorch's allocator"
    training.finish()
    are_equal = worlds.current().is_same(checksums(model.parameters()), "compare its parameters")
    if uses_ddp:
        dist.destroy_process_group()
    return timing.median, memory, are_equal


def steps(setup: Setup) -> Iterator[Verdict]:
    """Report the time and the peak memory of steps with AdamW, beside DistributedDataParallel with its bf16 hook."""
    backend = setup.transport
    gossip = partial(methods.gossip, transport=backend)
    with_ddp: dict[str, methods.Method] = {
        "DDP with its bf16 hook": partial(methods.data_parallel, hook=methods.bf16_hook),
        "DDP": methods.data_parallel,
        "DDP with int4_hook": partial(methods.data_parallel, hook=int4_hook, state=Int4State(compression="int4")),
    }
    equal: dict[str, methods.Method] = {
        "default": partial(methods.default, transport=backend),
        "default, int4": partial(methods.default, transport=backend, compression="int4"),
    }
    others: dict[str, methods.Method] = {
        "no communication": methods.alone,
        "gossip on a ring": partial(gossip, graph="ring"),
        "gossip, int4": partial(gossip, algorithm="gossip:delay=true", compression="int4"),
    }
    ways = with_ddp | equal | others
    rival, *_ = ways
    rival_seconds = None
    for name in list(ways):
        # The hook's state must not outlive its run.
        seconds, memory, are_equal = cost_of_steps(ways.pop(name), setup.device, name in with_ddp, backend)
        rival_seconds = rival_seconds or seconds
        ratio = seconds / rival_seconds
        events.send("verdict", compare(ratio), f"{name}: {1e3 * seconds:.3g} ms, {ratio:.2f} of {rival}, {memory}")
        if name not in others:
            yield Verdict(f"equal replicas with {name}", are_equal, "by their checksums")


def simulation(setup: Setup) -> Iterator[Verdict]:
    """Compare the two ways to simulate ResNet-20 on CIFAR-10: all replicas under vmap, and one after another."""
    device = setup.device
    replicas, batch_size = (96, 9) if device.type == "cuda" else (4, 2)
    torch.manual_seed(0)
    images = torch.randn(replicas, batch_size, 3, 32, 32).to(device)
    batch = (images, torch.randint(10, (replicas, batch_size)).to(device))
    model = resnet20((3, 32, 32), 10).to(device)

    # In float64, rounding cannot decide on which side of a ReLU a value falls.
    exact = [Simulator(copy.deepcopy(model).double(), 4, SGD, graph="ring", chunk=chunk) for chunk in (None, 1)]
    for simulator in exact:
        simulator.step((images[:4].double(), batch[1][:4]))
    error = float((exact[0].buffers[0] - exact[1].buffers[0]).abs().max())
    yield Verdict("vmap gives the step of single replicas", error < 1e-9, f"error {error:.1e}")

    precision = choose_precision("auto", devices.capability(device), model, is_simulated=True)

    def loss(replica: nn.Module, inputs: Tensor, labels: Tensor) -> Tensor:
        with autocast(device, precision):
            return nn.functional.cross_entropy(replica(inputs.contiguous(memory_format=torch.channels_last)), labels)

    # These are the settings of `hvd-gossip simulate` for every precision but fp32.
    torch.set_float32_matmul_precision("high")
    torch.backends.cudnn.benchmark = True
    together = Simulator(copy.deepcopy(model), replicas, SGD, graph="ring")
    one_by_one = Simulator(store_channels_last(model), replicas, SGD, loss, graph="ring", chunk=1)
    runs: dict[str, Callable[[], object]] = {
        f"one by one in {precision} with channels last": partial(one_by_one.step, batch),
        "vmap": partial(together.step, batch),
    }
    race(f"simulation of {replicas} replicas", runs, images)
    obstacle = together.gradients.obstacle
    yield Verdict("the simulation keeps vmap", obstacle is None, obstacle or "in use")
