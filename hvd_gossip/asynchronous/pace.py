"""What each learner does while all keep their own pace: steps, exchanges, staleness, and where its time goes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

__all__ = ["Pace", "join_records"]

MAX_BITS = 16
"""Staleness is counted in classes that double in width: 0, 1, 2-3, 4-7, …"""


class Pace:
    """Counts and times of n learners since the last record, `[n]` each.

    The staleness of a gradient is the number of steps that other learners have taken between the moment when its
    learner read the model and the moment when the update is applied: tau in `x(k + 1) = W(k) x(k) + u(g(x(k - tau)))`.

    Args:
        n: the number of learners.

    Attributes:
        steps: updates applied.
        exchanges: averages in which the learner took part.
        staleness_sum: over all gradients.
        staleness_max: of any gradient.
        staleness_classes: how many gradients had a staleness of 0, 1, 2-3, 4-7, …, `[n, 16]`.
        compute_seconds: spent on gradients and updates.
        wait_seconds: spent on waiting for other learners.
        exchange_seconds: taken by exchanges; these go on behind the computation.

    Example:
        >>> pace = Pace(2)
        >>> pace.count_step(1, staleness=3)
        >>> record = pace.record()
        >>> record["steps"], record["staleness_mean"], record["staleness_classes"], pace.record()["steps"]
        ([0, 1], [0.0, 3.0], [[], [0, 0, 1]], [0, 0])

    Source: Lian et al., Asynchronous Decentralized Parallel Stochastic Gradient Descent (2018), arXiv:1710.06952.
    """

    def __init__(self, n: int) -> None:
        self._counts, self._seconds = np.zeros((4 + MAX_BITS, n), np.int64), np.zeros((3, n))
        self.steps, self.exchanges, self.staleness_sum, self.staleness_max = self._counts[:4]
        self.staleness_classes = self._counts[4:].T
        self.compute_seconds, self.wait_seconds, self.exchange_seconds = self._seconds

    def count_step(self, rank: int, staleness: int) -> None:
        """Add a step of one learner."""
        self.steps[rank] += 1
        self.staleness_sum[rank] += staleness
        self.staleness_max[rank] = max(int(self.staleness_max[rank]), staleness)
        self.staleness_classes[rank, min(int(staleness).bit_length(), MAX_BITS - 1)] += 1

    def record(self) -> dict[str, list[Any]]:
        """Return everything since the last call, as lists with a value for each learner."""
        values = {
            "steps": self.steps,
            "exchanges": self.exchanges,
            "staleness_mean": self.staleness_sum / np.maximum(self.steps, 1),
            "staleness_max": self.staleness_max,
            "compute_seconds": self.compute_seconds,
            "wait_seconds": self.wait_seconds,
            "exchange_seconds": self.exchange_seconds,
        }
        classes = [np.trim_zeros(row, "b").tolist() for row in self.staleness_classes]
        record = {name: value.tolist() for name, value in values.items()} | {"staleness_classes": classes}
        self._counts.fill(0)
        self._seconds.fill(0)
        return record

    def state_dict(self) -> dict[str, Any]:
        """Return counts and times."""
        return {"counts": self._counts.tolist(), "seconds": self._seconds.tolist()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue where `state_dict` was taken."""
        self._counts[:], self._seconds[:] = state["counts"], state["seconds"]


def join_records(records: Sequence[Mapping[str, list[Any]]]) -> dict[str, list[Any]]:
    """Return one record of the learners of several, one after the other.

    Example:
        >>> join_records([{"steps": [3]}, {"steps": [5]}])
        {'steps': [3, 5]}
    """
    return {name: [value for record in records for value in record[name]] for name in records[0]}
