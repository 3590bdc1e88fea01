"""Where parameters lie, and how their average reaches a rank, is decided once.

Neighbors on the same node read each other's values from shared memory; everything else travels by messages.
"""

from __future__ import annotations

import os
import warnings
from typing import TYPE_CHECKING

import numpy as np

from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.base import CHUNK_BYTES, Transport
from hvd_gossip.comm.transport.dist_graph import DistGraphs
from hvd_gossip.comm.transport.messages import MessageTransport, NeighborAverage
from hvd_gossip.comm.transport.mpi_backend import MpiBackend
from hvd_gossip.comm.transport.shared_average import SharedTransport
from hvd_gossip.comm.transport.shared_memory import SharedBuffers
from hvd_gossip.mixing.dtypes import sent_dtype
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.kernels import compiled_mean

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

__all__ = ["bind_parameters", "use_shared_memory"]

MIN_SLICED_BYTES = {True: 2 << 20, False: 16 << 20}
"""Bytes of all parameters from which slices are computed: below, waiting for all ranks costs more than memory.

The keys tell whether the compiled functions average the parameters."""


def bind_parameters(
    world: World, parameters: FlatParameters, average: NeighborAverage, node: Intracomm | None, overlap: bool
) -> Transport | None:
    """Choose how parameters are averaged, alike on all ranks, and move them to shared memory where that helps.

    Args:
        world: the ranks.
        parameters: of this rank.
        average: how vectors are averaged.
        node: the ranks that share this rank's memory, or None to send messages to all.
        overlap: whether averages run in the background.

    Returns:
        Their transport, or None where they are averaged by messages as any other vector is.
    """
    memory = share_memory(world, parameters, node)
    compiled = all(compiled_mean.can_average(x, sent_dtype(x.dtype, average.compression)) for x in parameters.buffers)
    near = list(memory.segments) if memory else [world.rank]
    reports = world.allgather((overlap, memory is not None, len(near), min(near), compiled))
    overlaps, shares, reached, nodes, compiles = zip(*reports, strict=True)
    if not any(overlaps) and not any(shares):
        return None
    if memory is None or min(reached) < world.size:
        graphs = DistGraphs(world, exclude=near if memory else ())
        backend = MpiBackend(average.chunk_bytes, world.latency, average.is_direct)
        return MessageTransport(graphs, backend, average.compression, memory, np.array(nodes))
    if any(overlaps):
        # In the background nobody shall wait for more ranks than the neighbors.
        return SharedTransport(world.rank, parameters, memory, average.compression, piece_bytes=CHUNK_BYTES)
    sliced = memory.nbytes >= MIN_SLICED_BYTES[all(compiles)]
    return SharedTransport(world.rank, parameters, memory, average.compression, is_sliced=sliced)


def share_memory(world: World, parameters: FlatParameters, node: Intracomm | None) -> SharedBuffers | None:
    """Return memory for the parameters that the ranks of the node share, or None where there is none."""
    on_cpu = all(buffer.device.type == "cpu" for buffer in parameters.buffers)
    if node is None or not on_cpu or node.Get_size() == 1:
        return None
    try:
        return SharedBuffers(world, node, parameters.kinds)
    except OSError as error:
        if node.Get_rank() == 0:
            warnings.warn(f"{error}. Ranks on the same node will send messages instead.", RuntimeWarning, stacklevel=2)
        return None


def use_shared_memory(requested: bool | None) -> bool:
    """Return whether to use shared memory: as requested, or as HVD_GOSSIP_SHARED_MEMORY says.

    Raises:
        ValueError: the environment variable is neither 0 nor 1.
    """
    if requested is not None:
        return requested
    value = os.environ.get("HVD_GOSSIP_SHARED_MEMORY", "1")
    if value not in ("0", "1"):
        raise ValueError(f"HVD_GOSSIP_SHARED_MEMORY must be 1, or 0 to disable shared memory, but got {value!r}.")
    return value == "1"
