"""Votes of all ranks in each step, for which only those wait that say yes.

A vote also carries a checksum of what each rank is about to do. Ranks that disagree would wait for each other in
different exchanges. Each has cast its vote by then, so long waits read the votes and end with an error.
"""

from __future__ import annotations

import threading
from collections import deque
from contextlib import suppress
from functools import partial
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
DISAGREEMENT = (
    "The ranks disagree about the round of an optimizer's step, so they cannot average. This is a bug in "
    "hvd_gossip, unless the script has changed optimizer.gossip on some ranks only. Resume from a checkpoint."
)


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
        self._open: deque[tuple[Request, np.ndarray]] = deque()
        self._ranks_disagree = False
        # A background average reads the votes too while it waits.
        self._lock = threading.Lock()
        world.monitor.duties.append(self._check)
        world.register_cleanup(partial(world.monitor.duties.remove, self._check))

    def is_unanimous(self, says_yes: bool, checksum: int = 0) -> bool:
        """Cast this rank's vote, and return whether all ranks say yes.

        Args:
            says_yes: this rank's answer.
            checksum: a number that is the same on all ranks, unless all say yes.

        Raises:
            RuntimeError: the checksums of an earlier vote differed.
        """
        checksum %= 2**62
        minima = np.array([says_yes, checksum, -checksum], np.int64)
        limit = 1 if says_yes else MAX_OPEN
        with self._lock:
            self._open.append((start_allreduce(self.ranks.comm, minima, MPI.MIN), minima))
            self.ranks.wait(lambda: self._count_open(limit) < limit, "begin a step (optimizer.step)")
        self._raise_disagreement()
        return says_yes and bool(minima[0])

    def _count_open(self, limit: int) -> int:
        # A test that fails yields the core, so none is made before it is needed.
        while len(self._open) >= limit and self._read_oldest():
            pass
        if len(self._open) > 2:
            self._read_oldest()
        return len(self._open)

    def _read_oldest(self) -> bool:
        """Read the oldest open vote if it is complete, and return whether it is."""
        request, minima = self._open[0]
        try:
            if not request.Test():
                return False
        except MPI.Exception:
            # A failed request counts as complete in the next test, but its result is meaningless.
            self._open.clear()
            raise
        self._open.popleft()
        is_unanimous, smallest, negated_largest = minima.tolist()
        self._ranks_disagree |= not is_unanimous and smallest != -negated_largest
        return True

    def _check(self) -> None:
        """Read the complete votes during a long wait, which they may show to be endless."""
        if self._lock.acquire(blocking=False):
            try:
                # The wait finds out by itself whether a death concerns it.
                with suppress(MPI.Exception):
                    self._count_open(1)
            finally:
                self._lock.release()
        self._raise_disagreement()

    def _raise_disagreement(self) -> None:
        if self._ranks_disagree:
            raise RuntimeError(DISAGREEMENT)
