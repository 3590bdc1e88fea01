"""Gossip that is fitted to the links: each pair of neighbors exchanges what its link carries behind the computation.

An exchange begins after a step, and is added in the first step after its end, at the latest a *period* later. Both
ranks measure how long it took, wish for a size of the next one, and take the smaller wish.

While the updates of ranks differ by chance alone, periods are long, and pairs send fragments. While they *drift*, which
is to say that they keep differing in the same way, as on different data, each step without an average costs accuracy.
Periods are then as short as the links allow, and pairs send sketches of low rank, of x as it will be after another
update like the last one: that makes up for the step by which the sketch is late.

Source: Tang et al., FusionLLM (2024), arXiv:2410.12707, compresses activations by the measured time of each link; the
use for gossip is ours.
"""

from __future__ import annotations

import math
import statistics
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.comm.mixers.base import RankMixer, check_schedule
from hvd_gossip.comm.runtime import mpi as MPI, progress_thread, stall
from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks
from hvd_gossip.comm.runtime.progress_thread import ProgressThread, result_of
from hvd_gossip.comm.runtime.stall import Waiting
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport import allreduce, base
from hvd_gossip.comm.transport.chunks import Edges, memory_of
from hvd_gossip.graphs import Schedule
from hvd_gossip.metrics.drift import Drift
from hvd_gossip.mixing.base import Buffers
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.sketches import Fragments, LowRank, Sketches
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.mixing.writes import WriteDetector
from hvd_gossip.utils import accelerator

__all__ = ["StreamingMixer"]

FIRST_BYTES, MIN_BYTES = 1 << 16, 1 << 12
"""What a rank wishes for before it has measured anything, and at least."""
BUSY_PART = 0.5
"""The part of a period that an exchange shall take; the rest is for ranks that are late."""
LONG_SECONDS, LONG_LATENCIES, SHORT_LATENCIES = 0.2, 8, 4
"""In a long period neither the start of an exchange nor the latency counts; a short one has room for two messages."""
WORK_PART, MIN_BUSY_PART = 0.04, 0.1
"""Where steps spend more of a long period on copying and adding values, the link is kept less busy, down to this."""
DRIFTS = {True: 0.35, False: 0.5}
"""The correlation from which updates drift, by whether they have so far: chance gives 0.1, mild skew 0.65."""
LOOKS, SOCKET_BYTES = 5, 1 << 17
"""The thread looks so often in an exchange, for each look disturbs the computation; and before a socket runs empty."""
FIRST_ROUNDS, AGREED_EVERY = 4, 16
"""All ranks agree on the period after each of the first exchanges, and then after so many."""
WISH, VALUES = range(2)
"""Tags of messages."""


class Pace(NamedTuple):
    """What all ranks have agreed on."""

    period: int
    drifts: bool


@dataclass
class Link:
    """What a rank knows of one neighbor.

    Attributes:
        wish: the bytes that this rank would send.
        fragments: the sketches of long periods.
        low_rank: those of short ones, once there has been one.
        rates: bytes a second in the last exchanges.
    """

    wish: int
    fragments: Fragments
    low_rank: LowRank | None = None
    rates: deque[float] = field(default_factory=lambda: deque(maxlen=5))

    @property
    def least_seconds(self) -> float:
        """What a sketch of rank 1 takes."""
        return self.low_rank.least_bytes / max(self.rates) if self.low_rank and any(self.rates) else 0.0


@dataclass
class Exchange:
    """What is under way to one neighbor.

    Attributes:
        rank: the neighbor.
        weight: that of its edge.
        sketches: of their link.
        values: as much as this rank wishes to send; until the local update is done, the sketch before it, or none.
        differences: the neighbor's values less these, for the beginning of each vector, once the exchange has ended.
    """

    rank: int
    weight: float
    sketches: Sketches
    values: list[Tensor]
    differences: list[Tensor] = field(default_factory=list)


class StreamingMixer(RankMixer):
    """`x_i <- x_i + sum_j W[i, j] P_ij (s_j - s_i)` for a symmetric W, with P_ij a sketch and s an earlier x.

    In each step, `mix` comes before the local update and `start_mix` after it.

    Args:
        world: the ranks.
        schedule: round -> graph; a round is an exchange.

    Attributes:
        period: steps from one exchange to the next, the same on all ranks.
        drifts: whether the updates of the ranks do, as is assumed until the opposite is measured.

    Raises:
        ValueError: on every rank, when the schedule does not fit, or MPI allows no second thread.
    """

    def __init__(self, world: World, schedule: Schedule) -> None:
        check_schedule(world, schedule)
        world.raise_collectively(progress_thread.check_allowed(world.size > 1, "fit_to_link exchanges"))
        self.size, self.schedule, self.traffic = world.size, schedule, Traffic()
        self.period, self.drifts = self._agreed = Pace(1, True)
        self._world, self._chunk_bytes, self._thread = world, base.chunk_bytes(world), ProgressThread()
        self._ranks = CollectiveChecks(world.duplicate(), world.name and world.unique_name("streams"))
        self._latency = max(world.allgather(world.latency))
        self._round = self._epoch = self._steps_left = 0
        self._wish, self._neighbors = FIRST_BYTES, list[int]()
        self._step_seconds, self._last_step = deque([LONG_SECONDS], maxlen=9), 0.0
        self._task: Future | None = None
        self._worked, self._busy = 0.0, BUSY_PART
        self._writes = WriteDetector()
        self._forget()
        name = world.unique_name("mixer")
        self._waiting_for = world.stall_reporter.context(name, lambda: self._round, self._describe_wait)
        world.register_cleanup(self._thread.free)

    def bind(self, parameters: FlatParameters) -> None:
        self.cancel()
        self._forget()
        self._slots = list(set(parameters.slots_of(parameters.parameters)))

    def unbind(self) -> None:
        # Neighbors count on the exchange under way.
        self._task.add_done_callback(lambda _: self._forget()) if self._task else self._forget()

    def _forget(self) -> None:
        self._links, self._exchanges, self._slots = dict[int, Link](), list[Exchange](), []
        self._drift, self._replaced = Drift(), list[Tensor]()
        self._spaces: dict[tuple[int, torch.dtype, torch.device], Tensor] = {}
        self._x: Buffers = ()
        self._writes.watch(())

    def set_schedule(self, schedule: Schedule) -> None:
        check_schedule(self._world, schedule)
        self.schedule = schedule

    def set_round(self, round: int, epoch: int) -> None:
        """Set the epoch; rounds are counted here."""
        self._epoch = epoch

    def mix(self, buffers: Buffers) -> None:
        """Add the exchange that has ended, or whose period ends with this step."""
        start, self._x = time.perf_counter(), buffers
        if self._last_step:
            self._step_seconds.append(start - self._last_step)
        self._steps_left -= 1
        if self._task:
            self.cancel() if self._steps_left <= 0 or self._task.done() else self._look_for_writes()
        if self._steps_left <= 0:
            self._plan()
        self._last_step = time.perf_counter()
        self.traffic.seconds += self._last_step - start

    def start_mix(self, buffers: Buffers, in_place: bool = False) -> None:
        """Begin the next exchange if a period has ended."""
        with self.traffic.timed():
            if self._steps_left <= 0:
                self._begin()
            elif self._task:
                self._writes.remember(self._read())

    def allreduce_mean(self, buffers: Buffers) -> None:
        allreduce.mean_buffers(self._world, buffers, self.traffic)

    def cancel(self) -> None:
        """Add the exchange that is under way now; the next one begins when it would have."""
        if self._task is None:
            return
        self._look_for_writes()
        task, self._task, start = self._task, None, time.perf_counter()
        self._agreed = result_of(task) or self._agreed
        self.traffic.waited += time.perf_counter() - start
        differences = [vector for exchange in self._exchanges for vector in exchange.differences]
        for difference, mask in zip(differences, self._replaced, strict=False):
            difference.masked_fill_(mask[: len(difference)].cpu(), 0)
        with self._drift.left_out(self._x):
            for exchange in self._exchanges:
                exchange.sketches.add(exchange.differences, exchange.weight)
        self.traffic.bytes += sum(vector.nbytes for vector in differences)
        self.traffic.messages += sum(-(-vector.nbytes // self._chunk_bytes) for vector in differences)
        self.traffic.neighbors += len(self._exchanges)
        self._exchanges, self._replaced = [], []

    def _read(self) -> list[Tensor]:
        return [vector for exchange in self._exchanges for vector in exchange.sketches.read()]

    def _look_for_writes(self) -> None:
        """Keep the exchange from values that the script has replaced: it would bring a part of the old ones back."""
        if self._exchanges and (write := self._writes.find(self._read())) and write.replaces:
            self._replaced = [a | b for a, b in zip(write.masks, self._replaced or write.masks, strict=True)]

    @property
    def _may_shorten(self) -> bool:
        """Whether sketches of low rank can be learned: neighbors have to meet again soon."""
        return bool(self._slots) and self.schedule.period is not None

    def _plan(self) -> None:
        """Choose the neighbors and the sketches of the next exchange."""
        self.period, self.drifts = self._agreed
        row = self.schedule(self._round, self._epoch).row(self._world.rank)
        self._neighbors, self._exchanges = row.sources.tolist(), []
        for rank, weight in zip(self._neighbors, row.source_weights.tolist(), strict=True):
            if (link := self._links.get(rank)) is None:
                link = self._links[rank] = Link(self._wish, Fragments(self._x, self._round))
            sketches: Sketches = link.fragments
            if self.drifts and self._may_shorten:
                sketches = link.low_rank = link.low_rank or LowRank(self._x, self._slots)
            sketches.plan(link.wish)
            before = sketches.read() if sketches is link.low_rank else []
            self._exchanges.append(Exchange(rank, weight, sketches, before))

    def _begin(self) -> None:
        self._round, self._steps_left, read = self._round + 1, self.period, []
        for exchange in self._exchanges:
            read += (now := exchange.sketches.read())
            ahead = [before.lerp_(after, 2.0) for before, after in zip(exchange.values, now, strict=False)]
            exchange.values = exchange.sketches.keep(ahead or now)
        self._writes.watch([self._space(index, vector) for index, vector in enumerate(read)])
        if read:
            self._writes.remember(read)
        step = statistics.median(self._step_seconds)
        self._limit_work(self.period * step)
        updates = self._drift.updates(self._x) if self._round % AGREED_EVERY == 0 else None
        self._task = self._thread.submit(accelerator.handed_over(self._run, self._x), self._exchanges, step, updates)

    def _limit_work(self, seconds: float) -> None:
        """Choose how busy links shall be, by what steps have done for the last exchange; drift is worth any work."""
        before, self._worked = self._worked, self.traffic.seconds - self.traffic.waited
        factor = WORK_PART * seconds / max(self._worked - before, 1e-9)
        self._busy = BUSY_PART if self.drifts else min(BUSY_PART, max(MIN_BUSY_PART, self._busy * factor**0.5))

    def _space(self, index: int, view: Tensor) -> Tensor:
        """Return memory like a view for the search for writes; new memory would cost more than the search."""
        key = index, view.dtype, view.device
        if key not in self._spaces or len(self._spaces[key]) < len(view):
            self._spaces[key] = torch.empty_like(view)
        return self._spaces[key][: len(view)]

    def _run(self, exchanges: Sequence[Exchange], step: float, updates: Tensor | None) -> Pace | None:
        """Do one exchange with each neighbor in the background, beside steps of so many seconds."""
        comm, ranks, seconds = self._ranks.comm, [exchange.rank for exchange in exchanges], self.period * step
        links = [self._links[rank] for rank in ranks]
        own = np.array([[link.wish] for link in links], np.int64)
        others = np.empty_like(own)
        most = max((sum(vector.nbytes for vector in exchange.values) for exchange in exchanges), default=0)
        nap = self._busy * seconds * min(1 / LOOKS, SOCKET_BYTES / max(1, most))
        with self._waiting_for:
            wishes = Edges(comm, ranks, ranks, WISH).start(list(own), list(others))
            stall.wait(wishes, nap=nap)
            sizes = np.minimum(own, others).flatten().tolist()
            pending = [self._send(*arguments, seconds) for arguments in zip(exchanges, links, sizes, strict=True)]

            def advance() -> bool:
                pending[:] = [is_done for is_done in pending if not is_done()]
                return not pending

            stall.wait(advance, nap=nap)
        return self._agree(step, updates) if updates is not None or self._round <= FIRST_ROUNDS else None

    def _send(self, exchange: Exchange, link: Link, nbytes: int, seconds: float) -> Callable[[], bool]:
        """Send what both have wished for; return a function that completes the exchange once the other's is there."""
        start, sent = time.perf_counter(), exchange.sketches.cut(exchange.values, nbytes)
        received = [torch.empty_like(values) for values in sent]
        own, others = (chunks_of(vectors, self._chunk_bytes) for vectors in (sent, received))
        ends = [exchange.rank] * len(own)
        has_arrived = Edges(self._ranks.comm, ends, ends, VALUES).start(own, others)

        def is_done() -> bool:
            if not has_arrived():
                return False
            link.rates.append(sum(values.nbytes for values in sent) / (time.perf_counter() - start))
            model_bytes = sum(buffer.nbytes for buffer in self._x)
            link.wish = self._wish = next_wish(link.wish, link.rates[-1] * self._busy * seconds, model_bytes)
            # A difference that is rounded has the same size at both ends.
            exchange.differences = [other.sub_(own) for own, other in zip(sent, received, strict=True)]
            exchange.sketches.learn(exchange.differences, 1 if self._world.rank < exchange.rank else -1)
            return True

        return is_done

    def _agree(self, step: float, updates: Tensor | None) -> Pace:
        """Return the pace of the next exchanges; it follows from integers, which all ranks add up alike."""
        ranks, purpose, correlation = self._ranks, "agree on the period of fit_to_link", None
        if updates is not None:
            total = updates.clone()
            ranks.wait(ranks.comm.Iallreduce(MPI.IN_PLACE, total.numpy()).Test, purpose)
            correlation = self._drift.correlation(updates - total / self.size)
        numbers = [math.ceil(1e6 * number) for number in (step, 1 + (correlation or 0))]
        mean_step, shifted = (1e-6 * total / self.size for total in ranks.allreduce_sum(numbers, purpose))
        drifts = self.drifts if correlation is None else shifted - 1 > DRIFTS[self.drifts]
        if not (drifts and self._may_shorten):
            return Pace(math.ceil(max(LONG_SECONDS, LONG_LATENCIES * self._latency) / mean_step), drifts)
        least = max((link.least_seconds for link in self._links.values()), default=0.0)
        steps = np.array([math.ceil(max(least, SHORT_LATENCIES * self._latency) / mean_step)])
        ranks.wait(ranks.comm.Iallreduce(MPI.IN_PLACE, steps, MPI.MAX).Test, purpose)
        return Pace(max(1, int(steps[0])), drifts)

    def _describe_wait(self) -> Waiting:
        return Waiting(self._neighbors, f"in round {self._round - 1} of graph {self.schedule.name!r} (fit_to_link)")


def chunks_of(vectors: Sequence[Tensor], size: int) -> list[Any]:
    """Return the memory of vectors in messages of at most so many bytes."""
    return [memory[begin : begin + size] for memory in map(memory_of, vectors) for begin in range(0, len(memory), size)]


def next_wish(wish: int, carried: float, model_bytes: int) -> int:
    """Return the bytes of the next exchange, where the link would have carried so many in the last one.

    A single measurement moves it only part of the way: a rank may have been without a core.
    """
    # Above the size of the model there is room for such a mishap, without a change of what is sent.
    return max(MIN_BYTES, min(2 * model_bytes, round(wish * min(max(carried / wish, 0.25), 16) ** 0.5)))
