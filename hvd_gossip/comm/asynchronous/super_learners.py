"""Super-learners of asynchronous gossip: groups of ranks train in step, as one learner, and groups exchange in pairs.

Ranks of a group average their gradients. The first rank of a group exchanges the group's parameters with other groups,
and sends them to the rest of the group before each update, which all of them then make alike.

Source: Zhang et al., A Highly Efficient Distributed Deep Learning System for Automatic Speech Recognition (2019),
arXiv:1907.05701 (H-ADPSGD).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any

import numpy as np

from hvd_gossip.asynchronous.momentum import Momentum
from hvd_gossip.asynchronous.pace import Pace
from hvd_gossip.comm.asynchronous.mixer import PairwiseMixer
from hvd_gossip.comm.mixers.base import RankMixer, check_schedule
from hvd_gossip.comm.runtime.failures import is_failure_on
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport import allreduce
from hvd_gossip.comm.transport.broadcast import broadcast_
from hvd_gossip.graphs import Schedule
from hvd_gossip.mixing.base import Buffers
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.layout import Slot
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.mixing.writes import WriteDetector

__all__ = ["SuperLearnerMixer"]


class SuperLearnerMixer(RankMixer):
    """Groups of ranks that average gradients inside, and parameters in pairs of groups: an `AsynchronousMixer`.

    Where ranks go on when others die, a group that loses one ends, and its other ranks are learners of their own.

    Args:
        world: the ranks.
        schedule: round -> graph of as many replicas as there are groups.
        groups: the number of ranks of each group; ranks of a group follow each other.
        options: of the `PairwiseMixer` between groups.

    Raises:
        ValueError: on every rank, when the schedule does not fit.
    """

    def __init__(self, world: World, schedule: Schedule, groups: Sequence[int], **options: Any) -> None:
        self.size, self.schedule, self._world, self._pace = world.size, schedule, world, Pace(1)
        self._group: World | None = world.split(int(np.repeat(range(len(groups)), groups)[world.rank]))
        if world.may_lose_ranks:
            # Any rank may have to exchange one day.
            self._learner: PairwiseMixer | None = PairwiseMixer(world, schedule, groups, **options)
        else:
            firsts = world.split(min(self._group.rank, 1))
            self._learner = PairwiseMixer(firsts, schedule, **options) if self._group.rank == 0 else None
        self.traffic = self._learner.traffic if self._learner else Traffic()
        self._writes = WriteDetector()

    def _in_group[T](self, operation: Callable[[World], T]) -> T | None:
        """Return the result of an operation of the group, or None when it has lost a rank."""
        if self._group is None:
            return None
        try:
            return operation(self._group)
        except Exception as error:
            if not (self._world.may_lose_ranks and is_failure_on(self._group.comm, error)):
                raise
            # Others of the group may wait for this rank.
            self._group.revoke()
            self._group = None
            return None

    def bind(self, parameters: FlatParameters) -> None:
        """Copy the parameters of ranks that exchange to where others average them."""
        self._writes = WriteDetector()
        self._writes.remember(parameters.buffers)
        if self._learner:
            self._learner.bind(parameters)

    def set_schedule(self, schedule: Schedule, momentum: Momentum | None = None) -> None:
        """Let groups choose partners by another schedule, on all ranks alike."""
        check_schedule(self._world, schedule, schedule.n)
        if self._learner:
            self._learner.set_schedule(schedule, momentum)
        self.schedule = schedule

    def set_round(self, round: int, epoch: int) -> None:
        """Set the group's own step and epoch."""
        if self._learner:
            self._learner.set_round(round, epoch)

    def average_gradients(self, gradients: Buffers) -> None:
        """Replace gradients by their means over the group."""
        self._in_group(lambda group: allreduce.mean_buffers(group, gradients, self.traffic))

    @contextmanager
    def newest(self, buffers: Buffers) -> Iterator[None]:
        """Make x what the exchanges have made of the group's x; inside, it belongs to the group alone."""
        self._pace.steps[0] += 1
        self._share_writes(buffers)
        with self._learner.newest(buffers) if self._learner else nullcontext():
            self._spread(buffers)
            yield
        self._writes.remember(buffers)

    def _share_writes(self, buffers: Buffers) -> None:
        """Make x the mean of the group if any of its scripts has written there: only the first rank's x goes on."""
        if self.any_of_group(self._writes.find(buffers) is not None):
            self._in_group(lambda group: allreduce.mean_buffers(group, buffers, self.traffic))

    def _spread(self, buffers: Buffers) -> None:
        """Send the first rank's x to the group, and count it."""
        self._in_group(lambda group: self._spread_in(group, buffers))

    def _spread_in(self, group: World, buffers: Buffers) -> None:
        if group.size == 1:
            return
        with self.traffic.timed():
            for buffer in buffers:
                # If the first rank dies meanwhile, x must not be partly its own and partly what has arrived.
                is_copied = group.may_lose_ranks and group.rank > 0
                received = broadcast_(group, buffer.clone() if is_copied else buffer, 0)
                if is_copied:
                    buffer.copy_(received)
                if group.rank == 0:
                    self.traffic.bytes += (group.size - 1) * buffer.nbytes
                    self.traffic.inter_node_bytes += (group.size - group.local_size) * buffer.nbytes
                    self.traffic.messages += group.size - 1

    def mix(self, buffers: Buffers) -> None:
        """Replace x by what the exchanges have made of it so far; the group calls it together."""
        with self.newest(buffers):
            pass

    def allreduce_mean(self, buffers: Buffers) -> None:
        """Replace x by `11^T/n x` in place, together with all ranks, once all exchanges have ended."""
        self.flush(buffers)
        allreduce.mean_buffers(self._world, buffers, self.traffic)

    def flush(self, buffers: Buffers) -> None:
        """Complete all exchanges, on all ranks together; then x is the newest on every rank of a group."""
        self._share_writes(buffers)
        if self._learner:
            self._learner.flush(buffers)
        self._spread(buffers)
        self._writes.remember(buffers)

    @property
    def elapsed(self) -> float:
        """Steps that all groups have taken on average since this one's last, the same on all its ranks."""
        own = self._learner.elapsed if self._learner else 1.0
        return self._in_group(lambda group: float(group.bcast(own))) or own

    def follow(self) -> None:
        """Let exchanges go on with what the script of the group's first rank has written into x."""
        if self._learner:
            self._learner.follow()

    def declare(self, slots: Sequence[Slot]) -> None:
        """Let these parameters count as replaced, whatever their values."""
        if self._learner:
            self._learner.declare(slots)

    def meet(self) -> None:
        """Tell that all ranks have called `follow` at the same place of their script."""
        if self._learner:
            self._learner.meet()

    def free(self) -> None:
        """End the exchanges between groups before the world does, once all ranks have called `flush`."""
        if self._learner:
            self._learner.free()

    def any_of_group(self, value: bool) -> bool:
        """Return whether any rank of the group says so."""
        total = self._in_group(lambda group: group.allreduce_sum([value], "take a step with its group")[0])
        return value if total is None else total > 0

    def record(self) -> dict[str, list[Any]]:
        """Return what this rank has done since the last call; exchanges are those of the group's first rank."""
        return (self._learner or self._pace).record()
