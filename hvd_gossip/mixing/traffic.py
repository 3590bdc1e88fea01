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

__all__ = ["Traffic"]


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
    """

    bytes: int = 0
    messages: int = 0
    seconds: float = 0.0
    waited: float = 0.0
    neighbors: int = 0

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

    def count_allreduce(self, buffer: Tensor, size: int, dtype: torch.dtype | None = None) -> None:
        """Add a ring allreduce of n ranks, the cheapest there is: `2 (n - 1)/n` of the buffer, `2 (n - 1)` messages."""
        nbytes = buffer.nbytes if dtype is None else buffer.numel() * dtype.itemsize
        self.bytes += 2 * (size - 1) * nbytes // size
        self.messages += 2 * (size - 1)
