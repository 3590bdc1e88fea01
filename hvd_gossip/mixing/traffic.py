"""What averaging costs a rank: bytes, messages, neighbors and seconds."""

from __future__ import annotations

import operator
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import astuple, dataclass
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.utils import accelerator

__all__ = ["Traffic", "ring_share"]


@dataclass
class Traffic:
    """What one rank has sent and waited for so far.

    Attributes:
        bytes: values that its neighbors received, by messages or by reading shared memory, in bytes.
        messages: messages that left the rank.
        seconds: time inside mixing. After `time_on` a GPU, it is the time for which mixing held up the computation
            there; `plus` and `since` wait for the GPU, so that their results are complete.
        waited: the part of it, or of computation that hides it, in which the rank waited for others, in seconds
            of the host.
        neighbors: neighbors that received something, counted anew in every round.
        inter_node_bytes: the part of `bytes` that is known to have left the node. Where an average is counted for all
            ranks alike, each has the mean over the ranks.
        allreduce_bytes: the part of `bytes` in allreduces of the whole job, whose nodes `between_nodes` is told.
    """

    bytes: int = 0
    messages: int = 0
    seconds: float = 0.0
    waited: float = 0.0
    neighbors: int = 0
    inter_node_bytes: int = 0
    allreduce_bytes: int = 0

    def __post_init__(self) -> None:
        self._stopwatch: accelerator.Stopwatch | None = None

    def time_on(self, tensors: Sequence[Tensor]) -> None:
        """Measure `seconds` on the GPU of these tensors from now on, or by the host's clock if they are on none."""
        device = next((tensor.device for tensor in tensors if accelerator.has_streams(tensor)), None)
        if device == (self._stopwatch.device if self._stopwatch else None):
            return
        self._collect()
        self._stopwatch = None if device is None else accelerator.Stopwatch(device)

    def _collect(self) -> None:
        """Wait for the intervals that the GPU has yet to complete, and add them."""
        if self._stopwatch:
            self.seconds += self._stopwatch.take_seconds(waits=True)

    def _totals(self) -> tuple[Any, ...]:
        self._collect()
        return astuple(self)

    def plus(self, other: Traffic) -> Traffic:
        """Return the sum of both."""
        return Traffic(*map(operator.add, self._totals(), other._totals()))

    def since(self, before: Traffic) -> Traffic:
        """Return what was added after `before` was copied from this object."""
        return Traffic(*map(operator.sub, self._totals(), before._totals()))

    def start(self) -> Any:
        """Return the beginning of an interval; `start` and `stop` cost less than `timed`."""
        return self._stopwatch.start() if self._stopwatch else time.perf_counter()

    def stop(self, start: Any) -> None:
        """Add the time since `start` to `seconds`; that of a GPU is added once the GPU has got there."""
        if self._stopwatch:
            self._stopwatch.stop(start)
            self.seconds += self._stopwatch.take_seconds()
        else:
            self.seconds += time.perf_counter() - start

    @contextmanager
    def timed(self) -> Iterator[None]:
        """Add the seconds spent inside to `seconds`."""
        start = self.start()
        try:
            yield
        finally:
            self.stop(start)

    def count_allreduce(
        self, buffer: Tensor, size: int, dtype: torch.dtype | None = None, inter_node_share: float | None = None
    ) -> None:
        """Add a ring allreduce of n ranks, the cheapest there is: `2 (n - 1)/n` of the buffer, `2 (n - 1)` messages.

        Args:
            buffer: what is averaged.
            size: the number of ranks, n.
            dtype: the format in which it travels (default: its own).
            inter_node_share: the fraction that leaves its node (default: that of a ring through the whole job).
        """
        nbytes = buffer.nbytes if dtype is None else buffer.numel() * dtype.itemsize
        sent = 2 * (size - 1) * nbytes // size
        self.bytes += sent
        self.messages += 2 * (size - 1)
        if inter_node_share is None:
            self.allreduce_bytes += sent
        else:
            self.inter_node_bytes += round(inter_node_share * sent)

    def between_nodes(self, nodes: Sequence[int]) -> float:
        """Return the bytes that have left the node, given the node of each rank of the job."""
        return self.inter_node_bytes + ring_share(nodes) * self.allreduce_bytes


def ring_share(nodes: Sequence[int]) -> float:
    """Return the fraction of a ring's links that join two nodes, if it visits each node once.

    Args:
        nodes: the node of each rank, or nothing if each rank counts as a node.

    Example:
        >>> ring_share([0, 0, 0, 0, 1, 1, 1, 1]), ring_share([0, 0])
        (0.25, 0.0)
    """
    count = len(set(nodes))
    if count == 1:
        return 0.0
    return count / len(nodes) if nodes else 1.0
