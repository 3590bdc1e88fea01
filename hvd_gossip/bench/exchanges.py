"""The exchanges that are measured beside each other: gossip, and the allreduce of MPI, Horovod and Gloo."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from hvd_gossip.algorithms.automatic_graph import automatic_graph
from hvd_gossip.algorithms.dpsgd import DPSGD
from hvd_gossip.bench.measure import Candidate
from hvd_gossip.bench.methods import start_gloo
from hvd_gossip.comm.mixers.neighbor import NeighborMixer
from hvd_gossip.comm.runtime import mpi as MPI
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport import horovod as horovod_transport
from hvd_gossip.comm.transport.allreduce import mean_
from hvd_gossip.comm.transport.base import EAGER_BYTES, chunk_bytes
from hvd_gossip.comm.transport.choice import TransportChoice
from hvd_gossip.comm.transport.dist_graph import DistGraphs
from hvd_gossip.comm.transport.messages import NeighborAverage
from hvd_gossip.graphs import Topology, schedule
from hvd_gossip.graphs.registry import is_auto
from hvd_gossip.mixing.dtypes import COMPRESSION_DTYPES
from hvd_gossip.mixing.flat_buffers import FlatParameters

__all__ = ["exchanges"]


def exchanges(
    world: World,
    shapes: Sequence[torch.Size],
    graphs: Sequence[str],
    paths: Sequence[str],
    compressions: Sequence[str],
) -> Iterator[Candidate]:
    """Yield all exchanges that are possible in this job.

    Args:
        world: the ranks.
        shapes: shapes of the float32 tensors that are averaged.
        graphs: spec strings of graphs.
        paths: names of `PATHS`.
        compressions: names among `hvd_gossip.bench.options.COMPRESSIONS`.
    """
    yield allreduce(world, shapes)
    if world.latency and chunk_bytes(world) <= EAGER_BYTES:
        yield from global_averages(world, shapes)
    if horovod_transport.installed():
        yield horovod(world, shapes)
    for graph, path, compression in itertools.product(graphs, paths, compressions):
        yield gossip(world, shapes, graph, path, compression)
    for graph in graphs if "messages" in paths else ():
        if not is_auto(graph) and (topology := schedule(graph, world.size)(0, 0)).lattice:
            yield whole_vectors(world, shapes, graph, topology)


def global_averages(world: World, shapes: Sequence[torch.Size]) -> Iterator[Candidate]:
    """Yield the means of all ranks that compete over TCP: Gloo's and ours."""
    buffer = ones(shapes)

    def gloo() -> None:
        torch.distributed.all_reduce(buffer)
        buffer.div_(world.size)

    if start_gloo(world):
        yield Candidate("Gloo allreduce", gloo)
    yield Candidate("our global average", lambda: mean_(world, buffer))


def horovod(world: World, shapes: Sequence[torch.Size]) -> Candidate:
    """Return Horovod's average of the tensors, all started before the first is waited for, as in its optimizer."""
    hvd = horovod_transport.start(world)
    tensors = [torch.ones(shape) for shape in shapes]

    def run() -> None:
        handles = [hvd.allreduce_async_(t, op=hvd.Average, name=f"bench.{i}") for i, t in enumerate(tensors)]
        for handle in handles:
            hvd.synchronize(handle)

    return Candidate("Horovod allreduce", run)


def gossip(world: World, shapes: Sequence[torch.Size], graph: str, path: str, compression: str = "none") -> Candidate:
    """Return this package's average with neighbors; a graph that changes with the round does so here too."""
    dtype = COMPRESSION_DTYPES[compression]
    spec = automatic_graph(DPSGD(), world.nodes()) if is_auto(graph) else graph
    parameters = FlatParameters([torch.ones(shape) for shape in shapes])
    choice = TransportChoice(world, "gloo" if path == "gloo" else "mpi")
    choice.follow(parameters.buffers)
    mixer = NeighborMixer(world, schedule(spec, world.size), dtype, shared_memory=path == "shared", choice=choice)
    mixer.bind(parameters)
    rounds = 0

    def run() -> None:
        nonlocal rounds
        mixer.set_round(rounds, 0)
        mixer.mix(parameters.buffers)
        rounds += 1

    def sent() -> tuple[int, int, int]:
        # A lattice waits for the latency in each of its three phases, and not for each neighbor.
        latencies = 3 * rounds if mixer.schedule(0, 0).lattice else mixer.traffic.neighbors
        return mixer.traffic.bytes, mixer.traffic.messages, latencies

    suffix = "" if compression == "none" else f", {compression}"
    return Candidate(f"gossip {graph}, {path}{suffix}", run, sent, mixer.free)


def whole_vectors(world: World, shapes: Sequence[torch.Size], graph: str, topology: Topology) -> Candidate:
    """Return the average on a dense lattice without slices, in which each neighbor receives the whole vector."""
    buffer = ones(shapes)
    row = topology.row(world.rank)
    graphs = DistGraphs(world)
    average = NeighborAverage(chunk_bytes(world), latency=world.latency)
    return Candidate(
        f"{graph}, whole vectors", lambda: average.average(graphs[topology], row, buffer), free=graphs.free
    )


def ones(shapes: Sequence[torch.Size]) -> Tensor:
    """Return a float32 vector of ones with as many elements as all shapes together."""
    return torch.ones(sum(shape.numel() for shape in shapes))


def allreduce(world: World, shapes: Sequence[torch.Size]) -> Candidate:
    """Return the mean over all ranks by one call of MPI."""
    buffer = ones(shapes)

    def run() -> None:
        world.comm.Allreduce(MPI.IN_PLACE, buffer.numpy())
        buffer.div_(world.size)

    return Candidate("MPI allreduce", run)
