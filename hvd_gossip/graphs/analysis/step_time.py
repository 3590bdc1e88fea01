"""The duration of a training step, from the computation and the exchange, for each way of putting them together.

HIDDEN and FITTED_TO_LINK are fitted to measurements over slow links; `tests/unit/slow_links.csv` has these and others.
"""

from __future__ import annotations

import math
from typing import NamedTuple

__all__ = ["HIDDEN", "StepTimes"]

HIDDEN = 0.1
"""The part of the shorter one that is saved where exchange and computation overlap; on CPUs they share cores."""
FITTED_TO_LINK = 0.25
"""What `fit_to_link` adds, as a part of the computation."""
BACKWARD, BUCKET_BYTES = 2 / 3, 25 << 20
"""The backward pass as a part of the computation, and the buckets in which DistributedDataParallel sends behind it."""
SELDOM, MAX_PERIOD = 0.1, 100
"""An exchange is seldom if it adds this part of the computation at most; no longer period is proposed."""


class StepTimes(NamedTuple):
    """The seconds of a step; methods take those of one exchange.

    Attributes:
        n: the number of replicas.
        compute: the seconds that a replica computes for a step.
        slowdown: one replica takes so many times as long.
    """

    n: int
    compute: float
    slowdown: float = 1.0

    def in_turn(self, exchange: float, period: int = 1) -> float:
        """Return the mean of steps with an exchange after each period; everybody ends up waiting for the slowest."""
        return self.slowdown * self.compute + exchange / period

    def overlapped(self, exchange: float) -> float:
        """Return a step whose exchange needs no gradient."""
        return self.in_turn(exchange) - HIDDEN * min(self.compute, exchange)

    def bucketed(self, exchange: float, nbytes: float) -> float:
        """Return a step whose allreduce begins in the backward pass, but for the last bucket of so many bytes."""
        # No measurement has a second bucket, so the rival gets the benefit of the doubt: these hide wholly.
        early = exchange * max(0.0, 1 - BUCKET_BYTES / nbytes)
        return self.in_turn(exchange) - min(BACKWARD * self.compute, early)

    def fitted_to_link(self) -> float:
        """Return a step that sends as much as the link carries meanwhile."""
        return (self.slowdown + FITTED_TO_LINK) * self.compute

    def asynchronous(self, exchange: float, period: int) -> float:
        """Return the time in which all replicas together take n steps, each at its own pace."""
        quick, slow = (factor * self.compute + exchange / period for factor in (1, self.slowdown))
        return self.n / ((self.n - 1) / quick + 1 / slow)

    def seldom_period(self, exchange: float) -> int:
        """Return the shortest period, at least 2, with which exchanges hardly count; 2 where nothing is computed."""
        return max(2, min(MAX_PERIOD, math.ceil(exchange / (SELDOM * self.compute)))) if self.compute else 2
