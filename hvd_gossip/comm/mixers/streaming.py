"""Gossip that is fitted to the links: each pair of neighbors exchanges what its link carries behind the computation.

An exchange begins after a step, and is added a *period* later. A pair whose link carries the whole model in that time
sends it as it is. Any other sends bfloat16, of as large a *fragment* as fits, and goes on with the next fragment in its
next exchange. Both ranks measure how long an exchange took, wish for a size of the next one, and take the smaller wish.

Source: Tang et al., FusionLLM (2024), arXiv:2410.12707, compresses activations by the measured time of each link; the
use for gossip is ours.
"""

from __future__ import annotations

import math
import statistics
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.comm.mixers.base import RankMixer, check_schedule
from hvd_gossip.comm.runtime import progress_thread, stall
from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks
from hvd_gossip.comm.runtime.progress_thread import ProgressThread, result_of
from hvd_gossip.comm.runtime.stall import Waiting
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport import allreduce, base
from hvd_gossip.comm.transport.chunks import Edges, memory_of
from hvd_gossip.graphs import Schedule
from hvd_gossip.mixing.base import Buffers
from hvd_gossip.mixing.dtypes import as_real, sent_dtype
from hvd_gossip.mixing.kernels.weighted_average import rounded
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.mixing.writes import WriteDetector

__all__ = ["StreamingMixer"]

UNITS = 1 << 16
"""Fragments begin and end at so many places of each buffer."""
FIRST_BYTES, MIN_BYTES = 1 << 16, 1 << 12
"""What a rank wishes for before it has measured anything, and at least."""
BUSY_PART = 0.5
"""The part of a period that an exchange shall take; the rest is for ranks that are late."""
MIN_PERIOD_SECONDS, MIN_PERIOD_LATENCIES = 0.12, 8
"""A period is so long that neither the work of starting an exchange nor the latency counts."""
LOOKS, SOCKET_BYTES = 10, 1 << 17
"""The thread looks so often in a period, for each look disturbs the computation; and before a socket runs empty."""
AGREED_EVERY = 16
"""Exchanges from one agreement of all ranks on the period to the next, after the first few."""
WISH, VALUES = range(2)
"""Tags of messages."""


@dataclass
class Link:
    """What a rank knows of one neighbor.

    Attributes:
        place: where their next fragment begins, in units; both know it.
        wish: the bytes that this rank would send.
    """

    place: int
    wish: int


@dataclass
class Fragment:
    """What is under way to one neighbor.

    Attributes:
        rank: the neighbor.
        weight: that of its edge.
        views: of x, as much as this rank wishes for.
        values: what they held when the exchange began, rounded if the wish needs that.
        differences: the neighbor's values less these, for the beginning of each view, once the exchange has ended.
        nbytes: what has been sent then.
    """

    rank: int
    weight: float
    views: list[Tensor]
    values: list[Tensor]
    differences: list[Tensor] = field(default_factory=list)
    nbytes: int = 0


class StreamingMixer(RankMixer):
    """`x_i <- x_i + sum_j W[i, j] (Q(s_j) - Q(s_i))`, s a fragment of x as it was a period ago, for a symmetric W.

    In each step, `mix` comes before the local update and `start_mix` after it.

    Args:
        world: the ranks.
        schedule: round -> graph; a round is an exchange.

    Attributes:
        period: steps from one exchange to the next, the same on all ranks.
        links: by the rank of the neighbor.

    Raises:
        ValueError: on every rank, when the schedule does not fit, or MPI allows no second thread.
    """

    def __init__(self, world: World, schedule: Schedule) -> None:
        check_schedule(world, schedule)
        world.raise_collectively(progress_thread.check_allowed(world.size > 1, "fit_to_link exchanges"))
        self.size, self.schedule, self.traffic = world.size, schedule, Traffic()
        self.period, self.links = 1, dict[int, Link]()
        self._world, self._chunk_bytes, self._thread = world, base.chunk_bytes(world), ProgressThread()
        self._ranks = CollectiveChecks(world.duplicate(), world.name and world.unique_name("streams"))
        self._min_period_seconds = max(MIN_PERIOD_SECONDS, MIN_PERIOD_LATENCIES * max(world.allgather(world.latency)))
        self._round = self._epoch = self._steps_left = 0
        self._wish, self._neighbors = FIRST_BYTES, list[int]()
        self._step_seconds, self._last_step = deque([self._min_period_seconds], maxlen=9), 0.0
        self._fragments: list[Fragment] = []
        self._exchange: Future | None = None
        self._writes, self._replaced = WriteDetector(), list[Tensor]()
        self._spaces: dict[tuple[int, torch.dtype, torch.device], Tensor] = {}
        name = world.unique_name("mixer")
        self._waiting_for = world.stall_reporter.context(name, lambda: self._round, self._describe_wait)
        world.register_cleanup(self._thread.free)

    def set_schedule(self, schedule: Schedule) -> None:
        check_schedule(self._world, schedule)
        self.schedule = schedule

    def set_round(self, round: int, epoch: int) -> None:
        """Set the epoch; rounds are counted here."""
        self._epoch = epoch

    def mix(self, buffers: Buffers) -> None:
        """Add the exchange whose period ends with this step."""
        start = time.perf_counter()
        if self._last_step:
            self._step_seconds.append(start - self._last_step)
        self._steps_left -= 1
        self._look_for_writes() if self._steps_left > 0 else self.cancel()
        self._last_step = time.perf_counter()
        self.traffic.seconds += self._last_step - start

    def start_mix(self, buffers: Buffers, in_place: bool = False) -> None:
        """Begin the next exchange if a period has ended."""
        with self.traffic.timed():
            if self._steps_left <= 0:
                self._begin([as_real(buffer) for buffer in buffers])
            if self._fragments:
                self._writes.remember(self._views())

    def allreduce_mean(self, buffers: Buffers) -> None:
        allreduce.mean_buffers(self._world, buffers, self.traffic)

    def cancel(self) -> None:
        """Add the exchange that is under way now; the next one begins when it would have."""
        if self._exchange is None:
            return
        self._look_for_writes()
        exchange, self._exchange, start = self._exchange, None, time.perf_counter()
        self.period = result_of(exchange) or self.period
        self.traffic.waited += time.perf_counter() - start
        moves = [(fragment.weight, part) for fragment in self._fragments for part in fragment.differences]
        for index, (view, (weight, difference)) in enumerate(zip(self._views(), moves, strict=True)):
            if self._replaced:
                difference.masked_fill_(self._replaced[index][: len(difference)].cpu(), 0)
            view[: len(difference)].add_(difference.to(view.device), alpha=weight)
        for fragment in self._fragments:
            self.traffic.bytes += fragment.nbytes
            self.traffic.messages += -(-fragment.nbytes // self._chunk_bytes)
            self.traffic.neighbors += 1
        self._fragments, self._replaced = [], []

    def unbind(self) -> None:
        self._fragments, self._replaced, self._spaces = [], [], {}
        self._writes.watch(())

    def _views(self) -> list[Tensor]:
        return [view for fragment in self._fragments for view in fragment.views]

    def _look_for_writes(self) -> None:
        """Keep the exchange from values that the script has replaced: it would bring a part of the old ones back."""
        if self._fragments and (write := self._writes.find(self._views())) and write.replaces:
            self._replaced = [a | b for a, b in zip(write.masks, self._replaced or write.masks, strict=True)]

    def _begin(self, x: Buffers) -> None:
        row = self.schedule(self._round, self._epoch).row(self._world.rank)
        self._round, self._steps_left, self._neighbors = self._round + 1, self.period, row.sources.tolist()
        for rank, weight in zip(self._neighbors, row.source_weights.tolist(), strict=True):
            # Neighbors that are drawn at random may meet only once: the golden ratio spreads their fragments evenly.
            link = self.links.setdefault(rank, Link(self._round * 40_503 % UNITS, self._wish))
            units, compression = fitting(x, link.wish)
            views = fragment_of(x, link.place, units)
            values = [rounded(view, sent_dtype(view.dtype, compression)) for view in views]
            values = [view.clone() if view is own else own for view, own in zip(views, values, strict=True)]
            self._fragments.append(Fragment(rank, weight, views, values))
        self._writes.watch([self._space(index, view) for index, view in enumerate(self._views())])
        step = statistics.median(self._step_seconds)
        self._exchange = self._thread.submit(self._run, x, self._fragments, step, self.period * step)

    def _space(self, index: int, view: Tensor) -> Tensor:
        """Return memory like a view for the search for writes; new memory would cost more than the search."""
        key = index, view.dtype, view.device
        if key not in self._spaces or len(self._spaces[key]) < len(view):
            self._spaces[key] = torch.empty_like(view)
        return self._spaces[key][: len(view)]

    def _run(self, x: Buffers, fragments: list[Fragment], step: float, seconds: float) -> int | None:
        """Do one exchange in the background, of a period of so many seconds; return the next period, if it is new."""
        comm, ranks = self._ranks.comm, [fragment.rank for fragment in fragments]
        own = np.array([[self.links[rank].wish] for rank in ranks], np.int64)
        others = np.empty_like(own)
        nap = seconds * min(1 / LOOKS, BUSY_PART * SOCKET_BYTES / own.max(initial=1))
        with self._waiting_for:
            stall.wait(
                Edges(comm, ranks, ranks, WISH).start(list(own), list(others)), nap=min(nap, seconds / LOOKS / 2)
            )
            sizes = np.minimum(own, others).flatten().tolist()
            pending = [self._send(x, *arguments, seconds) for arguments in zip(fragments, sizes, strict=True)]

            def advance() -> bool:
                pending[:] = [is_done for is_done in pending if not is_done()]
                return not pending

            stall.wait(advance, nap=nap)
        if self._round > 4 and self._round % AGREED_EVERY:
            return None
        [total] = self._ranks.allreduce_sum([math.ceil(1e6 * step)], "agree on the period of fit_to_link")
        return math.ceil(self._min_period_seconds / (1e-6 * total / self.size))

    def _send(self, x: Buffers, fragment: Fragment, nbytes: int, seconds: float) -> Callable[[], bool]:
        """Send what both have wished for; return a function that completes the fragment once the other's is there."""
        link, start, (units, compression) = self.links[fragment.rank], time.perf_counter(), fitting(x, nbytes)
        pairs = zip(fragment.values, fragment_of(x, link.place, units), strict=True)
        sent = [rounded(own[: len(view)].cpu(), sent_dtype(own.dtype, compression)) for own, view in pairs]
        received = [torch.empty_like(values) for values in sent]
        link.place, fragment.nbytes = (link.place + units) % UNITS, sum(values.nbytes for values in sent)
        edge, size = Edges(self._ranks.comm, [fragment.rank], [fragment.rank], VALUES), self._chunk_bytes
        chunks = deque(
            edge.start([own[begin : begin + size]], [other[begin : begin + size]])
            for own, other in zip(map(memory_of, sent), map(memory_of, received), strict=True)
            for begin in range(0, len(own), size)
        )

        def is_done() -> bool:
            while chunks and chunks[0]():
                chunks.popleft()
            if chunks:
                return False
            link.wish = self._wish = next_wish(nbytes, BUSY_PART * seconds / (time.perf_counter() - start), x)
            # A difference that is rounded has the same size at both ends.
            fragment.differences = [other.sub_(own) for own, other in zip(sent, received, strict=True)]
            return True

        return is_done

    def _describe_wait(self) -> Waiting:
        return Waiting(self._neighbors, f"in round {self._round - 1} of graph {self.schedule.name!r} (fit_to_link)")


def fitting(x: Buffers, nbytes: int) -> tuple[int, torch.dtype | None]:
    """Return how many units of real buffers fit into so many bytes, and what they are rounded to for that.

    Example:
        >>> x = [torch.zeros(1000)]
        >>> fitting(x, 4000), fitting(x, 3000), fitting(x, 1000)
        ((65536, None), (65536, torch.bfloat16), (32768, torch.bfloat16))
    """
    if nbytes >= sum(buffer.nbytes for buffer in x):
        return UNITS, None
    return max(1, min(UNITS, UNITS * nbytes // (2 * sum(map(len, x))))), torch.bfloat16


def fragment_of(x: Buffers, place: int, units: int) -> list[Tensor]:
    """Return two views of each buffer: from a place on, and what goes on at its beginning.

    Example:
        >>> fragment_of([torch.arange(8)], UNITS * 3 // 4, UNITS // 2)
        [tensor([6, 7]), tensor([0, 1])]
    """
    spans = (place, min(place + units, UNITS)), (0, max(0, place + units - UNITS))
    return [buffer[len(buffer) * begin // UNITS : len(buffer) * end // UNITS] for buffer in x for begin, end in spans]


def next_wish(nbytes: int, factor: float, x: Buffers) -> int:
    """Return the bytes of the next exchange, where so many times those of the last one would have fitted.

    A single measurement moves it only part of the way: a rank may have been without a core.
    """
    # Above the size of the model there is room for such a mishap, without a change of what is sent.
    most = 2 * sum(buffer.nbytes for buffer in x)
    return max(MIN_BYTES, min(most, round(nbytes * min(max(factor, 0.25), 16) ** 0.5)))
