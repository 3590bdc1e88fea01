"""The epoch whose graph all ranks use in a step, although ranks with less data begin their epochs earlier.

The epoch stays as it is while any rank with data is still in it. Such a rank knows the result, and waits for nobody.
Once all have left the epoch, it becomes the lowest one that a rank with data is in. With equal shards, the ranks
therefore wait for each other only in the first step of an epoch.

In each vote, a rank sends one notice to each of its neighbors in a tree. An allreduce would not do: it needs further
MPI calls from the ranks that do not wait, and these may be blocked on a GPU until the waiting ones have taken the step.
"""

from __future__ import annotations

from collections import defaultdict
from typing import NamedTuple

from hvd_gossip.comm.runtime import tree
from hvd_gossip.comm.runtime.communicators import receive_notices, send_notice
from hvd_gossip.comm.runtime.world import World

__all__ = ["EpochVotes"]

NOTICE = "epoch"
PURPOSE = "begin a step (optimizer.step)"


class Ballot(NamedTuple):
    """The vote of a rank, or the lowest of several. A rank without data loses to all others."""

    is_idle: bool
    epoch: int


class EpochVotes:
    """Lets the ranks vote on the epoch of each step. All ranks create it together.

    Args:
        world: the ranks.

    Attributes:
        ranks: has the communicator of the votes. All ranks may use it after a vote whose result is a new epoch.
        epoch: the result of the last vote, or None if there was none since `restart`.
    """

    def __init__(self, world: World) -> None:
        world.barrier(PURPOSE)
        self.ranks = world.own_checks("epochs")
        self.epoch: int | None = None
        self._neighbors = tree.neighbors_of(world.rank, world.size)
        self._restarts = 0
        self._votes = 0
        self._heard: defaultdict[tuple[int, int], dict[int, Ballot]] = defaultdict(dict)

    def restart(self) -> None:
        """Forget the epoch, so that the next vote waits for all ranks. All ranks call this between the same steps."""
        self.epoch = None
        self._restarts += 1
        self._votes = 0

    def vote(self, epoch: int, is_idle: bool) -> int:
        """Return the epoch of all ranks in the step that begins, given this rank's own and whether it lacks data."""
        self._votes += 1
        key = (self._restarts, self._votes)
        own = Ballot(is_idle, epoch)
        staying = None if self.epoch is None else Ballot(False, self.epoch)
        heard = self._heard[key]
        untold = set(self._neighbors)

        def tell(neighbors: list[int], ballot: Ballot) -> None:
            send_notice(self.ranks.comm, neighbors, NOTICE, (key, tuple(ballot)))
            untold.difference_update(neighbors)

        def is_decided() -> bool:
            self._receive(key)
            if staying is not None and staying in (own, *heard.values()):
                tell(list(untold), staying)
                return True
            for neighbor in untold.intersection(tree.ready_neighbors(self._neighbors, heard)):
                tell([neighbor], min([own, *(ballot for rank, ballot in heard.items() if rank != neighbor)]))
            return len(heard) == len(self._neighbors)

        self.ranks.wait(is_decided, PURPOSE)
        ballots = [own, *heard.values()]
        if self.epoch is None or staying not in ballots:
            self.epoch = min(ballots).epoch
        del self._heard[key]
        return self.epoch

    def _receive(self, current: tuple[int, int]) -> None:
        for rank, (key, ballot) in receive_notices(self.ranks.comm, NOTICE):
            if key >= current:
                self._heard[key][rank] = Ballot(*ballot)
