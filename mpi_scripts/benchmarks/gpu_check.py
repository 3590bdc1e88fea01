"""One part of gpu_check.sh, on all ranks: the values on one path between GPUs, or the speed beside PyTorch's own."""

from __future__ import annotations

import argparse
import copy
import gc
import io
import itertools
import math
import os
import warnings
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh

import hvd_gossip.torch as hvd
from hvd_gossip.bench import methods
from hvd_gossip.bench.measure import Candidate, measure
from hvd_gossip.bench.methods import allow_late_steps
from hvd_gossip.comm.runtime import world as worlds
from hvd_gossip.comm.transport import staging, torch_group
from hvd_gossip.compression import few_bits, four_bits
from hvd_gossip.compression.fingerprints import checksums
from hvd_gossip.ddp import Int4State, int4_hook
from hvd_gossip.graphs import schedule
from hvd_gossip.mixing.kernels import updates
from hvd_gossip.models import resnet20
from hvd_gossip.sim import Simulator
from hvd_gossip.train.backends import device as devices
from hvd_gossip.train.backends.computation import autocast, choose_precision, store_channels_last
from hvd_gossip.utils import accelerator

Verdicts = Iterator[tuple[str, bool, str]]
"""What was checked, whether it holds on this rank, and what was seen."""
SAMPLES, RATE, STEPS = 4096, 0.1, 4
SGD = partial(torch.optim.SGD, momentum=0.9)


class Check:
    """The checks of one transport, with a model on this rank's device."""

    def __init__(self, device: torch.device, transport: str) -> None:
        self.world, self.device, self.transport = worlds.current(), device, transport
        # On a GPU, several chunks.
        self.length = 20_000_000 if device.type == "cuda" else 100_000

    def vector(self, rank: int, places: Tensor) -> Tensor:
        """Return values that every rank can compute of every other one."""
        return torch.sin(places.double() * 0.37 + rank)

    def values(self) -> Verdicts:
        """Compare steps of D-PSGD with products by the dense W in float64."""
        n, rank = self.world.size, self.world.rank
        places = torch.arange(self.length, device=self.device)
        sampled = torch.linspace(0, self.length - 1, SAMPLES, dtype=torch.float64).long()
        start = torch.stack([self.vector(i, sampled) for i in range(n)]).numpy()
        graphs = ["ring", "exponential", "one_peer_exponential", "random_ring", "node_peers:ranks_per_node=2"]
        for compression, group, tolerance in (("none", 1, 1e-5), ("bf16", 1, 2e-2), ("none", 2 - n % 2, 1e-5)):
            x = nn.Parameter(torch.empty(self.length, device=self.device))
            optimizer = hvd.DistributedOptimizer(
                torch.optim.SGD([x], RATE),
                algorithm="gossip",
                transport=self.transport,
                compression=getattr(hvd.Compression, compression),
                group_size=group if group > 1 else None,
            )
            for graph in graphs if group == 1 else graphs[:1]:
                optimizer.set_graph(graph)
                x.data.copy_(self.vector(rank, places))
                x.grad, expected = self.vector(rank, places).float(), start
                for _ in range(STEPS):
                    matrix = schedule(graph, n // group)(optimizer.gossip.step_count).matrix().toarray()
                    expected = np.kron(matrix, np.full((group, group), 1 / group)) @ (expected - RATE * start)
                    optimizer.step()
                error = np.abs(x.detach()[sampled].cpu().numpy() - expected[rank]).max()
                name = f"values on {graph}, compression {compression}, groups of {group}"
                yield name, bool(error < tolerance), f"error {error:.1e} by {optimizer.gossip.transport_details}"

    def training(self, device: torch.device, overlap: bool = False, **options: Any) -> tuple[nn.Module, Any]:
        """Return a small model, the same on all ranks, and its optimizer."""
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(64, 256), nn.Tanh(), nn.Linear(256, 8)).to(device)
        parts = list(model) if overlap and options["algorithm"] == "dpsgd" else []
        plain, options = (
            SGD(model.parameters(), lr=0.01),
            {"transport": self.transport, "graph": "ring", **options},
        )
        return model, hvd.DistributedOptimizer(plain, overlap=model if overlap else None, parts=parts, **options)

    def train(self, model: nn.Module, optimizer: Any) -> Tensor:
        """Take some steps, and return the parameters in main memory."""
        for _ in range(STEPS):
            seed = torch.Generator().manual_seed(self.world.rank + self.world.size * optimizer.gossip.step_count)
            inputs = torch.randn(32, 64, generator=seed).to(optimizer.param_groups[0]["params"][0].device)
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            optimizer.step()
        optimizer.gossip.cancel_pending()
        return torch.cat([parameter.detach().flatten() for parameter in model.parameters()]).cpu()

    def means(self) -> Verdicts:
        """Compare the default with the same steps on CPUs, and the replicas with each other."""
        # In 4 bits, the last digit of a gradient may decide on its level.
        for compression, tolerance in (("none", 1e-5), ("int4", 1e-3)):
            options: dict[str, Any] = {"graph": "auto", "compression": compression}
            self.restart()
            expected = self.train(*self.training(torch.device("cpu"), transport="mpi", **options))
            model, optimizer = self.training(self.device, **options)
            found = self.train(model, optimizer)
            bits = optimizer.gossip.bits
            yield f"bits of compression {compression}", bits == (4 if compression == "int4" else None), str(bits)
            error = float((found - expected).abs().max())
            yield f"mean gradient, compression {compression}", error < tolerance, f"error {error:.1e}"
            spread = float((found - self.world.bcast(found)).abs().max())
            yield f"equal replicas, compression {compression}", spread == 0, f"differs by {spread:.1e}"

    def kernels(self) -> Verdicts:
        """Compare the 4-bit kernels of this device with those of the CPU, bit for bit."""
        if self.device.type == "cuda":
            for name, job in (("4-bit means", four_bits), ("shared squares", few_bits), ("updates", updates)):
                is_fused = job.KERNELS.triton(self.device) is not None
                yield f"Triton kernels for {name}", is_fused, "in use" if is_fused else "operators are much slower"
        for dtype in (torch.float32, torch.bfloat16, torch.float16):
            results = zip(rounded_means(self.device, dtype), rounded_means(torch.device("cpu"), dtype), strict=True)
            are_equal = torch.cat([torch.isclose(*pair, rtol=0, atol=0, equal_nan=True) for pair in results])
            wrong = int((~are_equal).sum())
            yield f"4-bit kernels give the CPU's bits in {dtype}", not wrong, f"{wrong} values differ"

    def algorithms(self) -> Verdicts:
        """Compare other methods with the same ones on CPUs, which the tests hold to dense references."""
        for name in ("gradient_tracking", "push_sum", "dasgd:period=2", "choco:compressor=none"):
            expected = self.train(*self.training(torch.device("cpu"), algorithm=name, transport="mpi"))
            error = float((self.train(*self.training(self.device, algorithm=name)) - expected).abs().max())
            yield f"algorithm {name}", error < 1e-4, f"error {error:.1e}"
        # These depend on times. Equal updates commute with averages, so the mean is known all the same.
        for name, options in (("adpsgd", {"algorithm": "adpsgd"}), ("fit_to_link", {"fit_to_link": True})):
            x = nn.Parameter(torch.full((300, 300), float(self.world.rank), device=self.device))
            optimizer = hvd.DistributedOptimizer(torch.optim.SGD([x], RATE), transport="mpi", **options)
            x.grad = torch.ones_like(x)
            for _ in range(10):
                optimizer.step()
            optimizer.gossip.cancel_pending()
            error = float((hvd.allreduce(x.detach()) - (self.world.size - 1) / 2 + 10 * RATE).abs().max())
            yield f"{name} keeps the mean", error < 1e-4 * self.world.size, f"error {error:.1e}"

    def late_steps(self) -> Verdicts:
        """Compare late steps of gossip, which one node would not choose, with the same steps on CPUs."""
        results = []
        for device, transport in ((torch.device("cpu"), "mpi"), (self.device, self.transport)):
            self.restart()
            model, optimizer = self.training(device, graph="auto", algorithm="gossip:delay=true", transport=transport)
            allow_late_steps(optimizer)
            results.append(self.train(model, optimizer))
        error = float((results[0] - results[1]).abs().max())
        yield "late steps of gossip", error < 1e-4 and optimizer.gossip.feedback.is_delayed, f"error {error:.1e}"

    def edits(self) -> Verdicts:
        """Check that a step notices an edit of the gradients that is not counted, although it reads no values."""
        self.restart()
        model, optimizer = self.training(self.device, graph="auto", compression="int4")
        self.train(model, optimizer)
        optimizer.zero_grad()
        model(torch.ones(1, 64, device=self.device)).sum().backward()
        for parameter in model.parameters():
            parameter.grad.data.zero_()
        optimizer.step()
        left = sum(int(parameter.grad.count_nonzero()) for parameter in model.parameters())
        yield "edits through .grad.data count", not left, f"{left} values are left"

    def overlap(self) -> Verdicts:
        """Compare steps with and without overlap."""
        for name in ("dpsgd", "dpsgd:order=awc"):
            plain, hidden = (self.train(*self.training(self.device, on, algorithm=name)) for on in (False, True))
            yield f"overlap of {name}", torch.equal(plain, hidden), f"differs by {(plain - hidden).abs().max():.1e}"

    def resume(self) -> Verdicts:
        """Compare a run that goes on from a file with one that was not stopped, and broadcast its state."""
        (model, optimizer), file = self.training(self.device, algorithm="gradient_tracking"), io.BytesIO()
        self.train(model, optimizer)
        torch.save((model.state_dict(), optimizer.state_dict()), file)
        expected, resumed = self.train(model, optimizer), self.training(self.device, algorithm="gradient_tracking")
        for part, state in zip(resumed, torch.load(io.BytesIO(file.getvalue()), map_location="cpu"), strict=True):
            part.load_state_dict(state)
        error = float((self.train(*resumed) - expected).abs().max())
        yield "resume", error == 0, f"differs by {error:.1e}"
        hvd.broadcast_optimizer_state(optimizer)
        tensors = [state["momentum_buffer"] for state in optimizer.state.values()]
        found = {tensor.device for tensor in (*tensors, hvd.broadcast_object(tensors[0]))}
        yield "broadcasts arrive on the own device", found == {self.device}, ", ".join(map(str, found))

    def memory(self) -> Verdicts:
        """Look for memory on the GPUs of other ranks, and at the most that an average has needed."""
        others = [index for index in range(torch.cuda.device_count()) if index != self.device.index]
        touched = [index for index in others if torch._C._cuda_hasPrimaryContext(index)]
        yield (
            "no memory on other devices",
            not touched,
            f"has used {touched}" if touched else f"{len(others)} looked at",
        )
        x = nn.Parameter(torch.zeros(self.length, device=self.device))
        optimizer = hvd.DistributedOptimizer(torch.optim.SGD([x], RATE), transport=self.transport, graph="ring")
        if self.device.type == "cuda":
            # Blocks that are freed but held back for NCCL count as reserved, not as allocated.
            torch.cuda.empty_cache()
            before = torch.cuda.memory_reserved()
            torch.cuda.reset_peak_memory_stats()
            for _ in range(STEPS):
                optimizer.step()
            needed = torch.cuda.max_memory_reserved() - before
            yield "memory of averages on a ring", needed <= 256 << 20, f"{needed / 1e6:.0f} MB reserved"

    def waits(self) -> Verdicts:
        """Count the calls of steps by NCCL that PyTorch reports as waiting for the GPU."""
        if self.transport != "nccl":
            return
        inputs = torch.randn(32, 64, device=self.device)
        for name, options in (("graph", {"graph": "ring"}), ("4-bit", {"compression": "int4"})):
            self.restart()
            model, optimizer = self.training(self.device, **{"graph": "auto"} | options)
            self.train(model, optimizer)
            with warnings.catch_warnings(record=True) as caught:
                warnings.simplefilter("always")
                torch.cuda.set_sync_debug_mode("warn")
                for _ in range(STEPS):
                    optimizer.zero_grad()
                    model(inputs).square().mean().backward()
                    optimizer.step()
                torch.cuda.set_sync_debug_mode("default")
            lines = [f"{w.filename}:{w.lineno}" for w in caught if "called a synchronizing" in str(w.message)]
            places = ", ".join(sorted(set(lines))) or "no waits"
            if name == "graph":
                yield "steps on a graph do not wait for the GPU", not lines, places
            else:
                yield "4-bit steps wait for the GPU at most once", len(lines) <= STEPS, places

    def run(self) -> None:
        """Print the verdicts of all ranks; on a GPU in a stream of the script's own."""
        with accelerator.beside(accelerator.marks([torch.empty(1, device=self.device)])):
            for check in (self.kernels, self.values, self.means, self.edits, self.late_steps, self.algorithms):
                report(check())
            for check in (self.overlap, self.resume, self.memory, self.waits):
                report(check())

    def restart(self) -> None:
        """Free the communicators of all optimizers so far, because the default overlaps only beside no other."""
        hvd.shutdown()
        hvd.init()
        self.world = worlds.current()


def rounded_means(device: torch.device, dtype: torch.dtype) -> list[Tensor]:
    """Return all that some 4-bit means compute, for values of all magnitudes with zeros, infinities and NaN."""
    generator = torch.Generator().manual_seed(0)
    scales = 10 ** (4 * torch.randn(100_003, generator=generator))
    sizes = four_bits.first_sizes(scales).to(device)
    errors = [torch.zeros_like(sizes, dtype=torch.bfloat16)] * 4
    results = []
    for step in range(STEPS):
        rows = torch.randn(3, len(scales), generator=generator).relu() * scales
        rows[step % 3, step::5000] = (math.inf, -math.inf, math.nan, 1e-40)[step]
        packed = [four_bits.pack(row.to(device), errors[index], sizes) for index, row in enumerate(rows.to(dtype))]
        total, error = four_bits.add_up(torch.stack([part for part, _ in packed]), 1 / 3, errors[3], sizes)
        errors = [*(error for _, error in packed), error]
        mean = four_bits.unpack(total, sizes, torch.empty_like(scales, dtype=dtype, device=device), step)
        results += [tensor.to("cpu", torch.float64) for tensor in (total, mean, sizes, *errors)]
    return results


def report(verdicts: Verdicts) -> None:
    """Print each verdict, as the first rank on which it fails has seen it."""
    for name, holds, seen in verdicts:
        ranks = worlds.current().allgather((holds, seen))
        worst = next((rank for rank, (holds, _) in enumerate(ranks) if not holds), 0)
        say(f"{'PASS' if ranks[worst][0] else 'FAIL'} {name}: {ranks[worst][1]} (rank {worst})")


def uneven_model() -> nn.Sequential:
    """Return a model that has uneven and empty shards on two ranks, in float64 so that GPUs and CPUs agree."""
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(64, 255), nn.Tanh(), nn.Linear(255, 1)).double()


def mean_square(model: nn.Module, inputs: Tensor) -> Tensor:
    """Return the loss of the sharded replicas."""
    return model(inputs).square().mean()


def distance(model: nn.Module, expected: Tensor) -> float:
    """Return the largest difference between the parameters of a sharded model and a vector in main memory."""
    shards: list[Any] = list(model.parameters())
    found = torch.cat([shard.full_tensor().detach().flatten() for shard in shards])
    return float((found.cpu() - expected).abs().max())


def sharded_replicas(mesh: DeviceMesh, device: torch.device, transport: str) -> Verdicts:
    """Compare replicas that FSDP2 shards over two ranks with whole replicas in the simulator, on the CPU."""
    from torch.distributed.fsdp import fully_shard

    world = worlds.current()
    replicas = mesh["replicate"].size()
    adamw = partial(torch.optim.AdamW, lr=0.01)
    cases: dict[str, dict[str, Any]] = {
        "dpsgd": {"algorithm": "dpsgd:gain=true", "graph": "ring:weights=lazy"},
        "diloco": {"algorithm": "diloco:period=3,gain=false"},
    }
    # On several nodes the default takes 4 bits between nodes, which this simulation does not know about.
    if world.local_size == world.size:
        cases["the default"] = {}
    for name, options in cases.items():
        model = uneven_model().to(device)
        for unit in (model[0], model):
            fully_shard(unit, mesh=mesh["shard"])
        optimizer = hvd.DistributedOptimizer(adamw(model.parameters()), transport=transport, **options)
        simulator = Simulator(uneven_model(), replicas, adamw, mean_square, **(options or {"algorithm": "allreduce"}))
        for step in range(2 * STEPS):
            inputs = torch.randn(world.size, 16, 64, generator=torch.Generator().manual_seed(step)).double()
            optimizer.zero_grad()
            mean_square(model, inputs[world.rank].to(device)).backward()
            optimizer.step()
            simulator.step((inputs.view(replicas, -1, 64),))
        expected = torch.cat([stack.detach().flatten(1) for stack in simulator.stack.parameters.values()], dim=1)
        error = distance(model, expected[mesh["replicate"].get_local_rank()])
        yield (
            f"sharded replicas with {name}",
            error < 1e-6,
            f"error {error:.1e} by {optimizer.gossip.transport_details}",
        )
        hvd.merge(model)
        error = distance(model, expected.mean(dim=0))
        yield f"merge of sharded replicas after {name}", error < 1e-6, f"error {error:.1e}"


def sharded(device: torch.device, backend: str) -> None:
    """Check sharded replicas with both transports; FSDP2 itself always uses the backend."""
    mesh = hvd.init_device_mesh(2, device.type)
    for transport in (backend, "mpi"):
        report(sharded_replicas(mesh, device, transport))
    dist.barrier()
    dist.destroy_process_group()


def say(line: str) -> None:
    """Print on rank 0."""
    if hvd.rank() == 0:
        print(line, flush=True)


def race(title: str, runs: dict[str, Callable[[], object]], like: Tensor) -> None:
    """Time candidates in turns, and print their ratios to the first."""
    # A wait after every run would hide the cost of a candidate that makes the host wait.
    candidates = [Candidate(name, run, wait=partial(accelerator.wait, like)) for name, run in runs.items()]
    if like.is_cuda:
        timings = measure(worlds.current(), candidates, seconds=10, turn_seconds=0.2)
    else:
        timings = measure(worlds.current(), candidates, seconds=0)
    say(f"{title}: {timings[0].name} takes {1e3 * timings[0].median:.3g} ms")
    for timing in timings[1:]:
        ratio = timing.ratio(timings[0])
        say(f"{compare(ratio)} {title}, {timing.name}: {ratio:.2f} of {timings[0].name}")


def compare(ratio: float) -> str:
    """Return the verdict on a ratio of times."""
    return "FASTER" if ratio < 0.95 else "SLOWER" if ratio > 1.05 else "EQUAL"


def exchange(x: Tensor, **options: Any) -> Callable[[], None]:
    """Return one average of a vector after the other, without a step around it."""
    optimizer, rounds = (
        hvd.DistributedOptimizer(torch.optim.SGD([nn.Parameter(x.clone())]), **options),
        itertools.count(),
    )

    def run() -> None:
        optimizer.gossip.mixer.set_round(next(rounds), 0)
        optimizer.gossip.mixer.mix(optimizer.gossip.engine.buffers)

    return run


def start_process_group(device: torch.device, backend: str) -> None:
    """Start the default group of torch.distributed."""
    world = worlds.current()
    like = torch.zeros(1, device=device)
    if world.local_size == world.size:
        os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")

    def start(store: Any) -> None:
        dist.init_process_group(backend, store=store, rank=world.rank, world_size=world.size)
        dist.all_reduce(like)

    torch_group.rendezvous(world, accelerator.handed_over(start, [like]))


def speed(device: torch.device, backend: str) -> None:
    """Time exchanges beside the backend's allreduce."""
    start_process_group(device, backend)
    like = torch.zeros(1, device=device)
    for megabytes in (1, 200) if like.is_cuda else (1,):
        x, one_peer = like.new_zeros(megabytes * 250_000), partial(exchange, graph="one_peer_exponential")
        runs = {
            f"{backend}'s allreduce": partial(dist.all_reduce, x),
            "graph auto": exchange(x, algorithm="gossip", transport=backend),
        }
        runs["one peer"] = one_peer(x, transport=backend)
        runs["one peer, bf16"] = one_peer(x, transport=backend, compression=hvd.Compression.bf16)
        race(f"{megabytes} MB", runs | {"one peer by MPI": one_peer(x, transport="mpi")}, like)
    dist.destroy_process_group()


def cost_of_steps(way: methods.Method, device: torch.device, uses_ddp: bool, backend: str) -> tuple[float, str, bool]:
    """Return the seconds of a step with AdamW, its memory in words, and whether replicas are equal.

    The method runs alone, so that all memory is its own, and no other communicator keeps it from overlapping.
    """
    hvd.shutdown()
    gc.collect()
    hvd.init()
    if uses_ddp:
        start_process_group(device, backend)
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


def steps(device: torch.device, backend: str) -> None:
    """Report the time and the peak memory of steps with AdamW, beside DistributedDataParallel with its bf16 hook."""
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
        seconds, memory, are_equal = cost_of_steps(ways.pop(name), device, name in with_ddp, backend)
        rival_seconds = rival_seconds or seconds
        ratio = seconds / rival_seconds
        say(f"{compare(ratio)} step with AdamW, {name}: {1e3 * seconds:.3g} ms, {ratio:.2f} of {rival}, {memory}")
        if name not in others:
            say(f"{'PASS' if are_equal else 'FAIL'} equal replicas with {name}")


def simulation(device: torch.device) -> None:
    """Compare the two ways to simulate ResNet-20 on CIFAR-10: all replicas under vmap, and one after another."""
    replicas, batch_size = (96, 9) if device.type == "cuda" else (4, 2)
    torch.manual_seed(0)
    images = torch.randn(replicas, batch_size, 3, 32, 32).to(device)
    batch = (images, torch.randint(10, (replicas, batch_size)).to(device))
    model = resnet20((3, 32, 32), 10).to(device)
    sgd = partial(SGD, lr=0.01)

    # In float64, rounding cannot decide on which side of a ReLU a value falls.
    exact = [Simulator(copy.deepcopy(model).double(), 4, sgd, graph="ring", chunk=chunk) for chunk in (None, 1)]
    for simulator in exact:
        simulator.step((images[:4].double(), batch[1][:4]))
    error = float((exact[0].buffers[0] - exact[1].buffers[0]).abs().max())
    report(iter([("vmap gives the step of single replicas", error < 1e-9, f"error {error:.1e}")]))

    precision = choose_precision("auto", devices.capability(device), model, is_simulated=True)

    def loss(replica: nn.Module, inputs: Tensor, labels: Tensor) -> Tensor:
        with autocast(device, precision):
            return nn.functional.cross_entropy(replica(inputs.contiguous(memory_format=torch.channels_last)), labels)

    # These are the settings of `hvd-gossip simulate` for every precision but fp32.
    torch.set_float32_matmul_precision("high")
    torch.backends.cudnn.benchmark = True
    together = Simulator(copy.deepcopy(model), replicas, sgd, graph="ring")
    one_by_one = Simulator(store_channels_last(model), replicas, sgd, loss, graph="ring", chunk=1)
    runs: dict[str, Callable[[], object]] = {
        f"one by one in {precision} with channels last": partial(one_by_one.step, batch),
        "vmap": partial(together.step, batch),
    }
    race(f"simulation of {replicas} replicas", runs, images)
    obstacle = together.gradients.obstacle
    report(iter([("the simulation keeps vmap", obstacle is None, obstacle or "in use")]))


def main() -> None:
    """Run the part that is named, or say why not."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", choices=["torch", "staged", "direct", "sharded", "speed", "steps", "simulation"])
    part = parser.parse_args().part
    if part == "staged":
        os.environ[staging.VARIABLE] = "0"
    devices.use_launched("auto")
    hvd.init()
    world, device = worlds.current(), devices.choose("auto", hvd.local_rank(), hvd.local_size())
    accelerator.use(device)
    devices.share_cores(world.local_size)
    backend = "nccl" if device.type == "cuda" else "gloo"
    used = world.allgather((world.node_of[world.rank], accelerator.identify(device)))
    say(f"{world.size} ranks; rank 0 on {devices.describe(device, used.count(used[0]))}")
    if part == "direct" and not all(world.allgather(backend == "nccl" and staging.cuda_aware())):
        say("SKIP all: there is no GPU, or MPI is not aware of CUDA")
    elif part == "sharded" and (world.size < 4 or world.size % 2):
        say(f"SKIP all: sharded replicas need an even number of at least 4 ranks, but there are {world.size}")
    elif part in ("torch", "sharded", "speed", "steps") and backend == "nccl" and len(set(used)) < len(used):
        say("SKIP all: ranks share a GPU, which NCCL refuses")
    elif part == "sharded":
        sharded(device, backend)
    elif part == "speed":
        speed(device, backend)
    elif part == "steps":
        steps(device, backend)
    elif part == "simulation":
        simulation(device)
    else:
        Check(device, backend if part == "torch" else "mpi").run()
    hvd.shutdown()


if __name__ == "__main__":
    main()
