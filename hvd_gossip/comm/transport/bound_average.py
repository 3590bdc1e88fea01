"""What all averages of bound parameters have in common: they end in the parameters' own memory."""

from __future__ import annotations

from abc import ABC, abstractmethod
from functools import cached_property

import torch

from hvd_gossip.comm.runtime.progress_thread import BufferProgress
from hvd_gossip.comm.transport.dist_graph import DistGraphs
from hvd_gossip.comm.transport.shared_memory import SharedBuffers
from hvd_gossip.graphs import Row, Topology
from hvd_gossip.mixing.base import Buffers
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.writes import WriteDetector

__all__ = ["BoundAverage"]


class BoundAverage(ABC):
    """`x <- W x` in place; or aside, from a published copy, while the model computes with x.

    Args:
        parameters: x.
        memory: shared by the ranks of this node, or None.

    Attributes:
        graphs: communicators with the neighbors that messages go to, or None where all ranks share memory.
    """

    graphs: DistGraphs | None = None

    def __init__(self, parameters: FlatParameters, memory: SharedBuffers | None) -> None:
        self.parameters, self._memory = parameters, memory
        self._published = WriteDetector(memory.own.vectors if memory else ())

    @property
    def waited(self) -> float:
        """Seconds spent waiting for ranks of this node so far."""
        return self._memory.waited if self._memory else 0.0

    @cached_property
    def _aside(self) -> Buffers:
        return [torch.empty_like(buffer) for buffer in self.parameters.buffers]

    @abstractmethod
    def prepare(self, topology: Topology, row: Row) -> None:
        """Prepare the averages of a graph, of which this rank has `row`."""

    @abstractmethod
    def mix(self, progress: BufferProgress | None = None, aside: bool = False) -> int:
        """Average x, or aside what `publish` has copied; return how many messages left this rank."""

    def publish(self) -> None:
        """Copy x to where it is read, once the last copy has been."""
        if self._memory:
            self._memory.wait()
        self._published.remember(self.parameters.buffers)

    def take(self) -> None:
        """Make x the average that was written aside, with what has been written into x meanwhile."""
        x = self.parameters.buffers
        if write := self._published.find(x):
            write.apply(self._aside)
        for buffer, average in zip(x, self._aside, strict=True):
            buffer.copy_(average)

    def _operands(self, aside: bool) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """Return for each buffer this rank's own term, and where the average goes."""
        x = self.parameters.buffers
        return list(zip(*((self._published.memory, self._aside) if aside else (x, x)), strict=True))
