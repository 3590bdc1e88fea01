"""Rounds whose buckets Horovod averages in its own thread.

Horovod takes part with zeros for a rank that has joined, and that rank knows nothing of the steps of the others. So all
that a step needs, including its vote, goes through Horovod.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Sequence

from hvd_gossip.comm.mixers.allreduce import AllreduceMixer
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.horovod import Transfer, count_mean
from hvd_gossip.comm.transport.torch_group import has_groups
from hvd_gossip.mean_gradients.buckets import Bucket, Buckets
from hvd_gossip.mean_gradients.exchange import BucketMean

__all__ = ["HorovodRounds"]

_in_use: weakref.WeakSet[HorovodRounds] = weakref.WeakSet()


class HorovodRounds:
    """Runs one round at a time, as `Rounds` does. A round that no step has finished ends when this rank joins."""

    has_sizes = False

    def __init__(self, world: World, mixer: AllreduceMixer, buckets: Buckets) -> None:
        assert mixer.horovod is not None
        self._world = world
        self._mixer = mixer
        self._horovod = mixer.horovod
        self._buckets = buckets
        self._numbers = {id(bucket): number for number, bucket in enumerate(buckets.all)}
        self._device = buckets.parameters[0].device
        self._is_on_host = all(parameter.is_cpu for parameter in buckets.parameters)
        self._unsent: deque[tuple[Bucket, BucketMean]] = deque()
        self._transfers: list[Transfer] = []
        # Counts the ranks that have opened the round.
        self._opening: Transfer | None = None
        self.discard_all()
        _in_use.add(self)

    @property
    def is_open(self) -> bool:
        return self._opening is not None and not self._opening.is_discarded

    @property
    def can_overlap(self) -> bool:
        """Whether buckets may travel in the background."""
        # A rank can join only after all ranks have sent the buckets that it has begun. The others might instead wait
        # for it in the step of a second optimizer.
        if any(other is not self and not other._world.is_freed for other in _in_use):
            return False
        # NCCL can deadlock if two communicators are used at once.
        return self._is_on_host or not has_groups()

    @property
    def has_begun(self) -> bool:
        return self.is_open and bool(self._transfers)

    @property
    def next_bucket(self) -> Bucket | None:
        return self._unsent[0][0] if self._unsent else None

    def open(self, buckets: Sequence[tuple[Bucket, BucketMean]], tag: int | None, is_in_hook: bool) -> None:
        self._opening = self._horovod.start_flags([True], "opening", self._device)
        self._unsent = deque(buckets)
        self._transfers = []

    def send_next(self) -> None:
        bucket, mean = self._unsent.popleft()
        mean.values = self._buckets.gather(bucket)
        self._transfers.append(self._horovod.start_bucket(mean.values, self._numbers[id(bucket)]))
        self._mixer.count(mean.values)

    def send_rest(self) -> None:
        if self.has_begun:
            self._send_all()

    def _send_all(self) -> None:
        while self._unsent:
            self.send_next()
        self._buckets.end_gathering()

    def vote(self, is_outdated: bool, flags: Sequence[bool]) -> tuple[bool, list[bool]]:
        """Return whether the open round has to be repeated, and which flags any rank has set."""
        assert self._opening is not None
        self._send_all()
        vote = self._horovod.start_flags([True, is_outdated, *flags], "vote", self._device)
        self._mixer.traffic.count_allreduce(vote.result, self._world.size)
        count_mean()
        voters, outdated, *fractions = vote.wait().tolist()
        # A rank that has joined without a step has left gradients in some buckets.
        has_lost_rank = self._opening.wait().item() != voters
        return bool(outdated) or has_lost_rank, list(map(bool, fractions))

    def finish(self) -> None:
        assert self._opening is not None
        self._send_all()
        for transfer in (*self._transfers, self._opening):
            transfer.wait()
        self._transfers = []
        self._opening = None

    def close(self) -> None:
        """End all rounds for good, on all ranks together."""
        self.discard_all()
        _in_use.discard(self)

    def discard_all(self) -> None:
        """End the open rounds of all optimizers, on all ranks together. Their steps would send all buckets again."""
        self._horovod.discard_transfers(self._world, self._device)
