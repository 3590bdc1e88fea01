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
from hvd_gossip.comm.transport.headers import Guard, take_arrived
from hvd_gossip.mixing.background_means import PendingMean

if TYPE_CHECKING:
    from mpi4py.MPI import Request

__all__ = ["Mean", "RankMeans"]


class Mean(PendingMean):
    """A mean that is sent once its contribution is ready."""

    total: np.ndarray

    def __init__(self, means: RankMeans, compute: Callable[[], np.ndarray], is_ready: Callable[[], bool]) -> None:
        super().__init__(compute)
        self._means = means
        self.is_ready = is_ready
        self.request: Request | None = None

    def post(self, ranks: CollectiveChecks) -> None:
        """Start the allreduce."""
        self.total = self.contribution().copy()
        self.request = start_allreduce(ranks.comm, self.total, MPI.SUM)

    def test(self) -> bool:
        """Return whether the allreduce is complete."""
        return self.request is not None and self.request.Test()

    def wait(self) -> np.ndarray:
        self._means.wait_for(self)
        return super().wait()


class RankMeans:
    """Takes means in the order in which they are started, on a communicator of its own.

    Args:
        world: the ranks, which create it together.
        guard: is given every call that needs other ranks.
    """

    def __init__(self, world: World, guard: Guard) -> None:
        self.ranks = world.own_checks("statistics")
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
        for mean in take_arrived(self._open, Mean.test):
            mean.result = mean.total / self.ranks.size

    def wait_for(self, mean: Mean) -> None:
        """Wait for a mean, and for those before it, unless it has arrived, was never sent or has failed."""
        if mean not in self._open:
            return
        # Only a host that is several steps ahead of its GPU has to wait for it here.
        mean.contribution()

        def is_done() -> bool:
            self._advance()
            return mean.is_done()

        self._guard(lambda: self.ranks.wait(is_done, "contribute to the statistics of a step (optimizer.step)"))
