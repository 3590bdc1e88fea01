"""`fit_to_link`: each pair of neighbors exchanges as much as its link carries while the ranks compute.

An exchange starts after a step. It is applied in the first step after it completes, and at the latest one *period*
later. Both ranks measure how long it took and request a size for the next exchange; the smaller request wins.

While the updates of the ranks differ by chance alone, periods are long and pairs send fragments of the model. On
non-IID data the updates *drift*: they keep differing in the same direction, and each step without an average costs
accuracy. Periods are then as short as the links allow, and pairs send low-rank sketches. These are extrapolated by one
update, to make up for the step by which they arrive late. `hvd_gossip.mixing.link_controller` makes the decisions.

Source: Tang et al., FusionLLM (2024), arXiv:2410.12707, compresses activations by the measured time of each link; the
use for gossip is ours.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.comm.mixers.base import RankMixer, check_schedule
from hvd_gossip.comm.runtime import mpi as MPI, progress_thread, stall
from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks
from hvd_gossip.comm.runtime.communicators import start_allreduce
from hvd_gossip.comm.runtime.progress_thread import ProgressThread, result_of
from hvd_gossip.comm.runtime.stall import Waiting
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport import allreduce, base
from hvd_gossip.comm.transport.chunks import Edges, memory_of
from hvd_gossip.graphs import Schedule
from hvd_gossip.metrics.drift import Drift
from hvd_gossip.mixing.base import Average, Buffers
from hvd_gossip.mixing.dtypes import drop_non_finite
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.layout import Slot
from hvd_gossip.mixing.link_controller import LinkController, Pace
from hvd_gossip.mixing.sketches import Fragments, LowRank, Sketches
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.mixing.work import Work
from hvd_gossip.mixing.writes import Write
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.profiling import profiled

__all__ = ["PartialAverage", "StreamingMixer"]

REQUEST_TAG = 0
VALUES_TAG = 1


@dataclass
class Exchange:
    """The exchange with one neighbor.

    Attributes:
        rank: the neighbor.
        weight: the weight of its edge.
        sketches: those of their link.
        values: what this rank is ready to send. Until the local update is done, this is the sketch before the update,
            or empty.
        differences: the neighbor's values minus this rank's, as far as they were sent; set when they have arrived.
    """

    rank: int
    weight: float
    sketches: Sketches
    values: list[Tensor]
    differences: list[Tensor] = field(default_factory=list)


class PartialAverage(Work):
    """The exchanges of one period. Only `wait` changes the parameters, so they may be used in the meantime.

    Its `source` holds the sketches of the parameters, which is all that has to be searched for writes.
    """

    def __init__(
        self, mixer: StreamingMixer, exchanges: Sequence[Exchange], future: Future, source: Buffers, x: Buffers
    ) -> None:
        super().__init__(source, x, is_pending=True)
        self._mixer = mixer
        self._exchanges = exchanges
        self._future = future
        self._replaced: Buffers = ()

    def is_completed(self) -> bool:
        """Return whether `wait` would return without blocking."""
        return self._future.done()

    def read(self) -> list[Tensor]:
        """Return the current values of what `source` is a copy of."""
        return [vector for exchange in self._exchanges for vector in exchange.sketches.read()]

    def follow(self, write: Write) -> None:
        """Leave out the values that the script has replaced, or the exchange would partly restore the old ones."""
        if write.replaces:
            before = self._replaced or write.masks
            self._replaced = [new | old for new, old in zip(write.masks, before, strict=True)]

    def _finish(self) -> None:
        self._drop()
        differences = [vector for exchange in self._exchanges for vector in exchange.differences]
        for difference, mask in zip(differences, self._replaced, strict=False):
            difference.masked_fill_(mask[: len(difference)].cpu(), 0)
        self._mixer.apply(self._exchanges)

    @profiled("wait")
    def _drop(self) -> None:
        start = time.perf_counter()
        if pace := result_of(self._future):
            self._mixer.controller.next_pace = pace
        self._mixer.traffic.waited += time.perf_counter() - start


class StreamingMixer(RankMixer):
    """`x_i <- x_i + sum_j W[i, j] P_ij (s_j - s_i)` for a symmetric W, where P_ij is a sketch and s an earlier x.

    Args:
        world: the ranks.
        schedule: round -> graph; each exchange is a round.

    Attributes:
        controller: chooses periods and sizes.

    Raises:
        ValueError: on every rank, when the schedule does not fit, or MPI allows no second thread.
    """

    def __init__(self, world: World, schedule: Schedule) -> None:
        check_schedule(world, schedule)
        world.raise_collectively(progress_thread.check_allowed(world.size > 1, "fit_to_link exchanges"))
        self.size = world.size
        self.schedule = schedule
        self.traffic = Traffic()
        self._world = world
        self._chunk_bytes = base.chunk_bytes(world)
        self._thread = ProgressThread()
        self._ranks = CollectiveChecks(world.duplicate(), world.name and world.unique_name("streams"))
        self.controller = LinkController(max(world.allgather(world.latency)))
        self._epoch = 0
        self._neighbors: list[int] = []
        self._last_step: float | None = None
        self._task: Future | None = None
        self._slots: list[Slot]
        self._forget()
        name = world.unique_name("mixer")
        self._waiting_for = world.stall_reporter.context(name, lambda: self.controller.round, self._describe_wait)
        world.register_cleanup(self._thread.free)

    @property
    def period(self) -> int:
        """The number of steps from one exchange to the next, which is the same on all ranks."""
        return self.controller.pace.period

    @property
    def drifts(self) -> bool:
        """Whether the updates of the ranks drift apart, which is assumed until the opposite has been measured."""
        return self.controller.pace.drifts

    def bind(self, parameters: FlatParameters) -> None:
        self._forget()
        self._slots = list(set(parameters.slots_of(parameters.parameters)))

    def unbind(self) -> None:
        if self._task:
            # The neighbors rely on the exchange in progress.
            self._task.add_done_callback(lambda _: self._forget())
        else:
            self._forget()

    def _forget(self) -> None:
        """Drop everything that refers to the parameters."""
        self.controller.forget_links()
        self._x: Buffers = ()
        self._slots = []
        self._fragments: dict[int, Fragments] = {}
        self._low_rank: dict[int, LowRank] = {}
        self._planned: list[Exchange] | None = None
        self._drift = Drift()
        self._scratch: dict[tuple[int, torch.dtype, torch.device], Tensor] = {}

    def set_schedule(self, schedule: Schedule) -> None:
        check_schedule(self._world, schedule)
        self.schedule = schedule

    def set_round(self, round: int, epoch: int) -> None:
        """Set the epoch; the controller counts the rounds."""
        self._epoch = epoch

    def mix(self, buffers: Buffers) -> None:
        """Do one exchange, and apply it."""
        self.start(Average(buffers), buffers).wait()

    def allreduce_mean(self, buffers: Buffers) -> None:
        allreduce.mean_buffers(self._world, buffers, self.traffic)

    @contextmanager
    def between_steps(self, x: Buffers) -> Iterator[bool]:
        """Count a step, and yield whether it ends the period. In that case the caller must apply the last exchange.

        The time inside does not count as a part of the step. At the end of a period, the next exchange is planned
        before the local update, because a low-rank sketch is extrapolated from its values before and after it.
        """
        start = time.perf_counter()
        ends_period = self.controller.count_step(None if self._last_step is None else start - self._last_step)
        yield ends_period
        if ends_period:
            self._planned = self._plan(x)
        self._last_step = time.perf_counter()
        self.traffic.seconds += self._last_step - start

    @property
    def _may_shorten(self) -> bool:
        """Whether low-rank sketches can be learned, for which neighbors have to meet again soon."""
        return bool(self._slots) and self.schedule.period is not None

    def _plan(self, x: Buffers) -> list[Exchange]:
        """Choose the neighbors and the sketches of the next exchange."""
        self._x = x
        controller = self.controller
        row = self.schedule(controller.round, self._epoch).row(self._world.rank)
        self._neighbors = row.sources.tolist()
        is_low_rank = controller.next_pace.drifts and self._may_shorten
        exchanges = []
        for rank, weight in zip(self._neighbors, row.source_weights.tolist(), strict=True):
            if rank not in self._fragments:
                self._fragments[rank] = Fragments(x, controller.round)
            if is_low_rank and rank not in self._low_rank:
                self._low_rank[rank] = LowRank(x, self._slots)
            sketches: Sketches = self._low_rank[rank] if is_low_rank else self._fragments[rank]
            sketches.plan(controller.request(rank))
            exchanges.append(Exchange(rank, weight, sketches, sketches.read() if is_low_rank else []))
        return exchanges

    def start(self, average: Average, out: Buffers | None = None) -> PartialAverage:
        """Start the exchanges of one period; they are always applied in place."""
        x = average.buffers
        assert out is x
        with self.traffic.timed():
            exchanges = self._plan(x) if self._planned is None else self._planned
            self._planned = None
            current: list[Tensor] = []
            for exchange in exchanges:
                values = exchange.sketches.read()
                current += values
                extrapolated = [old.lerp_(new, 2.0) for old, new in zip(exchange.values, values, strict=False)]
                exchange.values = exchange.sketches.keep(extrapolated or values)
            source = [self._scratch_like(index, vector).copy_(vector) for index, vector in enumerate(current)]
            self.controller.begin_exchange(self.traffic.seconds - self.traffic.waited)
            updates = self._drift.updates(x) if self.controller.measures_drift else None
            self._task = self._thread.submit(accelerator.handed_over(self._run, x), exchanges, updates)
        return PartialAverage(self, exchanges, self._task, source, x)

    def _scratch_like(self, index: int, vector: Tensor) -> Tensor:
        """Return reusable memory for a copy of a vector; allocating it would cost more than the search for writes."""
        key = (index, vector.dtype, vector.device)
        if key not in self._scratch or len(self._scratch[key]) < len(vector):
            self._scratch[key] = torch.empty_like(vector)
        return self._scratch[key][: len(vector)]

    def apply(self, exchanges: Sequence[Exchange]) -> None:
        """Add complete exchanges to the parameters, and to the traffic."""
        with self._drift.left_out(self._x):
            for exchange in exchanges:
                exchange.sketches.add(exchange.differences, exchange.weight)
        sizes = [vector.nbytes for exchange in exchanges for vector in exchange.differences]
        self.traffic.bytes += sum(sizes)
        self.traffic.messages += sum(math.ceil(size / self._chunk_bytes) for size in sizes)
        self.traffic.neighbors += len(exchanges)
        nodes = self._world.node_of
        for exchange in exchanges:
            if nodes[exchange.rank] != nodes[self._world.rank]:
                self.traffic.inter_node_bytes += sum(vector.nbytes for vector in exchange.differences)

    @profiled("exchange")
    def _run(self, exchanges: Sequence[Exchange], updates: Tensor | None) -> Pace | None:
        """Exchange with each neighbor, in the background thread; return the new pace if the ranks agree on one."""
        ranks = [exchange.rank for exchange in exchanges]
        own = np.array([[self.controller.request(rank)] for rank in ranks], np.int64)
        others = np.empty_like(own)
        largest = max((sum(vector.nbytes for vector in exchange.values) for exchange in exchanges), default=0)
        nap = self.controller.poll_seconds(largest)
        with self._waiting_for:
            # Both ends of a link must send the same number of values, so they first exchange their requests.
            have_arrived = Edges(self._ranks.comm, ranks, ranks, REQUEST_TAG).start(list(own), list(others))
            stall.wait(have_arrived, nap=nap)
            sizes = np.minimum(own, others).flatten().tolist()
            pending = [self._send(exchange, size) for exchange, size in zip(exchanges, sizes, strict=True)]

            def advance() -> bool:
                pending[:] = [is_done for is_done in pending if not is_done()]
                return not pending

            stall.wait(advance, nap=nap)
        return self._agree(updates) if self.controller.needs_agreement else None

    def _send(self, exchange: Exchange, nbytes: int) -> Callable[[], bool]:
        """Send so many bytes; return a function that completes the exchange once the neighbor's have arrived."""
        start = time.perf_counter()
        sent = exchange.sketches.cut(exchange.values, nbytes)
        received = [torch.empty_like(values) for values in sent]
        outgoing = chunks_of(sent, self._chunk_bytes)
        incoming = chunks_of(received, self._chunk_bytes)
        ends = [exchange.rank] * len(outgoing)
        has_arrived = Edges(self._ranks.comm, ends, ends, VALUES_TAG).start(outgoing, incoming)

        def is_done() -> bool:
            if not has_arrived():
                return False
            bandwidth = sum(values.nbytes for values in sent) / (time.perf_counter() - start)
            self.controller.record(exchange.rank, bandwidth, sum(buffer.nbytes for buffer in self._x))
            # Rounding gives the difference the same magnitude at both ends, so the mean of the replicas is kept.
            exchange.differences = [other.sub_(own) for own, other in zip(sent, received, strict=True)]
            for difference in exchange.differences:
                drop_non_finite(difference)
            sign = 1 if self._world.rank < exchange.rank else -1
            exchange.sketches.learn(exchange.differences, sign)
            return True

        return is_done

    def _agree(self, updates: Tensor | None) -> Pace:
        """Return the pace of the next exchanges, which is the same on all ranks."""
        ranks = self._ranks
        controller = self.controller
        purpose = "agree on the period of fit_to_link"
        correlation = None
        if updates is not None:
            total = updates.clone()
            ranks.wait(start_allreduce(ranks.comm, total.numpy(), MPI.SUM).Test, purpose)
            correlation = self._drift.correlation(updates - total / self.size)
        # The sums are of nonnegative integers, because those of floats could be rounded differently on each rank.
        microseconds = math.ceil(1e6 * controller.step_seconds)
        shifted_correlation = math.ceil(1e6 * (1 + (correlation or 0)))
        totals = ranks.allreduce_sum([microseconds, shifted_correlation], purpose)
        step_seconds = 1e-6 * totals[0] / self.size
        mean_correlation = 1e-6 * totals[1] / self.size - 1
        drifts = controller.drifts(None if correlation is None else mean_correlation)
        if not (drifts and self._may_shorten):
            return Pace(controller.long_period(step_seconds), drifts)
        times = [controller.transfer_seconds(rank, sketch.least_bytes) for rank, sketch in self._low_rank.items()]
        period = np.array([controller.short_period(step_seconds, max(times, default=0.0))])
        ranks.wait(start_allreduce(ranks.comm, period, MPI.MAX).Test, purpose)
        return Pace(int(period[0]), drifts)

    def _describe_wait(self) -> Waiting:
        where = f"in round {self.controller.round - 1} of graph {self.schedule.name!r} (fit_to_link)"
        return Waiting(self._neighbors, where)


def chunks_of(vectors: Sequence[Tensor], size: int) -> list[Any]:
    """Return the memory of vectors in messages of at most so many bytes."""
    return [memory[begin : begin + size] for memory in map(memory_of, vectors) for begin in range(0, len(memory), size)]
