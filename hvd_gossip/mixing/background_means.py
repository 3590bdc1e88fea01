"""Means of short vectors over all replicas, which are started in one step and used in a later one."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, Protocol

import numpy as np

__all__ = ["BackgroundMeans", "PendingMean", "SimulatedMeans"]


class PendingMean(Protocol):
    """A mean that has been started."""

    def contribution(self) -> np.ndarray:
        """Return the sum of the vectors of this process's replicas; it waits for no other process."""

    def is_done(self) -> bool:
        """Return whether `wait` would return at once."""

    def wait(self) -> np.ndarray:
        """Return the mean; it is NaN if a rank has died meanwhile."""


class BackgroundMeans(Protocol):
    """Takes means; all processes start the same ones in the same order."""

    def start(self, contribution: Callable[[], np.ndarray], is_ready: Callable[[], bool] = ...) -> PendingMean:
        """Start a mean.

        Args:
            contribution: returns the sum of the vectors of this process's replicas.
            is_ready: returns whether that can be computed without waiting for a GPU.
        """

    def progress(self) -> None:
        """Advance the means that are under way, without waiting."""


class FinishedMean(NamedTuple):
    """The mean of replicas that are all in this process."""

    total: np.ndarray
    size: int

    def contribution(self) -> np.ndarray:
        return self.total

    def is_done(self) -> bool:
        return True

    def wait(self) -> np.ndarray:
        return self.total / self.size


class SimulatedMeans(NamedTuple):
    """The means of so many replicas in one process."""

    size: int

    def start(self, contribution: Callable[[], np.ndarray], is_ready: Callable[[], bool] = bool) -> PendingMean:
        return FinishedMean(contribution(), self.size)

    def progress(self) -> None:
        """Do nothing: every mean is finished when it starts."""
