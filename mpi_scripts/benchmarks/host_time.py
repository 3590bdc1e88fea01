"""Measure the CPU time that averaging adds to a whole step on a GPU's host, with its hooks, copies, checks and votes.

    python mpi_scripts/benchmarks/host_time.py [--baseline CHECKOUT]

Kernels, CUDA events and transfers cost nothing here, and waits for other ranks are left out, so these are lower bounds.
Tensors and buckets are 1,024 times shorter than the models' own. NCCL's calls go through PyTorch's dispatcher to its
fake backend. The script needs Triton, and starts its own ranks.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import subprocess
import sys
import threading
import time
import warnings
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock, patch

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import FakeProcessGroup
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook
from torch.testing._internal.distributed.fake_pg import FakeStore

import hvd_gossip.torch as hvd
from hvd_gossip.bench.methods import allow_late_steps
from hvd_gossip.comm.runtime import mpi as MPI, stall, world as worlds
from hvd_gossip.comm.transport import batches, choice, messages, script_group, subgroups, torch_group
from hvd_gossip.comm.transport.batches import BatchBackend
from hvd_gossip.comm.transport.dist_graph import DistGraphs
from hvd_gossip.comm.transport.routes import Routes, direct_transport
from hvd_gossip.compression import four_bits
from hvd_gossip.ddp import int4_hook, state as hooks
from hvd_gossip.graphs import ring_lattice
from hvd_gossip.mean_gradients import buckets, exchange, reducer, rounds
from hvd_gossip.mixing.kernels.segments import Kernels
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.models.resnet50 import resnet50
from hvd_gossip.torch.engine.mean import engine
from hvd_gossip.utils.torch_internals import register_backend

LAYER = [(2048, 2048), (256, 2048), (256, 2048), (2048, 2048), *[(5632, 2048)] * 3, (2048,), (2048,)]
SHAPES = [(32000, 2048), *LAYER * 22, (2048,), (32000, 2048)]
"""Those of TinyLlama, which has 1.1 billion parameters."""
GPT2_LAYER = [768 * factor for factor in (1, 1, 3 * 768, 3, 768, 1, 1, 1, 4 * 768, 4, 4 * 768, 1)]
CPU = torch.device("cpu")
SHRINKING = 1024
WARMUP_STEPS = 6
TIMED_STEPS = 10
KERNEL_MODULES = [
    "compression.four_bits.gpu",
    "compression.few_bits.gpu",
    "mixing.kernels.gpu_updates",
    "mixing.kernels.gpu_windows",
]
DECENTRALIZED: dict[str, dict[str, Any]] = {
    "late steps of gossip": {"algorithm": "gossip:tolerance=1e9"},
    "dpsgd on a ring": {"graph": "ring"},
}
RANKS = {"mean": 2, "decentralized": 8, "lattice": 1}
"""The exchanges of the mean and of a lattice can pretend any number of peers. The other methods need real ranks."""
LATTICE_NODES = [rank - rank % 6 for rank in range(1008)]
LATTICE_DEGREES = (112, 16)


def nothing(*_: object) -> None:
    """Stand for work that takes no time."""


def fake_group(store: Any, rank: int, size: int, *_: object) -> Any:
    """Return a process group that moves no values."""
    group = dist.ProcessGroup(store, rank, size)
    register_backend(group, "custom", CPU, FakeProcessGroup._create_internal(rank, size))
    methods = {name: getattr(group, name) for name in ("rank", "size", "send", "recv", "shutdown")}
    # The fake backend's other collectives would copy. This one only receives the same tensors.
    call = group.allreduce_coalesced
    methods["alltoall"] = lambda received, sent: call(received + sent)
    methods["allgather"] = lambda received, sent: call(received[0] + sent)
    methods["reduce_scatter"] = lambda received, sent: call(received + sent[0])
    methods["_allgather_base"] = methods["_reduce_scatter_base"] = lambda *tensors: call(list(tensors))
    return SimpleNamespace(allreduce=group.allreduce, **methods)


def replace(stack: ExitStack, *replacements: tuple[object, str, object]) -> None:
    """Set attributes until the stack is closed."""
    for owner, name, replacement in replacements:
        stack.enter_context(patch.object(owner, name, replacement))


def stub_out_nccl(stack: ExitStack) -> None:
    """Let the package's own process groups move no values."""
    replace(
        stack,
        (subgroups, "connect_nccl", fake_group),
        (torch_group, "connect_nccl", fake_group),
        (torch_group, "rendezvous", lambda _, connect: connect(dist.HashStore())),
        (torch_group, "start_batch", nothing),
        (torch_group, "end_batch", lambda *_: SimpleNamespace(wait=nothing)),
        (torch_group.TorchGroup, "_try_out", nothing),
    )


def stub_out(stack: ExitStack, size: int) -> None:
    """Let this process be rank 0 of so many, without kernels and without peers."""
    dist.init_process_group("fake", rank=0, world_size=size, store=FakeStore())
    stack.callback(dist.destroy_process_group)
    stub_out_nccl(stack)
    kernels = SimpleNamespace(pack=nothing, add_up=nothing, unpack=nothing)
    replace(
        stack,
        (four_bits.KERNELS, "triton", lambda *_: kernels),
        (exchange, "sum_of_rows", lambda rows, _: rows[0]),
        (dist, "get_backend_config", lambda _: "cpu:nccl"),
        (script_group, "store_and_timeout", lambda *_: (dist.HashStore(), None)),
        (script_group.ScriptGroup, "allgather", lambda _, value: [value]),
    )


def create_network(method: str, nodes: list[int], has_collectives: bool) -> exchange.Network:
    """Return the network of the "hook" or of the "optimizer"."""
    comm = SimpleNamespace(
        Get_rank=lambda: 0,
        Get_size=lambda: 1,
        Send_init=lambda row, *_: MPI.COMM_SELF.Send_init(row, 0),
        Recv_init=lambda row, *_: MPI.COMM_SELF.Recv_init(row, 0),
    )
    world = MagicMock(rank=0, size=len(nodes), local_size=1, duplicate=lambda: comm, allgather=lambda value: [value])
    group: torch_group.TorchGroup | script_group.ScriptGroup
    if method == "hook":
        group = script_group.ScriptGroup(None, CPU)
    else:
        group = torch_group.TorchGroup(world, "nccl", torch.empty(0))
    if not has_collectives:
        group.subgroups = None
    return exchange.Network(0, nodes, "auto", BatchBackend(group), Traffic())


class Clock:
    """Counts the CPU time of the main thread and of the exchange thread, without their waits for other ranks.

    Attributes:
        marks: When the main thread has first waited for the GPU in this step, and when it has begun the update.
    """

    def __init__(self, stack: ExitStack) -> None:
        self._waited = defaultdict[int, float](float)
        self.in_thread = 0.0
        self.marks: dict[str, float] = {}
        poll = stall._poll
        run = rounds.Rounds._run_in_thread
        tolist = torch.Tensor.tolist

        def timed_poll(*arguments: Any) -> float:
            begin = self.now()
            result = poll(*arguments)
            self._waited[threading.get_ident()] += self.now() - begin
            return result

        def timed_run(*arguments: Any) -> Any:
            begin = self.now()
            result = run(*arguments)
            self.in_thread += self.now() - begin
            return result

        def marked_tolist(tensor: torch.Tensor) -> Any:
            self.mark("wait")
            return tolist(tensor)

        replace(
            stack,
            (stall, "_poll", timed_poll),
            (rounds.Rounds, "_run_in_thread", timed_run),
            (torch.Tensor, "tolist", marked_tolist),
        )

    def now(self) -> float:
        """Return the calling thread's time in ms."""
        return 1000 * time.thread_time() - self._waited[threading.get_ident()]

    def mark(self, name: str) -> None:
        """Note the first time that something happens in a step."""
        self.marks.setdefault(name, self.now())

    def time_steps(self, model: torch.nn.Module, optimizer: Any, clips: bool = False) -> tuple[float, float]:
        """Return the median ms of a backward pass and a step, and of their part from the wait to the update."""
        totals = []
        idle = []
        for _ in range(WARMUP_STEPS + TIMED_STEPS):
            optimizer.zero_grad()
            loss = model(None)
            self.in_thread = 0.0
            self.marks.clear()
            begin = self.now()
            loss.backward()
            if clips:
                torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            totals.append(self.now() - begin + self.in_thread)
            idle.append(self.marks.get("update", math.nan) - self.marks.get("wait", math.nan))
        return median(totals[WARMUP_STEPS:]), median(idle[WARMUP_STEPS:])


class Model(torch.nn.Module):
    """Has a short tensor for each parameter of a real model."""

    def __init__(self, lengths: list[int]) -> None:
        super().__init__()
        self.tensors = torch.nn.ParameterList(torch.ones(max(1, length // SHRINKING // 16) * 16) for length in lengths)

    def forward(self, _: None) -> torch.Tensor:
        """Return a loss whose gradients arrive in the reverse order of the parameters."""
        return sum((tensor.sum() for tensor in self.tensors), torch.zeros(()))


class NoUpdate(torch.optim.SGD):
    """Only notes when its update would begin."""

    clock: Clock

    def step(self, closure: Any = None) -> Any:
        """Note the time."""
        self.clock.mark("update")


def model_lengths() -> dict[str, list[int]]:
    """Return the lengths of each model's parameters."""
    with torch.device("meta"):
        resnet = [parameter.numel() for parameter in resnet50((3, 224, 224), 1000).parameters()]
    gpt2 = [50257 * 768, 1024 * 768, *GPT2_LAYER * 12, 768, 768]
    return {"ResNet-50": resnet, "GPT-2": gpt2, "1.1B": list(map(math.prod, SHAPES))}


def pretend_gpu(stack: ExitStack) -> None:
    """Take the code paths of a GPU, up to the launch of each kernel, with short buckets and chunks."""
    # An older release may lack a module.
    names = filter(find_spec, [f"hvd_gossip.{name}" for name in KERNEL_MODULES])
    modules = {name: import_module(name) for name in names}
    replace(stack, *[(module, "launch", lambda *_, **__: None) for module in modules.values()])
    replace(
        stack,
        (Kernels, "triton", lambda self, *_: modules[self._module]),
        (four_bits.KERNELS, "triton", lambda *_: modules[four_bits.KERNELS._module]),
        (torch.Tensor, "is_cpu", False),
        (buckets, "MIN_BUCKET_LENGTH", four_bits.BLOCK),
        # An older release has this constant elsewhere.
        (sys.modules.get("hvd_gossip.comm.transport.staged_mean", exchange), "ALIGNED_BLOCKS", 1),
    )
    limits = [
        (buckets, "MAX_BUCKET_LENGTH"),
        (hooks, "PIECE_LENGTH"),
        (batches, "CHUNK_BYTES"),
        (messages, "MAX_RECEIVED_BYTES"),
    ]
    for module, name in limits:
        # An older release may lack a limit.
        if hasattr(module, name):
            replace(stack, (module, name, getattr(module, name) // SHRINKING))


def pretend_peers(stack: ExitStack, nodes: list[int]) -> None:
    """Let the optimizer and the hook exchange their gradients as rank 0 of these nodes."""

    def rank_network(*_: object) -> Any:
        network: Any = create_network("optimizer", nodes, has_collectives=True)
        network.group = network.backend._group
        network.graphs = SimpleNamespace(free=nothing)
        return network

    def start_allreduce(_: object, values: torch.Tensor, op: Any) -> Any:
        return dist.all_reduce(values, op, async_op=True).get_future().then(lambda _: values)

    stub_out(stack, len(nodes))
    replace(
        stack,
        (engine, "RankNetwork", rank_network),
        (hooks, "Network", lambda *_: create_network("hook", nodes, has_collectives=True)),
        (script_group.ScriptGroup, "start_allreduce", start_allreduce),
        (torch_group, "start_barrier", lambda _: MPI.COMM_SELF.Ibarrier()),
        (rounds, "is_only_group", lambda _: True),
        # Nothing arrives, so the means are whatever the memory has held.
        (reducer, "first_tag", lambda _: 1),
        (hooks, "all_finite", lambda _: True),
    )


def time_means(clock: Clock, lengths: list[int], layouts: list[str]) -> Iterator[tuple[str, float]]:
    """Yield the added ms of the optimizer's mean, of the hook and of DDP."""
    plain = Model(lengths)
    for layout in layouts:
        count, gpus = map(int, layout.split("x"))
        with ExitStack() as stack:
            pretend_peers(stack, [rank - rank % gpus for rank in range(count * gpus)])
            pretend_gpu(stack)
            base, _ = clock.time_steps(plain, NoUpdate(plain.parameters()))
            for clips in (False, True) if count == 1 else (False,):
                model = Model(lengths)
                optimizer = hvd.DistributedOptimizer(NoUpdate(model.parameters()), transport="mpi")
                total, idle = clock.time_steps(model, optimizer, clips)
                if not clips:
                    yield f"mean, {layout}", total - base
                yield f"mean, {layout}, after the wait{', clipping' * clips}", idle
            wrappers: dict[str, Any] = {f"hook, {layout}": (hooks.Int4State(), int4_hook), "DDP": (None, noop_hook)}
            for name, hook in wrappers.items():
                ddp = torch.nn.parallel.DistributedDataParallel(
                    Model(lengths), bucket_cap_mb=25 / SHRINKING, init_sync=False
                )
                ddp.register_comm_hook(*hook)
                yield name, clock.time_steps(ddp, NoUpdate(ddp.parameters()))[0] - base


def time_decentralized(clock: Clock, lengths: list[int]) -> Iterator[tuple[str, float]]:
    """Yield the added ms of gossip and of fixed graphs with AdamW, on two nodes."""
    nodes = [rank - rank % (hvd.size() // 2) for rank in range(hvd.size())]
    with ExitStack() as stack:
        stub_out_nccl(stack)
        pretend_gpu(stack)
        replace(
            stack,
            (worlds.World, "nodes", lambda _: nodes),
            (worlds.World, "spans_nodes", True),
            (choice.TransportChoice, "_place", lambda *_: choice.Place((str(hvd.rank()),), False, True, None, False)),
            # Nothing arrives, but all ranks have to decide alike.
            (torch, "empty", torch.zeros),
            (torch, "empty_like", torch.zeros_like),
            (torch.Tensor, "new_empty", torch.Tensor.new_zeros),
        )
        plain = Model(lengths)
        base, _ = clock.time_steps(plain, torch.optim.AdamW(plain.parameters(), fused=True))
        for name, options in DECENTRALIZED.items():
            model = Model(lengths)
            optimizer = hvd.DistributedOptimizer(torch.optim.AdamW(model.parameters(), fused=True), **options)
            allow_late_steps(optimizer)
            yield f"{name}, 2x{hvd.size() // 2}", clock.time_steps(model, optimizer)[0] - base
            optimizer.gossip.cancel_pending()


def time_lattices(clock: Clock, lengths: list[int]) -> Iterator[tuple[str, float]]:
    """Yield the ms of one average on a lattice of 1,008 ranks, as it is chosen and by whole vectors."""
    x = [torch.ones(sum(lengths) // SHRINKING)]
    world = MagicMock(rank=0, size=len(LATTICE_NODES), nodes=lambda: LATTICE_NODES)
    graphs: Any = SimpleNamespace(world=world, comm=None, _exclude=())
    graphs.edges = partial(DistGraphs.edges, graphs)
    with ExitStack() as stack:
        stub_out(stack, world.size)
        pretend_gpu(stack)
        group = create_network("optimizer", LATTICE_NODES, has_collectives=True).backend._group  # type: ignore[attr-defined]
        settings = messages.NeighborAverage()
        direct = direct_transport(graphs, settings, group)
        routes = Routes(graphs, settings, group)
        for k in LATTICE_DEGREES:
            lattice = ring_lattice(world.size, k)
            for suffix, transport in (("", routes.find(lattice, direct)), (", whole", direct)):
                transport.prepare(lattice, lattice.row(0))
                times = []
                # Whole vectors take seconds.
                for _ in range(3 if transport is direct else TIMED_STEPS):
                    begin = clock.now()
                    transport.average(x, x)
                    times.append(clock.now() - begin)
                yield f"average, {k} neighbors, 168x6{suffix}", median(times[1:])


def run_rank(kind: str, layouts: list[str]) -> None:
    """Measure one kind of method, and let rank 0 print each figure as a line of JSON."""
    warnings.simplefilter("ignore")
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    hvd.init()
    with ExitStack() as stack:
        clock = NoUpdate.clock = Clock(stack)
        measurements: dict[str, Callable[[Clock, list[int]], Iterator[tuple[str, float]]]] = {
            "mean": partial(time_means, layouts=layouts),
            "decentralized": time_decentralized,
            "lattice": time_lattices,
        }
        for model, lengths in model_lengths().items():
            for row, milliseconds in measurements[kind](clock, lengths):
                if hvd.rank() == 0:
                    print(json.dumps([row, model, milliseconds]), flush=True)


def run_job(checkout: Path, kind: str, layouts: list[str]) -> list[Any]:
    """Return the figures of the package in a folder."""
    command = ["mpirun", "-n", str(RANKS[kind]), sys.executable, __file__, "--as_rank", kind, "--layouts", *layouts]
    job = subprocess.run(
        command, env=os.environ | {"PYTHONPATH": str(checkout)}, capture_output=True, text=True, check=False
    )
    if job.returncode:
        sys.exit(job.stderr)
    return list(map(json.loads, job.stdout.splitlines()))


def main() -> None:
    """Print the medians of alternating jobs."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--layouts", nargs="+", default=["1x8", "2x4", "128x8"], help="nodes x GPUs of the mean")
    parser.add_argument("--kinds", nargs="+", choices=RANKS, default=list(RANKS))
    parser.add_argument("--baseline", type=Path, help="a built checkout of another release, to print ratios to it")
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--as_rank", choices=RANKS, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.as_rank:
        run_rank(arguments.as_rank, arguments.layouts)
        return
    checkouts = [Path(__file__).resolve().parents[2], *filter(None, [arguments.baseline])]
    figures = defaultdict[tuple[str, str, Path], list[float]](list)
    for kind in arguments.kinds:
        for checkout in checkouts * arguments.turns:
            for row, model, milliseconds in run_job(checkout, kind, arguments.layouts):
                figures[row, model, checkout].append(milliseconds)
    models = list(model_lengths())
    print(f"{'added ms per step':40}", *(f"{model:>14}" for model in models))
    for row in dict.fromkeys(row for row, *_ in figures):
        cells = []
        for model in models:
            own, *others = (median(figures[row, model, checkout]) for checkout in checkouts)
            cells.append(f"{own:.1f}" + "".join(f" ({own / other:.2f})" for other in others))
        print(f"{row:40}", *(f"{cell:>14}" for cell in cells))


if __name__ == "__main__":
    main()
