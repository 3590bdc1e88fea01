"""Averages by batches of messages of torch.distributed: values stay on their device, which also computes the mean.

No second thread may use the group, so an average that runs behind the computation is *enqueued*. For NCCL all of its
work goes to a second stream at once. For Gloo its messages are started, and the rest is done when the result is needed.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from functools import partial
from itertools import islice
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.comm.runtime.progress_thread import BufferProgress
from hvd_gossip.comm.transport.base import Steps, Transport, split
from hvd_gossip.comm.transport.messages import check_buffer
from hvd_gossip.comm.transport.torch_group import TorchGroup
from hvd_gossip.graphs import Row, Topology
from hvd_gossip.mixing.base import Buffers
from hvd_gossip.mixing.dtypes import accumulation_dtype, as_real, sent_dtype
from hvd_gossip.mixing.kernels.weighted_average import rounded, weighted_average
from hvd_gossip.utils import accelerator

__all__ = ["BatchTransport", "Enqueued", "exchange_now", "finish", "mean_by", "mean_steps"]

CHUNK_BYTES = 32 << 20
"""For one neighbor in one batch: a millisecond of a fast network, and little of the memory of a GPU."""
TCP_CHUNK_BYTES = 256 << 10
"""That of Gloo between nodes: more would wait in the queues of a slow link, and its acknowledgments behind it."""


def finish(steps: Steps) -> int:
    """Take all steps of an average, and return its messages."""
    try:
        while True:
            next(steps)
    except StopIteration as end:
        return end.value


def start_exchange(group: TorchGroup, row: Row, vector: Tensor, key: int) -> Callable[[], list[Tensor]]:
    """Send a vector to the out-neighbors of a row; return a function that gives those of its in-neighbors."""
    sent = vector.to(group.device)
    received = [(rank, torch.empty_like(sent)) for rank in row.sources.tolist()]
    wait = group.batch([(rank, sent) for rank in row.destinations.tolist()], received, key)

    def arrived() -> list[Tensor]:
        wait()
        return [part.to(vector.device) for _, part in received]

    return arrived


def exchange_now(group: TorchGroup, row: Row, key: int, vector: Tensor) -> list[Tensor]:
    """Do the same, and wait for the vectors."""
    return start_exchange(group, row, vector, key)()


class BatchTransport(Transport):
    """One batch for each chunk; the next one travels while the last one is added.

    Args:
        group: carries them.
        compression: the dtype that exchanged values are rounded to, or None.

    Memory: two chunks for each in-neighbor; all of x for each while Gloo's average is enqueued.
    """

    def __init__(self, group: TorchGroup, compression: torch.dtype | None) -> None:
        self._group, self._compression = group, compression
        self._chunk_bytes = TCP_CHUNK_BYTES if group.blocks_host and group.spans_nodes else CHUNK_BYTES

    @property
    def waited(self) -> float:
        return self._group.waited

    def prepare(self, topology: Topology, row: Row) -> None:
        self._row, self._key = row, topology.short_fingerprint

    def average(self, x: Buffers, out: Buffers, progress: BufferProgress | None = None) -> int:
        return finish(self._steps(x, out, ahead=2))

    def steps(self, x: Buffers, out: Buffers) -> Steps:
        return self._steps(x, out, math.inf if self._group.blocks_host else 2)

    def _steps(self, x: Buffers, out: Buffers, ahead: float) -> Steps:
        row, count = self._row, 0
        chunks = self._start_chunks(x, out)
        pending = deque(chunks if ahead == math.inf else islice(chunks, int(ahead)))
        yield 0, 0
        while pending:
            yield pending.popleft()()
            pending.extend(islice(chunks, 1))
            count += 1
        return count * len(row.destinations)

    def _start_chunks(self, x: Buffers, out: Buffers) -> Iterator[Callable[[], tuple[int, int]]]:
        """Start one chunk after the other, and yield what completes it."""
        row, key = self._row, self._key

        def complete(arrived: Callable[[], list[Tensor]], own: Tensor, result: Tensor, *place: Any) -> Any:
            weighted_average(row, sent_dtype(own.dtype, self._compression)).compute(result, own, arrived())
            return place

        for index, (buffer, results) in enumerate(zip(x, out, strict=True)):
            check_buffer(buffer)
            dtype = sent_dtype(buffer.dtype, self._compression)
            length = max(2, self._chunk_bytes // dtype.itemsize)
            for number, (own, result) in enumerate(zip(split(buffer, length), split(results, length), strict=True), 1):
                arrived = start_exchange(self._group, row, rounded(own, dtype), key)
                yield partial(complete, arrived, own, result, index, number * length // (1 + buffer.is_complex()))


def mean_steps(group: TorchGroup, x: Buffers, out: Buffers, compression: torch.dtype | None = None) -> Steps:
    """Return `out <- 11^T/n x` in steps; sums are taken in float32 or better, unless there is a compression."""
    pending = []
    for buffer, result in zip(map(as_real, x), map(as_real, out), strict=True):
        dtype = compression or accumulation_dtype(buffer.dtype)
        if compression:
            # A sum of 16 bits could overflow.
            values = (buffer / group.size).to(group.device, dtype)
        elif (result.device, result.dtype) == (group.device, dtype):
            values = result if result.data_ptr() == buffer.data_ptr() else result.copy_(buffer)
        else:
            values = buffer.to(group.device, dtype)
        pending.append((group.add_up(values), values, result))
    yield 0, 0
    for wait, values, result in pending:
        wait()
        if not compression:
            values.div_(group.size)
        if values is not result:
            result.copy_(values)
    return 0


def mean_by(group: TorchGroup | None, compression: torch.dtype | None = None) -> Callable[[Tensor, int], Any] | None:
    """Return what lets `allreduce.mean_buffers` take the mean of each buffer by a group, if there is one."""
    return None if group is None else lambda buffer, _: finish(mean_steps(group, [buffer], [buffer], compression))


class Enqueued:
    """An average behind the computation, in the caller's thread; it is waited for as a future and as its progress.

    Args:
        group: carries it.
        steps: of the average.
        tensors: what it reads and writes.
        waiting_for: the context of its waits.
    """

    def __init__(
        self, group: TorchGroup, steps: Steps, tensors: Sequence[Tensor], waiting_for: AbstractContextManager[Any]
    ) -> None:
        self._group, self._steps, self._tensors, self._waiting_for = group, steps, tensors, waiting_for
        self._written: list[tuple[tuple[float, float], list[accelerator.Mark]]] = []
        self._messages: int | None = None
        group.unfinished.append(self.result)
        if group.blocks_host:
            self._advance()
            return
        with accelerator.beside(accelerator.marks(tensors)):
            while self._messages is None:
                self._advance()

    def _advance(self) -> None:
        place: tuple[float, float] = math.inf, math.inf
        try:
            with self._waiting_for, torch.no_grad():
                place = next(self._steps)
        except StopIteration as end:
            self._messages = end.value or 0
        self._written.append((place, accelerator.marks(self._tensors)))

    def wait(self, buffer: float, length: float) -> bool:
        """Let what the caller does next find the first `length` values of a buffer written."""
        while self._written[-1][0] < (buffer, length):
            self._advance()
        accelerator.follow(next(marks for place, marks in self._written if place >= (buffer, length)))
        return True

    def result(self) -> int:
        """Do the same for all values, and return the number of messages."""
        if self.result in self._group.unfinished:
            self._group.unfinished.remove(self.result)
        self.wait(math.inf, math.inf)
        return self._messages or 0

    def exception(self) -> None:
        """Do the same, and raise at once what a future would return."""
        self.result()
