"""The continuous momentum of A²CiD²: a second copy of the parameters makes pairs mix as if they met more often.

Each learner has x and x~. Between events, which take place at times measured in gradient steps,
`d[x, x~]/dt = [[-eta, eta], [eta, -eta]] [x, x~]`; an update is applied to both; and where i and j meet,
`x_i <- (x_i + x_j)/2` and `x~_i <- x~_i + alpha~ (x_j - x_i)`. This package keeps the difference `z = x~ - x`, which no
update changes.

Source: Nabli, Belilovsky and Oyallon, A²CiD²: Accelerating Asynchronous Communication in Decentralized Deep Learning
(2023), arXiv:2306.08289.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np

from hvd_gossip.graphs import Schedule
from hvd_gossip.graphs.schedules import distinct_topologies

__all__ = ["Momentum", "momentum_of", "rates_of_pairs"]

MAX_REPLICAS = 4096
"""Constants of larger graphs would take minutes: eigenvalues and resistances of a dense matrix."""


class Momentum(NamedTuple):
    """The constants of the momentum.

    Attributes:
        eta: how fast x and x~ draw towards each other, for each gradient step.
        alpha: alpha~, how far x~ moves towards another learner's x.
    """

    eta: float
    alpha: float

    def flow(self, steps: float) -> float:
        """Return the part c of z that x takes in some time; `1 - 2 c` of z is left: `c = (1 - exp(-2 eta t))/2`.

        Example:
            >>> Momentum(eta=1.0, alpha=0.5).flow(0.0)
            0.0
        """
        return -math.expm1(-2 * self.eta * steps) / 2

    def ratio(self, weight: float) -> float:
        """Return how far z moves in an exchange, over how far x moves with this weight."""
        return self.alpha / weight - 1


def rates_of_pairs(schedule: Schedule, rate: float = 1.0) -> np.ndarray:
    """Return how often each pair meets for each gradient step, where all learners are equally fast.

    Args:
        schedule: whose edges are used.
        rate: exchanges that a learner takes part in for each step.

    Returns:
        A symmetric float64 array of shape [n, n].

    Example:
        >>> from hvd_gossip.graphs import schedule
        >>> rates_of_pairs(schedule("ring", 4)).sum(axis=1).tolist()
        [1.0, 1.0, 1.0, 1.0]
    """
    rates, total = np.zeros((schedule.n, schedule.n)), 0
    for topology, count in distinct_topologies(schedule):
        edges = topology.full_matrix().toarray() != 0
        np.fill_diagonal(edges, False)
        edges |= edges.T
        # Each learner begins half of its exchanges, with any of its neighbors.
        begins = edges / np.maximum(edges.sum(axis=1, keepdims=True), 1) / 2
        rates += count * (begins + begins.T)
        total += count
    return rate * rates / total


def momentum_of(schedule: Schedule, rate: float = 1.0) -> Momentum:
    r"""Return the constants for a schedule: `eta = 1/(2 sqrt(chi_1 chi_2))`, `alpha~ = sqrt(chi_1/chi_2)/2`.

    With the Laplacian L of `rates_of_pairs`, `chi_1 = 1/lambda_2(L)`, and chi_2 is half of the largest effective
    resistance between two learners that meet.

    Args:
        schedule: whose edges are used.
        rate: exchanges that a learner takes part in for each step.

    Raises:
        ValueError: the learners are not connected, or there are more than 4,096.

    Example:
        >>> from hvd_gossip.graphs import schedule
        >>> complete, ring = (momentum_of(schedule(name, 16)) for name in ("complete", "ring"))
        >>> complete.alpha < 1 < ring.alpha
        True
    """
    if schedule.n > MAX_REPLICAS:
        raise ValueError(
            f"graph {schedule.name!r}: algorithm 'a2cid2' supports at most {MAX_REPLICAS} replicas, but got "
            f"{schedule.n}."
        )
    rates = rates_of_pairs(schedule, rate)
    laplacian = np.diag(rates.sum(axis=1)) - rates
    connectivity = np.linalg.eigvalsh(laplacian)[1]
    if connectivity < 1e-12:
        raise ValueError(
            f"algorithm 'a2cid2' requires a connected graph, but graph {schedule.name!r} does not connect all replicas."
        )
    inverse = np.linalg.pinv(laplacian, hermitian=True)
    diagonal = np.diag(inverse)
    resistance = (diagonal[:, None] + diagonal[None, :] - 2 * inverse)[rates > 0].max()
    chi_1, chi_2 = 1 / connectivity, resistance / 2
    return Momentum(1 / (2 * math.sqrt(chi_1 * chi_2)), math.sqrt(chi_1 / chi_2) / 2)
