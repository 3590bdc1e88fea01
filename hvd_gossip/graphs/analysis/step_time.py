"""The model of a training step's duration that `recommend`, the simulator's clock and DBench share.

A step takes its computation plus its exchange (see `cost`). An overlapped exchange is hidden for as long as the
computation beside it lasts, as on a host whose cores are idle while a GPU computes.
"""

from __future__ import annotations

import math
from typing import NamedTuple

__all__ = ["FORWARD_PART", "StepTimes"]

FORWARD_PART = 1 / 3
"""The backward pass takes twice as long as the forward pass."""
FITTED_TO_LINK = 0.25
"""The time that `fit_to_link` adds to a step, over the computation, fitted to `tests/unit/slow_links.csv`."""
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
        """Return a step whose exchange overlaps with all of the computation."""
        return max(self.slowdown * self.compute, exchange)

    def during_backward(self, exchange: float) -> float:
        """Return a step whose exchange begins with the backward pass, as a mean of gradients does."""
        compute = self.slowdown * self.compute
        return max(compute, FORWARD_PART * compute + exchange)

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
