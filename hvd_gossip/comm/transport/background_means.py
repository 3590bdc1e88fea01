"""Means of short vectors over all ranks by nonblocking allreduce; a rank waits only when it needs a result."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from hvd_gossip.comm.runtime import mpi as MPI
from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks
from hvd_gossip.comm.runtime.communicators import start_allreduce
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.headers import Guard

if TYPE_CHECKING:
    from mpi4py.MPI import Request

__all__ = ["Mean", "RankMeans"]


class Mean:
    """One mean; see `hvd_gossip.mixing.background_means.PendingMean`."""

    def __init__(self, means: RankMeans, compute: Callable[[], np.ndarray], is_ready: Callable[[], bool]) -> None:
        self._means = means
        self._compute = compute
        self.is_ready = is_ready
        self._contribution: np.ndarray | None = None
        self._result: np.ndarray | None = None
        self.request: Request | None = None
        self._total: np.ndarray

    def contribution(self) -> np.ndarray:
        """Return this rank's vector."""
        if self._contribution is None:
            self._contribution = self._compute()
        return self._contribution

    def post(self, ranks: CollectiveChecks) -> None:
        """Start the allreduce."""
        self._total = self.contribution().copy()
        self.request = start_allreduce(ranks.comm, self._total, MPI.SUM)

    def test(self, size: int) -> bool:
        """Return whether the allreduce is complete, and take its result if so."""
        if self.request is None or not self.request.Test():
            return False
        self._result = self._total / size
        return True

    def is_done(self) -> bool:
        """Return whether the result has arrived."""
        return self._result is not None

    def wait(self) -> np.ndarray:
        """Return the mean, or NaN if a rank has died."""
        if self._result is None:
            self._means.wait_for(self)
        return np.full_like(self.contribution(), np.nan) if self._result is None else self._result


class RankMeans:
    """Takes means in the order in which they are started, on a communicator of its own.

    Args:
        world: the ranks, which create it together.
        guard: is given every call that needs other ranks.
    """

    def __init__(self, world: World, guard: Guard) -> None:
        self.ranks = CollectiveChecks(world.duplicate(), world.name and world.unique_name("statistics"))
        self.ranks.needs_all = world.needs_all
        self._guard = guard
        self._open: deque[Mean] = deque()

    def start(self, contribution: Callable[[], np.ndarray], is_ready: Callable[[], bool] = lambda: True) -> Mean:
        """Start a mean; it is sent once `is_ready` says that the contribution has left the GPU."""
        mean = Mean(self, contribution, is_ready)
        # After a recovery, ranks that are behind take steps alone. If the means of these steps were sent later, they
        # would be added to the means of other steps on the other ranks.
        self._guard(partial(self._open.append, mean))
        return mean

    def progress(self) -> None:
        """Send what is ready, and take the results that have arrived."""
        if self._open:
            self._guard(self._advance)

    def _advance(self) -> None:
        for mean in self._open:
            if mean.request is None:
                if not mean.is_ready():
                    break
                mean.post(self.ranks)
        try:
            while self._open and self._open[0].test(self.ranks.size):
                self._open.popleft()
        except MPI.Exception:
            # A failed request counts as complete in the next test, but its result is meaningless.
            self._open.clear()
            raise

    def wait_for(self, mean: Mean) -> None:
        """Wait for a mean, and for those before it, unless it was never sent or has failed."""
        if mean not in self._open:
            return
        # Only a host that is several steps ahead of its GPU has to wait for it here.
        mean.contribution()

        def is_done() -> bool:
            self._advance()
            return mean.is_done()

        self._guard(lambda: self.ranks.wait(is_done, "contribute to the statistics of a step (optimizer.step)"))
