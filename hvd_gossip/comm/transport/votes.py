"""Votes of all ranks in each step, for which only those wait that say yes."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

import numpy as np

from hvd_gossip.comm.runtime import mpi as MPI
from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks
from hvd_gossip.comm.runtime.communicators import start_allreduce
from hvd_gossip.comm.runtime.world import World

if TYPE_CHECKING:
    from mpi4py.MPI import Request

__all__ = ["Votes"]

MAX_OPEN = 64
"""Votes that a rank may be ahead of the slowest one."""


class Votes:
    """Finds out whether all ranks say yes; one that says no knows the answer, so steps get no barrier.

    Args:
        world: the ranks, which create it together.

    Attributes:
        ranks: the communicator of the votes, on which all ranks may exchange more after a unanimous one.
    """

    def __init__(self, world: World) -> None:
        world.barrier("take its first step")
        self.ranks = CollectiveChecks(world.duplicate(), world.name and world.unique_name("votes"))
        self.ranks.needs_all = world.needs_all
        self._open: deque[Request] = deque()

    def is_unanimous(self, says_yes: bool) -> bool:
        """Cast this rank's vote, and return whether all ranks say yes."""
        answer = np.array([says_yes], np.int64)
        self._open.append(start_allreduce(self.ranks.comm, answer, MPI.MIN))
        limit = 1 if says_yes else MAX_OPEN
        self.ranks.wait(lambda: self._count_open(limit) < limit, "report whether its parameters were replaced")
        return says_yes and bool(answer[0])

    def _count_open(self, limit: int) -> int:
        # A test that fails yields the core, so none is made before it is needed.
        while len(self._open) >= limit and self._open[0].Test():
            self._open.popleft()
        if len(self._open) > 2 and self._open[0].Test():
            self._open.popleft()
        return len(self._open)
