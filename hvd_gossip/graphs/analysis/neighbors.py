"""The effective number of neighbors: the factor by which averaging on a graph reduces the noise of a replica.

Each replica takes a random walk that decays, `x <- W (sqrt(0.98) x + noise)`, as SGD does near a minimum. The effective
number of neighbors is the variance of this walk without averaging, divided by its variance with averaging. It is 1
without edges and n on the complete graph. It exceeds the degree, since noise spreads further in later rounds.

Source: Vogels, Hendrikx and Jaggi, Beyond Spectral Gap: The Role of the Topology in Decentralized Learning (2022),
arXiv:2206.03093. The decay is our own choice.
"""

from __future__ import annotations

import itertools
import math

import numpy as np

from hvd_gossip.graphs.schedules import SAMPLE_ROUNDS, Schedule, as_schedule
from hvd_gossip.graphs.seeds import generator
from hvd_gossip.graphs.topologies.base import Topology
from hvd_gossip.graphs.topologies.cayley import Cayley

__all__ = ["effective_neighbors"]

DECAY = 0.98
"""The part of its variance that the walk keeps in a step. This value best predicts the tuned rates of our studies."""
ROUNDS = 200
"""A simulated walk takes this many rounds to forget its start, and as many to be measured."""
VALUES = 8192
"""The number of values that walk at once, on all replicas together."""


def effective_neighbors(graph: Topology | Schedule, epoch: int = 0, period: int = 1) -> float:
    """Return the effective number of neighbors of a replica, which counts the replica itself.

    The result is exact for a static Cayley graph, and simulated with a fixed seed otherwise. It is rounded to one
    decimal, so that all machines agree on it.

    Args:
        graph: A topology or a schedule. A schedule without a period is represented by its first 32 rounds.
        epoch: The epoch that is passed to the schedule.
        period: The number of steps from one round to the next.

    Example:
        >>> from hvd_gossip.graphs import complete, ring
        >>> effective_neighbors(ring(96)), effective_neighbors(complete(96))
        (13.0, 96.0)
        >>> effective_neighbors(complete(96), period=4)
        25.2
    """
    schedule = as_schedule(graph)
    topologies = [schedule(t, epoch) for t in range(min(schedule.period or SAMPLE_ROUNDS, 2 * ROUNDS))]
    first = topologies[0]
    if isinstance(first, Cayley) and all(topology is first for topology in topologies):
        averaged = exact_variance(first, DECAY**period)
    else:
        averaged = simulated_variance(topologies, DECAY**period)
    # Between two rounds, a replica's own noise gradually replaces the averaged noise.
    kept = (1 - DECAY**period) / (1 - DECAY) / period
    variance = kept * averaged + 1 - kept
    return round(max(1.0, 1 / variance), 1)


def exact_variance(topology: Cayley, decay: float) -> float:
    """Return the variance of the walk after a round, as a fraction of its variance without averaging."""
    squares = np.abs(topology.eigenvalues()) ** 2
    return float(np.mean((1 - decay) * squares / (1 - decay * squares)))


def simulated_variance(topologies: list[Topology], decay: float) -> float:
    """Estimate what `exact_variance` returns, for rounds that repeat these graphs."""
    n = topologies[0].n
    functions = {topology: topology.mixing_function() for topology in dict.fromkeys(topologies)}
    random = generator("effective neighbors", 0)
    x = np.zeros((n, max(8, VALUES // n)))
    variances = []
    for topology in itertools.islice(itertools.cycle(topologies), 2 * ROUNDS):
        # Uniform numbers in this interval have the variance 1 - decay.
        noise = random.uniform(-1, 1, x.shape) * math.sqrt(3 * (1 - decay))
        # No graph changes the mean of the noise, so its variance of 1/n is added below without any error.
        x = functions[topology](math.sqrt(decay) * x + noise - noise.mean(axis=0))
        variances.append(np.mean(x * x))
    return 1 / n + float(np.mean(variances[ROUNDS:]))
