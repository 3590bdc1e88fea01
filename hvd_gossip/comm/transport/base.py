"""What carries the values of neighbors: the interface of a transport, and the chunks in which vectors travel.

A chunk has 1 MiB on a node, and where a network has RDMA (InfiniBand and the like): received rows are still in cache
when they are added. Over TCP it has no more than Open MPI sends eagerly: the receiver asks for each fragment of a
longer message, the request waits behind the data that the receiver sends on the same connection, and the two
directions of a link take turns instead of running at once.
"""

from __future__ import annotations

import os
from abc import ABC, abstractmethod
from collections.abc import Generator, Sequence

import torch
from torch import Tensor

from hvd_gossip.comm.runtime.network import has_rdma
from hvd_gossip.comm.runtime.progress_thread import BufferProgress
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.graphs import Row, Topology
from hvd_gossip.mixing.base import Buffers, assign
from hvd_gossip.mixing.dtypes import as_real

__all__ = ["CHUNK_BYTES", "EAGER_BYTES", "Position", "Steps", "Transport", "chunk_bytes", "split"]

CHUNK_BYTES = 1 << 20
EAGER_BYTES = 60_000
"""Open MPI sends up to 64 KiB eagerly over TCP, its own header included."""
MIN_CHUNK_BYTES = 16
"""One complex number."""

Position = tuple[int, int]
"""The index of a buffer, and the length up to which its result is written."""
Steps = Generator[Position, None, int]
"""An average that yields its position, and returns how many messages have left this rank. It starts no message after
its first step that would have to wait for the next one."""


def chunk_bytes(world: World) -> int:
    """Return the bytes that go to one neighbor in one call, the same on every rank.

    The environment variable HVD_GOSSIP_CHUNK_BYTES overrides it.

    Raises:
        ValueError: on every rank, when the variable is no number of bytes, or differs between ranks.
    """
    requested = world.run_collectively(lambda: parse_bytes(os.environ.get("HVD_GOSSIP_CHUNK_BYTES")))
    world.check_same("HVD_GOSSIP_CHUNK_BYTES", requested)
    if requested is not None:
        return requested
    one_node = world.local_size == world.size
    return min(world.allgather(CHUNK_BYTES if one_node or has_rdma() else EAGER_BYTES))


def parse_bytes(text: str | None) -> int | None:
    """Return the number of bytes in the environment variable, or None where it is not set.

    Raises:
        ValueError: it is no number of at least `MIN_CHUNK_BYTES`.
    """
    if text is None or not text.strip():
        return None
    if not text.strip().isdigit() or int(text) < MIN_CHUNK_BYTES:
        raise ValueError(f"HVD_GOSSIP_CHUNK_BYTES must be an integer of at least {MIN_CHUNK_BYTES}, but got {text!r}.")
    return int(text)


def split(vector: Tensor, length: int) -> Sequence[Tensor]:
    """Return a vector in chunks of so many numbers; of a complex one, real and imaginary parts in turn."""
    values = as_real(vector)
    if values.numel() > length:
        return values.split(length)
    return (values,) if values.numel() else ()


class Transport(ABC):
    """Computes this rank's row of `W x`; all ranks make the same calls in the same order.

    A transport knows nothing of rounds, reports or dead ranks. It waits for others by `stall.wait` alone, which polls:
    a blocking call of a library comes only after the others have told that they are there, as in `TorchGroup`.

    It sends values as `sent_dtype` of the compression that `bind_parameters` is given. With `WeightedAverage` its sums
    equal those of all other transports bit for bit.

    Attributes:
        has_connections: whether `connect` would have done something for the last average, so that the next graph is
            worth computing ahead.
        layout: identifies the blocks into which the current graph is cut, if it is a dense lattice.
    """

    has_connections = False
    layout = b""
    _published: Buffers = ()

    @abstractmethod
    def prepare(self, topology: Topology, row: Row) -> None:
        """Use this graph, of which this rank has `row`, from now on; sends nothing."""

    @abstractmethod
    def average(self, x: Buffers, out: Buffers, progress: BufferProgress | None = None) -> int:
        """Write `out <- W x`, perhaps in a second thread, and return how many messages left this rank.

        Args:
            x: the vectors, or what `publish` has returned.
            out: x itself; for a published x other vectors, the same in each call.
            progress: may be told by `report(buffer, length)` how much of `out` is ready, for parts of a model.
        """

    def steps(self, x: Buffers, out: Buffers) -> Steps:
        """Return `average` in steps, for a transport that allows no second thread; by default the first does all."""
        messages = self.average(x, out)
        yield len(x), 0
        return messages

    def publish(self, x: Buffers) -> Buffers:
        """Return a copy of x where neighbors get it best; it stays as it is until the next one."""
        self._published = self._published or [torch.empty_like(buffer) for buffer in x]
        assign(self._published, x)
        return self._published

    def keeps_cliques(self, topology: Topology) -> bool:
        """Return whether this averages cliques or a lattice faster than messages of slices, alike on all ranks."""
        return False

    def connect(self, topology: Topology) -> None:  # noqa: B027
        """Set up ahead, in a second thread, what `average` would set up for a graph."""

    def free(self) -> None:  # noqa: B027
        """Close the connections; calling it again does nothing."""
