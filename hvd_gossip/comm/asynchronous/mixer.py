"""Asynchronous gossip: a thread averages this rank with one partner after the other while the main thread trains."""

from __future__ import annotations

import time
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate
from typing import Any

import torch

from hvd_gossip.asynchronous.momentum import Momentum
from hvd_gossip.asynchronous.pace import Pace
from hvd_gossip.asynchronous.partners import MAX_ROUNDS_LATE, Partners, remaining_learners, rounds_of_step
from hvd_gossip.asynchronous.protocol import Agent
from hvd_gossip.comm.asynchronous.average import PairwiseAverage
from hvd_gossip.comm.asynchronous.counters import StepCounts
from hvd_gossip.comm.asynchronous.exchange import ExchangeThread, PairwiseExchanger
from hvd_gossip.comm.asynchronous.memory import Kinds, Learner, PairwiseParameters, library, map_learners
from hvd_gossip.comm.mixers.base import RankMixer, check_schedule
from hvd_gossip.comm.runtime import shutdown
from hvd_gossip.comm.runtime.progress_thread import check_allowed
from hvd_gossip.comm.runtime.stall import StallContext
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport import allreduce, base
from hvd_gossip.comm.transport.binding import use_shared_memory
from hvd_gossip.graphs import Schedule
from hvd_gossip.graphs.resized import resized
from hvd_gossip.mixing.base import Buffers
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.layout import Slot
from hvd_gossip.mixing.traffic import Traffic

__all__ = ["PairwiseMixer"]


class PairwiseMixer(RankMixer):
    """`x_i, x_j <- (x_i + x_j)/2` for one pair after the other, without a common clock: an `AsynchronousMixer`.

    Ranks of a node average in shared memory, and nobody has to answer. Between nodes the threads of both ranks take
    part, for which MPI must allow calls from several threads. Where ranks go on when others die, each chooses its
    partners among those that it knows to be alive; all keep their numbers, memory and connections.

    Args:
        world: the ranks.
        schedule: round -> graph, for as many replicas as there are learners; each rank counts its own rounds.
        groups: the number of ranks of each learner, which follow each other (default: one each). The first of them
            exchanges; others wait until their group has lost a rank, and are learners of their own from then on.
        rate: exchanges that a learner takes part in for each step, on average.
        weight: the part of their difference by which two learners move towards each other.
        prefers_free: whether neighbors that take part in no exchange come first.
        staleness: steps that a rank may be ahead of the slowest one that still trains, or None.
        momentum: that of A²CiD² between learners, or None.
        shared_memory: whether ranks of a node use it (default: the environment variable HVD_GOSSIP_SHARED_MEMORY, or
            yes).
        compression: the dtype that messages are rounded to, or None.

    Attributes:
        elapsed: steps that all learners have taken on average since this one's last.
        is_learner: whether this rank exchanges parameters.
        is_freed: whether `free` was called, as all ranks do together.

    Raises:
        ValueError: on every rank, when the schedule does not fit, or MPI allows no second thread and one is needed.
    """

    def __init__(
        self,
        world: World,
        schedule: Schedule,
        groups: Sequence[int] = (),
        rate: float = 1.0,
        weight: float = 0.5,
        prefers_free: bool = False,
        staleness: int | None = None,
        momentum: Momentum | None = None,
        shared_memory: bool | None = None,
        compression: torch.dtype | None = None,
    ) -> None:
        check_schedule(world, schedule, len(groups) or None)
        self.size, self.schedule, self.traffic = world.size, schedule, Traffic()
        self._world, self._rate, self._momentum = world, rate, momentum
        # Of this rank and of all, which may have other numbers in the world by and by.
        self._rank, self._members = world.rank, world.recovery.numbers if world.recovery else []
        self._local_ranks = {rank for rank, node in enumerate(world.node_of) if node == world.node_of[world.rank]}
        sizes = groups or [1] * world.size
        self._groups = [range(end - size, end) for size, end in zip(sizes, accumulate(sizes), strict=True)]
        self._dead: set[int] = set()
        self._compression = compression
        self._average, self._prefers_free = PairwiseAverage(weight, momentum), prefers_free
        shared = world.run_collectively(lambda: use_shared_memory(shared_memory)) and library() is not None
        self._shares_memory = all(world.allgather(shared))
        spans_nodes = not self._shares_memory or world.local_size < world.size
        world.raise_collectively(check_allowed(spans_nodes and world.size > 1))
        self._comm = world.duplicate() if spans_nodes and world.size > 1 else None
        self._steps, self._pace = StepCounts(world, self._shares_memory, staleness), Pace(1)
        self._connect(list(remaining_learners(self._groups)), schedule)
        world.register_service(self)
        self._waiting_for = StallContext(lambda rank: "the exchanges of other ranks to end")
        self._thread: ExchangeThread | None = None
        self._round = self._epoch = 0
        self._recorded = 0, 0.0
        self._last_step, self._step_seconds = time.perf_counter(), 0.0
        self.elapsed, self.is_freed = 1.0, False

    def bind(self, parameters: FlatParameters) -> None:
        """Copy parameters to where this rank and others average them; `flush` those that were bound before."""
        if self.size == 1:
            return
        if self._thread:
            self._thread.free()
        node = self._world.attempt(lambda: self._map_learners(parameters.kinds))
        self._own, self._recorded = node[self._rank], (0, 0.0)
        self._parameters = PairwiseParameters(parameters, self._own)
        size = base.chunk_bytes(self._world)
        exchanger = PairwiseExchanger(
            self._rank, node, self._average, self._comm, size, self.traffic, self._compression, self._local_ranks
        )
        # Nobody may average values that are not there yet.
        self._world.barrier("bind its parameters")
        agent = Agent(self._rank, node)
        self._thread = ExchangeThread(agent, exchanger, self._partners, self._prefers_free, self.is_learner)

    def _map_learners(self, kinds: Kinds) -> dict[int, Learner]:
        """Return this rank's learner and those in its reach, by rank; only its own if any node cannot share memory."""
        learners, error, node = [], None, self._world.node if self._shares_memory else None
        try:
            learners = map_learners(node, kinds, self._momentum is not None)
        except OSError as failure:
            error = str(failure)
        errors = [message for message in self._world.allgather(error) if message]
        if errors:
            self._send_messages(errors[0])
            node, learners = None, map_learners(None, kinds, self._momentum is not None)
        ranks = [self._rank] if node is None else node.allgather(self._rank)
        return dict(zip(ranks, learners, strict=True))

    def _send_messages(self, reason: str) -> None:
        """Exchange by messages on a node too, for example where every container has a /dev/shm of its own."""
        if self._world.rank == 0:
            warnings.warn(f"{reason}. Ranks on the same node will send messages instead.", RuntimeWarning, stacklevel=2)
        self._world.raise_collectively(check_allowed(True))
        self._shares_memory = False
        if self._comm is None:
            self._comm = self._world.duplicate()

    def set_schedule(self, schedule: Schedule, momentum: Momentum | None = None) -> None:
        """Choose partners by another schedule of the learners that are left, on all ranks alike."""
        learners = list(self._steps.learners)
        check_schedule(self._world, schedule, len(learners))
        self._average.set_momentum(momentum)
        self._connect(learners, schedule)
        if not self._dead:
            self.schedule = schedule
        if self._thread:
            self._thread.go_on_without(self._dead, self._partners, self.is_learner)

    def set_round(self, round: int, epoch: int) -> None:
        """Set this rank's own step and epoch."""
        self._round, self._epoch = round, epoch

    @contextmanager
    def newest(self, buffers: Buffers) -> Iterator[None]:
        """Make x what the exchanges have made of it so far; inside, it belongs to this replica alone."""
        if self._thread is None:
            yield
            return
        start = time.perf_counter()
        self._measure_step(start)
        self._waiting_for.wait(self._may_step, needs_all=False)
        staleness = self._steps.count(self.is_learner)
        if not self.is_learner:
            self._pace.steps[0] += 1
            self._own.advance()
            yield
            return
        self.elapsed = (staleness + 1) / len(self._steps.learners)
        self._pace.count_step(0, staleness)
        self._parameters.follow()
        with self._own.locked(is_owner=True):
            self._count_wait(start)
            if self._momentum:
                self._average.flow_all(self._own)
            self._parameters.take()
            try:
                yield
            finally:
                self._parameters.put()
                self._own.advance()
        # A rank that computes faster than it can exchange leaves exchanges out.
        if len(self._thread.rounds) < MAX_ROUNDS_LATE * max(1, self._rate):
            self._thread.begin(rounds_of_step(self._round, self._rate), self._epoch)

    def _count_wait(self, start: float) -> None:
        seconds = time.perf_counter() - start
        self._pace.wait_seconds[0] += seconds
        self.traffic.waited += seconds

    def _measure_step(self, now: float) -> None:
        """Tell how long a step takes, by which the momentum measures time; the mean over about the last ten."""
        seconds, self._last_step = now - self._last_step, now
        self._step_seconds += (seconds - self._step_seconds) / (10 if self._step_seconds else 1)
        self._own.set_step_seconds(self._step_seconds)

    def _may_step(self) -> bool:
        """Return whether this rank is no more than `staleness` steps ahead of all that still train."""
        self._look_for_failures()
        return self._steps.is_near_slowest()

    def _look_for_failures(self) -> None:
        """Average among the ranks that are left, if others have died; each finds out by itself, and nobody waits."""
        recovery = self._world.recovery
        if recovery is None or self._thread is None or not (failed := recovery.find_dead()):
            return
        dead = {rank for rank, number in enumerate(self._members) if number in failed}
        if dead == self._dead:
            return
        self._dead, was_learner = dead, self.is_learner
        learners = remaining_learners(self._groups, dead)
        graph = self._world.warn_on_rank_0(lambda: resized(self.schedule, list(learners.values())))
        self._connect(list(learners), graph)
        if self.is_learner and not was_learner:
            self.adopt()
        self._thread.go_on_without(dead, self._partners, self.is_learner)

    def _connect(self, learners: list[int], graph: Schedule) -> None:
        """Let learners choose their partners on a graph."""
        self._steps.learners, self.is_learner = learners, self._rank in learners
        self._partners = Partners(graph, self._rank, members=learners)

    def record(self) -> dict[str, list[Any]]:
        """Return what this rank has done since the last call; see `Pace`, without the seconds of its computation."""
        if self._thread:
            exchanges, seconds = self._own.exchanges, self._thread.seconds
            self._pace.exchanges[0] = exchanges - self._recorded[0]
            self._pace.exchange_seconds[0] = seconds - self._recorded[1]
            self._recorded = exchanges, seconds
        return self._pace.record()

    def mix(self, buffers: Buffers) -> None:
        """Replace x by what the exchanges have made of it so far."""
        with self.newest(buffers):
            pass

    def allreduce_mean(self, buffers: Buffers) -> None:
        """Replace x by `11^T/n x` in place, together with all ranks, once all exchanges have ended."""
        self.flush()
        allreduce.mean_buffers(self._world, buffers, self.traffic)

    def flush(self, buffers: Buffers = ()) -> None:
        """Complete all exchanges, on all ranks together; then x is the newest."""
        if self._thread is None:
            return
        start = time.perf_counter()
        self.follow()
        self.leave()
        with self.traffic.timed():
            self._waiting_for.wait(self.is_idle, needs_all=False)
            # Others may still average with this rank; it answers until nobody has anything left to do.
            self._world.barrier("complete its exchanges")
            self._waiting_for.wait(self.is_idle, needs_all=False)
        self._count_wait(start)
        self._steps.come_back()
        if self.is_learner:
            with self._own.locked(is_owner=True):
                self._parameters.take()
                self._parameters.put()
        self.meet()

    def follow(self) -> None:
        """Let exchanges go on with what the script has written into x; it now waits for all ranks."""
        if self._thread and self.is_learner:
            self._parameters.follow(meets=True)

    def declare(self, slots: Sequence[Slot]) -> None:
        """Let these parameters count as replaced, whatever their values."""
        if self._thread:
            self._parameters.writes.declare(slots)

    def meet(self) -> None:
        """Tell that all ranks have called `follow` at the same place of their script."""
        if self._thread:
            self._own.advance(has_met=True)

    def adopt(self) -> None:
        """Make x as it is now the newest, whatever exchanges have made."""
        if self._thread:
            with self._own.locked(is_owner=True):
                self._parameters.put()

    def leave(self) -> None:
        """Let others no longer wait for steps of this rank; it still averages with them."""
        if not self.is_freed:
            self._steps.leave()

    def is_idle(self) -> bool:
        """Return whether this rank has begun no exchange that is not complete."""
        self._look_for_failures()
        return self._thread is None or self._thread.is_idle()

    def free(self) -> None:
        """End the thread; parameters stay where they are."""
        shutdown.remove_service(self)
        self.is_freed = True
        if self._thread:
            self._thread.free()
            self._thread = None
            # The world remembers the mixer until it ends, but not its memory.
            del self._own, self._parameters
