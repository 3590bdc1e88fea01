"""The exchanges that are measured beside each other: gossip, allreduce, and loops of bare MPI calls as lower bounds."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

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
from hvd_gossip.comm.transport.base import CHUNK_BYTES, EAGER_BYTES, chunk_bytes
from hvd_gossip.comm.transport.choice import TransportChoice
from hvd_gossip.comm.transport.dist_graph import DistGraphs
from hvd_gossip.comm.transport.messages import NeighborAverage
from hvd_gossip.comm.transport.shared_memory import SharedBuffers
from hvd_gossip.graphs import Row, Topology, ring, schedule
from hvd_gossip.graphs.families.group_cycle import CYCLE_LENGTHS, GroupCycle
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
    yield memory_copy(shapes)
    if "shared" in paths and world.node.Get_size() == world.size > 1:
        yield Candidate("ring, shared, plain loop", shared_ring(world, ones(shapes)))
    if "messages" in paths:
        yield Candidate("ring, messages, plain loop", message_ring(world, ones(shapes)))
    yield Candidate("MPI allreduce", allreduce(world, ones(shapes)))
    if world.latency and chunk_bytes(world) <= EAGER_BYTES:
        yield from global_averages(world, shapes)
        yield from group_averages(world, shapes, paths)
    if horovod_transport.installed():
        yield horovod(world, shapes)
    for graph, path, compression in itertools.product(graphs, paths, compressions):
        yield gossip(world, shapes, graph, path, compression)
    for graph in graphs if "messages" in paths else ():
        if not is_auto(graph) and (topology := schedule(graph, world.size)(0, 0)).lattice:
            yield whole_vectors(world, shapes, graph, topology)


def memory_copy(shapes: Sequence[torch.Size]) -> Candidate:
    """Return a plain copy of the buffer, the time of reading and writing it once."""
    source, target = ones(shapes), ones(shapes)
    return Candidate("memory copy", lambda: target.copy_(source))


def global_averages(world: World, shapes: Sequence[torch.Size]) -> Iterator[Candidate]:
    """Yield the means of all ranks that compete over TCP: Gloo's, ours, and that of a group of all."""
    buffer, group = ones(shapes), NeighborMixer(world, schedule("complete", 1), groups=[world.size])
    group.set_round(0, 0)

    def gloo() -> None:
        torch.distributed.all_reduce(buffer)
        buffer.div_(world.size)

    if start_gloo(world):
        yield Candidate("Gloo allreduce", gloo)
    yield Candidate("our global average", lambda: mean_(world, buffer))
    yield Candidate("our average of one group", lambda: group.mix([buffer]), free=group.free)


def group_averages(world: World, shapes: Sequence[torch.Size], paths: Sequence[str]) -> Iterator[Candidate]:
    """Yield an average in groups of nodes for each size of a `GroupCycle`, by MPI and, if asked for, by Gloo."""
    cycle = GroupCycle(world.nodes())
    backends = ["mpi", "gloo"] if "gloo" in paths else ["mpi"]
    for level, backend in itertools.product(range(len(cycle.sizes)), backends):
        yield group_average(world, shapes, cycle, level, backend)


def group_average(world: World, shapes: Sequence[torch.Size], cycle: GroupCycle, level: int, backend: str) -> Candidate:
    """Return the average in groups of one size; it reports what leaves a node, for a comparison with its link."""
    buffer = ones(shapes)
    choice = TransportChoice(world, backend)
    choice.follow([buffer])
    mixer = NeighborMixer(world, cycle, choice=choice)
    # A training run builds the communicators and connections of a cycle once, so they are not timed.
    for index in range(max(CYCLE_LENGTHS)):
        mixer.set_partition(index, level)
        mixer.mix([torch.ones(world.size)])
    first = cycle.partition(0, level)
    nodes = getattr(first, "between", first).degree + 1
    rounds = 0

    def run() -> None:
        nonlocal rounds
        mixer.set_partition(rounds, level)
        mixer.mix([buffer])
        rounds += 1

    def sent() -> tuple[int, int, int]:
        phases = 2 if nodes > 2 else 1
        return rounds * 2 * (nodes - 1) * buffer.nbytes // nodes, mixer.traffic.messages, rounds * phases

    return Candidate(f"groups of {nodes} nodes{', gloo' if backend == 'gloo' else ''}", run, sent, mixer.free)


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


def allreduce(world: World, buffer: Tensor) -> Callable[[], None]:
    """Return a function that replaces a float32 vector by its mean over all ranks, by one call of MPI."""

    def run() -> None:
        world.comm.Allreduce(MPI.IN_PLACE, buffer.numpy())
        buffer.div_(world.size)

    return run


def message_ring(world: World, buffer: Tensor) -> Callable[[], None]:
    """Return a function that averages a float32 vector over a ring, by the neighborhood collective alone."""
    topology = ring(world.size)
    row, comm = topology.row(world.rank), DistGraphs(world)[topology]
    degree, chunks = len(row.sources), buffer.split(CHUNK_BYTES // 4)
    # Two buffers, so that a chunk can arrive while the one before it is averaged.
    received = [torch.empty(degree * len(chunks[0])) for _ in range(2)]

    def start(index: int) -> tuple[Any, Tensor]:
        chunk, space = chunks[index], received[index % 2][: degree * len(chunks[index])]
        return comm.Ineighbor_allgather(chunk.numpy(), space.numpy()), space.view(degree, -1)

    def run() -> None:
        pending = start(0)
        for index, chunk in enumerate(chunks):
            request, parts = pending
            if index + 1 < len(chunks):
                pending = start(index + 1)
            request.Wait()
            average_into(chunk, chunk, row, list(parts))

    return run


def shared_ring(world: World, buffer: Tensor) -> Callable[[], None]:
    """Return a function that averages a float32 vector over a ring in shared memory, with one barrier."""
    row = ring(world.size).row(world.rank)
    buffers = SharedBuffers(world, world.node, [(torch.float32, len(buffer))] * 2)
    for vector in buffers.own.vectors:
        vector.copy_(buffer)
    ranks = (world.rank, *row.sources.tolist())
    chunks = {
        (rank, side): buffers.segments[rank].vectors[side].split(CHUNK_BYTES // 4) for rank in ranks for side in (0, 1)
    }
    fronts = itertools.cycle((0, 1))

    def run() -> None:
        front = next(fronts)
        world.node.Barrier()
        for index, out in enumerate(chunks[world.rank, 1 - front]):
            parts = [chunks[source, front][index] for source in row.sources.tolist()]
            average_into(out, chunks[world.rank, front][index], row, parts)

    return run


def average_into(out: Tensor, own: Tensor, row: Row, parts: Sequence[Tensor]) -> None:
    """Write the average of a row of W into `out`, by one kernel for each neighbor.

    Args:
        out: float32 vector that receives the average; it may be `own`.
        own: this rank's vector.
        row: the weights of this rank.
        parts: the vectors of the sources, in the order of the row.
    """
    weight, mean = row.self_weight, own
    for part, part_weight in zip(parts, row.source_weights.tolist(), strict=True):
        weight += part_weight
        mean = torch.lerp(mean, part, part_weight / weight, out=out)
