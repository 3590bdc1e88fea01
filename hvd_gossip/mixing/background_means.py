"""Means of short vectors over all replicas, which are started in one step and used in a later one."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, Protocol

import numpy as np

__all__ = ["BackgroundMeans", "PendingMean", "SimulatedMeans"]


class PendingMean:
    """A mean that has been started.

    Args:
        compute: returns the `contribution`, and is called at most once.

    Attributes:
        result: the mean, or None until it has arrived.
    """

    def __init__(self, compute: Callable[[], np.ndarray]) -> None:
        self._compute = compute
        self._contribution: np.ndarray | None = None
        self.result: np.ndarray | None = None

    def contribution(self) -> np.ndarray:
        """Return the sum of the vectors of this process's replicas; it waits for no other process."""
        if self._contribution is None:
            self._contribution = self._compute()
        return self._contribution

    def is_done(self) -> bool:
        """Return whether the result has arrived."""
        return self.result is not None

    def wait(self) -> np.ndarray:
        """Return the mean; it is NaN if a rank has died meanwhile."""
        return np.full_like(self.contribution(), np.nan) if self.result is None else self.result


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


class SimulatedMeans(NamedTuple):
    """The means of so many replicas in one process."""

    size: int

    def start(self, contribution: Callable[[], np.ndarray], is_ready: Callable[[], bool] = bool) -> PendingMean:
        mean = PendingMean(contribution)
        mean.result = mean.contribution() / self.size
        return mean

    def progress(self) -> None:
        """Do nothing: every mean is finished when it starts."""
