"""Checks of the algorithms that average parameters on a graph."""

from __future__ import annotations

import io
from collections.abc import Iterator
from typing import Any
from unittest import mock

import numpy as np
import torch
from torch import Tensor, nn

import hvd_gossip.torch as hvd
from gpu_checks.ranks import Setup, SkipError, Verdict
from gpu_checks.training import STEPS, create_training, distance, on_cpu, train
from hvd_gossip.graphs import schedule
from hvd_gossip.graphs.topologies import lattices

SAMPLES = 4096
RATE = 0.1
SHORT = 100_003
LONG = 20_000_000
"""A vector of this length travels between GPUs in several chunks."""


def vector(rank: int, places: Tensor) -> Tensor:
    """Return values that every rank can compute for every other one."""
    return torch.sin(places.double() * 0.37 + rank)


class Averages:
    """Compares steps on a vector with products by the dense W in float64."""

    def __init__(self, setup: Setup, length: int | None = None, group_size: int = 1, **options: Any) -> None:
        # Between ranks that share a GPU, long vectors are slow.
        length = length or (LONG if setup.is_on_gpu and not setup.shares_gpu else SHORT)
        self._setup = setup
        self._group_size = group_size
        self._own = vector(hvd.rank(), torch.arange(length, device=setup.device)).float()
        self._sampled = torch.linspace(0, length - 1, SAMPLES, dtype=torch.float64).long()
        self._x = nn.Parameter(self._own.clone())
        self.optimizer = hvd.DistributedOptimizer(
            torch.optim.SGD([self._x], RATE),
            transport=setup.transport,
            group_size=group_size if group_size > 1 else None,
            **options,
        )

    def judge(self, claim: str, graph: str, epoch: int = 0, tolerance: float = 1e-5) -> Verdict:
        """Take some steps from the initial values, while the optimizer has this graph and epoch."""
        size = self._group_size
        runner = self.optimizer.gossip
        graphs = schedule(graph, hvd.size() // size)
        start = torch.stack([vector(rank, self._sampled) for rank in range(hvd.size())]).numpy()
        self._x.data.copy_(self._own)
        self._x.grad = self._own.clone()
        expected = start
        for _ in range(STEPS):
            matrix = graphs(runner.step_count, epoch).matrix().toarray()
            expected = np.kron(matrix, np.full((size, size), 1 / size)) @ (expected - RATE * start)
            self.optimizer.step()
        error = np.abs(self._x.detach()[self._sampled].cpu().numpy() - expected[hvd.rank()]).max()
        holds = error < tolerance and runner.transport == self._setup.transport
        return Verdict(claim, holds, f"error {error:.1e} by {runner.transport_details}")


def values(setup: Setup) -> Iterator[Verdict]:
    """Check the values on several graphs, between which one optimizer switches with `set_graph`."""
    graphs = ["ring", "exponential", "one_peer_exponential", "random_ring", "node_peers:ranks_per_node=2", "complete"]
    for compression, tolerance in (("none", 1e-5), ("bf16", 2e-2)):
        averages = Averages(setup, algorithm="gossip", compression=getattr(hvd.Compression, compression))
        for graph in graphs:
            averages.optimizer.set_graph(graph)
            yield averages.judge(f"{graph}, compression {compression}", graph, tolerance=tolerance)
    if hvd.size() % 2 == 0:
        averages = Averages(setup, group_size=2, algorithm="gossip", compression=hvd.Compression.none)
        averages.optimizer.set_graph("ring")
        yield averages.judge("ring of groups of 2", "ring")


def chunks(setup: Setup) -> Iterator[Verdict]:
    """Check a long vector, also where the other checks take short ones."""
    length = LONG if setup.is_on_gpu else 10 * SHORT
    graph = "one_peer_exponential"
    yield Averages(setup, length, algorithm="dpsgd", graph=graph).judge(f"{length:,} values", graph)


def rebuilt(setup: Setup) -> Iterator[Verdict]:
    """Check Ada, whose graph loses neighbors from epoch to epoch."""
    graph = "ada:k0=dense,over=3"
    averages = Averages(setup, algorithm="dpsgd", graph=graph)
    for epoch in range(3):
        averages.optimizer.set_epoch(epoch)
        neighbors = len(schedule(graph, hvd.size())(0, epoch).row(0).sources)
        yield averages.judge(f"Ada in epoch {epoch}, with {neighbors} neighbors", graph, epoch)


def lattice(setup: Setup) -> Iterator[Verdict]:
    """Check the blocks and halos of a dense lattice. These take 16 ranks, unless a ring counts as dense."""
    if hvd.size() < 4:
        raise SkipError(f"two blocks need at least 4 ranks, but there are {hvd.size()}")
    # No other check has this graph on all ranks, so none finds it in a cache as a lattice.
    graph = "ring:weights=lazy"
    with mock.patch.multiple(lattices, MIN_DEGREE=2, MAX_MERGED_BLOCKS=1):
        dense = schedule(graph, hvd.size())(0).lattice
        blocks = len(lattices.blocks_of(dense, tuple(setup.world.nodes())).starts) - 1 if dense else 0
        verdict = Averages(setup, algorithm="dpsgd", graph=graph).judge(f"a lattice in {blocks} blocks", graph)
    lattices.blocks_of.cache_clear()
    yield verdict._replace(holds=verdict.holds and blocks > 1)


def algorithms(setup: Setup) -> Iterator[Verdict]:
    """Compare other methods with the same ones on CPUs."""
    for name in ("gradient_tracking", "push_sum", "dasgd:period=2", "choco:compressor=none"):
        options = {"algorithm": name, "graph": "auto" if name.startswith("dasgd") else "ring"}
        expected = train(*create_training(on_cpu(setup), **options))
        error = distance(train(*create_training(setup, **options)), expected)
        yield Verdict(name, error < 1e-4, f"error {error:.1e}")
    if setup.transport != "mpi":
        return
    # These depend on times. Equal updates commute with averages, so the mean is known all the same.
    for name, options in (("adpsgd", {"algorithm": "adpsgd"}), ("fit_to_link", {"fit_to_link": True})):
        x = nn.Parameter(torch.full((300, 300), float(hvd.rank()), device=setup.device))
        optimizer = hvd.DistributedOptimizer(torch.optim.SGD([x], RATE), transport="mpi", **options)
        x.grad = torch.ones_like(x)
        for _ in range(10):
            optimizer.step()
        optimizer.gossip.cancel_pending()
        error = float((hvd.allreduce(x.detach()) - (hvd.size() - 1) / 2 + 10 * RATE).abs().max())
        yield Verdict(f"{name} keeps the mean", error < 1e-4 * hvd.size(), f"error {error:.1e}")


def overlap(setup: Setup) -> Iterator[Verdict]:
    """Compare steps with and without overlap."""
    for name in ("dpsgd", "dpsgd:order=awc"):
        plain = train(*create_training(setup, algorithm=name, graph="ring"))
        overlapped = train(*create_training(setup, overlap=True, algorithm=name, graph="ring"))
        yield Verdict(name, torch.equal(plain, overlapped), f"differs by {distance(plain, overlapped):.1e}")


def resume(setup: Setup) -> Iterator[Verdict]:
    """Compare a run that goes on from a file with one that was not stopped, and broadcast its state."""
    model, optimizer = create_training(setup, algorithm="gradient_tracking", graph="ring")
    train(model, optimizer)
    file = io.BytesIO()
    torch.save((model.state_dict(), optimizer.state_dict()), file)
    expected = train(model, optimizer)
    resumed = create_training(setup, algorithm="gradient_tracking", graph="ring")
    for part, state in zip(resumed, torch.load(io.BytesIO(file.getvalue()), map_location="cpu"), strict=True):
        part.load_state_dict(state)
    error = distance(train(*resumed), expected)
    yield Verdict("a loaded state continues exactly", error == 0, f"differs by {error:.1e}")
    hvd.broadcast_optimizer_state(optimizer)
    tensors = [state["momentum_buffer"] for state in optimizer.state.values()]
    found = {tensor.device for tensor in (*tensors, hvd.broadcast_object(tensors[0]))}
    yield Verdict("broadcasts arrive on the own device", found == {setup.device}, ", ".join(map(str, found)))


def memory(setup: Setup) -> Iterator[Verdict]:
    """Look for memory on the GPUs of other ranks, and at the most that an average needs."""
    if not setup.is_on_gpu:
        raise SkipError("needs a GPU")
    others = [index for index in range(torch.cuda.device_count()) if index != setup.device.index]
    if any(setup.world.allgather(bool(others))):
        touched = [index for index in others if torch._C._cuda_hasPrimaryContext(index)]
        yield Verdict("no memory on other devices", not touched, f"has used {touched} of {others}")
    x = nn.Parameter(torch.zeros(LONG, device=setup.device))
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([x], RATE), transport=setup.transport, graph="ring")
    # Blocks that are freed but held back for NCCL count as reserved, not as allocated.
    torch.cuda.empty_cache()
    before = torch.cuda.memory_reserved()
    torch.cuda.reset_peak_memory_stats()
    for _ in range(STEPS):
        optimizer.step()
    needed = torch.cuda.max_memory_reserved() - before
    yield Verdict("memory of averages on a ring", needed <= 256 << 20, f"{needed / 1e6:.0f} MB reserved")
