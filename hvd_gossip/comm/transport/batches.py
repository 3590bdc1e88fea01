"""The backend of NCCL and Gloo: batches of messages of torch.distributed, whose values stay on their device.

No second thread may use the group, so an average that runs behind the computation is *enqueued*. For NCCL all of its
work goes to a second stream at once, and the host waits for late ranks only when the result is needed. For Gloo its
messages are started, and the rest is done when the result is needed.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from functools import partial
from itertools import islice
from operator import sub
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.comm.transport.backend import TCP_PIECE_BYTES, Backend, Exchange, Group, Slices
from hvd_gossip.comm.transport.base import Steps
from hvd_gossip.comm.transport.chunks import Edges, Neighbors
from hvd_gossip.comm.transport.script_group import ScriptGroup
from hvd_gossip.comm.transport.torch_group import Messages, TorchGroup
from hvd_gossip.mixing.base import Buffers
from hvd_gossip.mixing.dtypes import accumulation_dtype, as_real
from hvd_gossip.mixing.kernels.weighted_average import rounded
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.torch_internals import allgather_vector, reduce_scatter_vector

__all__ = ["BatchBackend", "Enqueued", "finish", "mean_by", "mean_steps"]

CHUNK_BYTES = 32 << 20
"""For one neighbor in one batch: a millisecond of a fast network, and little of the memory of a GPU."""
MAX_PIECES = 2
"""Of a group average by NCCL. A piece may cost the host one call for each member, during which the GPU may idle."""
TRIAL_LENGTH = 1024
ALIGNED_LENGTH = 8
"""So many floats fill a multiple of 16 bytes. NCCL copies messages that begin elsewhere byte by byte."""
COLLECTIVE_KEY = 2
"""Tells the notices of these collectives from those of other exchanges."""
TCP_CHUNK_BYTES = 256 << 10
"""That of Gloo between nodes: more would wait in the queues of a slow link, and its acknowledgments behind it."""


def finish(steps: Steps) -> int:
    """Take all steps of an average, and return its messages."""
    try:
        while True:
            next(steps)
    except StopIteration as end:
        return end.value


def split_at(vector: Tensor, bounds: Sequence[int]) -> list[Tensor]:
    return list(vector.split_with_sizes(list(map(sub, bounds[1:], bounds))))


def are_even(bounds: Sequence[int]) -> bool:
    return len(set(map(sub, bounds[1:], bounds))) == 1


class NodeRing:
    """NCCL's reduce-scatter and allgather. An all-to-all would connect all pairs of GPUs, which can take gigabytes.

    PyTorch runs a list of unequal slices as one reduction or broadcast each, in place. Equal ones it would copy, so
    they are passed as one vector.
    """

    def __init__(self, carrier: TorchGroup | ScriptGroup, group: Group) -> None:
        self._start = partial(carrier.collective, group.ranks)
        self._place = group.place

    def reduce_scatter(self, vector: Tensor, bounds: Sequence[int]) -> None:
        """Replace this rank's slice by its sum over all members."""
        own = vector[bounds[self._place] : bounds[self._place + 1]]
        if are_even(bounds):
            wait = self._start(lambda nccl: reduce_scatter_vector(nccl, own, vector), COLLECTIVE_KEY)
        else:
            wait = self._start(lambda nccl: nccl.reduce_scatter([own], [split_at(vector, bounds)]), COLLECTIVE_KEY)
        wait()

    def allgather(self, vector: Tensor, bounds: Sequence[int]) -> None:
        """Replace the other slices by those of their owners."""
        own = vector[bounds[self._place] : bounds[self._place + 1]]
        if are_even(bounds):
            wait = self._start(lambda nccl: allgather_vector(nccl, vector, own), None)
        else:
            wait = self._start(lambda nccl: nccl.allgather([split_at(vector, bounds)], [own]), None)
        wait()


class BatchBackend(Backend):
    """Carries averages by a group of torch.distributed, with one batch or collective for each exchange.

    Memory: a few chunks for each source. A group average by NCCL holds all that it has received, and so does any
    average while it is enqueued for Gloo.
    """

    def __init__(self, group: TorchGroup | ScriptGroup) -> None:
        self._group = group
        is_tcp = group.blocks_host and group.spans_nodes
        self.piece_bytes = TCP_PIECE_BYTES if is_tcp else CHUNK_BYTES
        self.chunk_bytes = TCP_CHUNK_BYTES if is_tcp else CHUNK_BYTES
        self.lead_bytes = CHUNK_BYTES if group.blocks_host else 0
        self.is_nccl = not group.blocks_host
        self.starts_all = group.blocks_host
        self.max_pieces = None if group.blocks_host else MAX_PIECES
        self.unit = 1 if group.blocks_host else ALIGNED_LENGTH

    def start(self, peers: Neighbors, sent: Slices, received: Slices) -> Callable[[], None]:
        assert isinstance(peers, Edges)
        self.messages += len(peers.destinations)
        return self._group.batch(messages(peers.destinations, sent), messages(peers.sources, received), peers.tag)

    def connect(self, groups: Sequence[Group]) -> None:
        subgroups = self._group.subgroups
        if subgroups is None:
            return
        new = [group for group in groups if group.size > 1 and (group.ranks, group.is_node) not in subgroups.used]
        if new:
            # NCCL allocates its buffers outside of PyTorch's cache, which may hold all of the GPU's memory.
            accelerator.empty_cache(self._group.device)
        subgroups.users.update(group.ranks for group in groups)
        self._group.connect([group.ranks for group in groups])
        for group in new:
            if subgroups.get(group.ranks) is not None:
                subgroups.used.add((group.ranks, group.is_node))
                self._use_once(group)

    def use_blocks(self, layout: bytes, block: Group | None) -> None:
        subgroups = self._group.subgroups
        if subgroups is None or layout == subgroups.layout:
            return
        has_ended = subgroups.end_layout()
        is_new = subgroups.begin_layout(layout, block.ranks if block else ())
        if has_ended or is_new:
            self.connect([block] if block and is_new else [])

    def _use_once(self, group: Group) -> None:
        """Let NCCL connect the members now. It does so at first use, when activations would fill the memory."""
        rows = torch.zeros(group.size, TRIAL_LENGTH, dtype=torch.float32, device=self._group.device)
        bounds = range(0, rows.numel() + 1, TRIAL_LENGTH)
        if ring := self.ring_of(group):
            ring.reduce_scatter(rows.view(-1), bounds)
            ring.allgather(rows.view(-1), bounds)
        else:
            self._all_to_all(group, Exchange(rows.flatten().clone(), bounds, rows, is_gather=False), COLLECTIVE_KEY)()

    def ring_of(self, group: Group) -> NodeRing | None:
        subgroups = self._group.subgroups
        if not group.is_node or subgroups is None or (group.ranks, True) not in subgroups.used:
            return None
        return NodeRing(self._group, group)

    def start_in_group(self, peers: Neighbors, group: Group, exchange: Exchange) -> Callable[[], None]:
        subgroups = self._group.subgroups
        # The communicator of a `NodeRing` must not connect all of its pairs.
        if subgroups is None or subgroups.get(group.ranks) is None or (group.ranks, True) in subgroups.used:
            return super().start_in_group(peers, group, exchange)
        assert isinstance(peers, Edges)
        self.messages += group.size - 1
        return self._all_to_all(group, exchange, peers.tag)

    def _all_to_all(self, group: Group, exchange: Exchange, key: int) -> Callable[[], None]:
        vector, bounds, matrix, is_gather = exchange
        # Lists of views allow unequal slices and aligned rows without a copy, unlike `all_to_all_single`.
        slices = split_at(vector, bounds)
        rows = list(matrix.unbind()) if matrix.dim() > 1 else [matrix] * group.size
        slices[group.place] = rows[group.place] = vector[:0]
        if is_gather:
            return self._group.collective(group.ranks, lambda nccl: nccl.alltoall(slices, rows), key=None)
        return self._group.collective(group.ranks, lambda nccl: nccl.alltoall(rows, slices), key)

    def stream(
        self, peers: Neighbors, chunks: Sequence[Tensor], dtype: torch.dtype, ahead: int | None = None
    ) -> Iterator[Sequence[Tensor]]:
        assert isinstance(peers, Edges)
        self.messages += len(chunks) * len(peers.destinations)
        start = partial(start_exchange, self._group, peers.sources, peers.destinations, peers.tag)
        waits = (start(rounded(chunk, dtype)) for chunk in chunks)
        # The first chunks leave now, rather than when the caller asks for the first arrival.
        pending = deque(islice(waits, ahead or self.in_flight()))

        def arrivals() -> Iterator[Sequence[Tensor]]:
            while pending:
                yield pending.popleft()()
                pending.extend(islice(waits, 1))

        return arrivals()


def messages(ranks: Sequence[int], slices: Slices) -> Messages:
    """Return each slice as a vector, with the rank at its other end."""
    spans = zip(ranks, slices.begins, slices.lengths, strict=True)
    offset = slices.tensor.storage_offset()
    return [(rank, slices.tensor.as_strided((length,), (1,), offset + begin)) for rank, begin, length in spans]


def start_exchange(
    group: TorchGroup | ScriptGroup, sources: Sequence[int], destinations: Sequence[int], key: int, vector: Tensor
) -> Callable[[], list[Tensor]]:
    """Send a vector to all destinations, and return a function that waits for the vectors of the sources."""
    sent = vector.to(group.device)
    received = [(rank, torch.empty_like(sent)) for rank in sources]
    wait = group.batch([(rank, sent) for rank in destinations], received, key)

    def arrived() -> list[Tensor]:
        wait()
        return [part.to(vector.device) for _, part in received]

    return arrived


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
        self._operations = 0
        group.unfinished.append(self.result)
        if group.blocks_host:
            self._advance()
            return
        with group.in_background(), accelerator.beside(accelerator.marks(tensors)):
            while self._messages is None:
                self._advance()
        self._operations = group.started
        if group.must_run_alone:
            self.wait(math.inf, math.inf)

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
        # A stream that waits for a missing rank would block the host later, where no stall is reported.
        self._group.wait_for_peers(self._operations)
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
