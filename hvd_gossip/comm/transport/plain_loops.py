"""Averages by bare MPI calls in plain loops: the lower bounds that benchmarks compare the package with."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.comm.runtime import mpi as MPI
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.chunks import CHUNK_BYTES
from hvd_gossip.comm.transport.dist_graph import DistGraphs
from hvd_gossip.comm.transport.shared_memory import SharedBuffers
from hvd_gossip.graphs import Row, ring

__all__ = ["allreduce", "barrier", "message_ring", "shared_ring"]


def barrier(world: World) -> None:
    """Wait for all ranks by MPI's own barrier, which they leave within a few latencies of each other."""
    world.comm.Barrier()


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
