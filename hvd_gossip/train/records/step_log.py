"""Records of single steps, for which process 0 waits neither for its GPU nor for other processes."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from typing import Any

from torch import Tensor

from hvd_gossip.utils.accelerator import HostCopy

__all__ = ["StepLog"]


class StepLog:
    """Measures every so many steps, and passes a record on once its numbers have reached main memory.

    Args:
        interval: Steps from one record to the next, or 0 for no records.
        emit: Receives the records, in the order of their steps.
    """

    def __init__(self, interval: int, emit: Callable[[dict[str, Any]], None]) -> None:
        self._interval = interval
        self._emit = emit
        self._pending: deque[tuple[dict[str, Any], HostCopy]] = deque()
        self.begin(0)

    def begin(self, position: int) -> None:
        """Start the clock after this many steps, so that an evaluation does not count against the throughput."""
        self._position = position
        self._start = time.perf_counter()

    def step(self, position: int, lr: float, samples: float, measure: Callable[[], Tensor]) -> None:
        """Note the end of a step.

        Args:
            position: The number of steps so far.
            lr: The learning rate of this step.
            samples: The mean number of samples in a step of all replicas.
            measure: Returns its loss and gradient norm, on any device.
        """
        if self._interval and position // self._interval > self._position // self._interval:
            throughput = samples * (position - self._position) / (time.perf_counter() - self._start)
            record = {"step": position, "step/lr": lr, "step/samples_per_second": throughput}
            self._pending.append((record, HostCopy(measure())))
            self.begin(position)
        while self._pending and self._pending[0][1].has_arrived():
            self._emit_oldest()

    def flush(self) -> None:
        """Wait for all numbers, and pass their records on."""
        while self._pending:
            self._emit_oldest()

    def _emit_oldest(self) -> None:
        record, copy = self._pending.popleft()
        loss, norm = copy.values().tolist()
        self._emit(record | {"step/loss": loss, "step/gradient_norm": norm})
