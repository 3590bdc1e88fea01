"""Whether a momentum lets replicas drift apart on a sequence of graphs, found by a short trial without gradients.

Eigenvalues cannot tell this if the graph changes: a momentum can be stable on each graph, but not on their sequence.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache

import numpy as np

from hvd_gossip.graphs import Schedule, Topology
from hvd_gossip.graphs.seeds import generator

__all__ = ["TRIED_ROUNDS", "Mix", "drives_apart", "find_drift", "mixing_functions", "stable_momentum", "tried_rounds"]

TRIED_ROUNDS = 200
MAX_GROWTH = 2.0
"""Replicas drift apart if their disagreement grows this many times in the second half of a trial."""
MIN_DISAGREEMENT = 1e-12
"""A disagreement that shrinks to this part of itself in one round consists of rounding errors."""

Mix = Callable[[np.ndarray], np.ndarray]
"""The function x -> W x of one round."""
Step = Callable[[Mix, np.ndarray, np.ndarray], tuple[np.ndarray, np.ndarray]]
"""Returns the next parameters and momenta, given the current ones. Each has the shape `[replicas, columns]`."""


def tried_rounds(schedule: Schedule, first: int = 0, epoch: int = 0) -> list[Topology]:
    """Return the graphs of a trial that begins in this round. A shorter period is returned only once."""
    count = min(schedule.period or TRIED_ROUNDS, TRIED_ROUNDS)
    return [schedule(first + index, epoch) for index in range(count)]


def mixing_functions(rounds: Sequence[Topology]) -> Iterator[Mix]:
    """Yield the average of each round of a trial. The graphs are repeated if there are too few."""
    mixing_function = lru_cache(maxsize=16)(lambda topology: topology.mixing_function())
    for index in range(TRIED_ROUNDS):
        yield mixing_function(rounds[index % len(rounds)])


def find_drift(rounds: Sequence[Topology], step: Step, settings: int = 1, samples: int = 1) -> np.ndarray:
    """Return for each setting of a method whether a random disagreement grows, as a bool array.

    Args:
        rounds: the graphs.
        step: the method. Its arrays have `samples` adjacent columns for each setting.
        settings: the number of settings that are tried side by side.
        samples: the number of random disagreements.
    """
    x = np.tile(generator("disagreement", 0).standard_normal((rounds[0].n, samples)), settings)
    m = np.zeros_like(x)
    growth = np.zeros((TRIED_ROUNDS, settings))
    agrees = np.zeros(settings, bool)
    for index, mix in enumerate(mixing_functions(rounds)):
        x, m = step(mix, x, m)
        x = x - x.mean(axis=0)
        m = m - m.mean(axis=0)
        squares = (x * x + m * m).sum(axis=0)
        sizes = np.sqrt(squares.reshape(settings, samples).sum(axis=1))
        agrees |= sizes < MIN_DISAGREEMENT
        sizes[agrees] = 1.0
        # Rescaling keeps a fast growth finite.
        x /= sizes.repeat(samples)
        m /= sizes.repeat(samples)
        growth[index] = np.log(sizes)
    # A disagreement may swing through zero, so its peaks are compared, once its short-lived parts have decayed.
    _, early, late = np.split(growth.cumsum(axis=0), [TRIED_ROUNDS // 8, TRIED_ROUNDS // 2])
    return ~agrees & (late.max(axis=0) - early.max(axis=0) > np.log(MAX_GROWTH))


def drives_apart(rounds: Sequence[Topology], rate: float, momentum: float) -> bool:
    """Return whether replicas drift apart with `m <- momentum m + x - W x` and `x <- x - rate m`.

    This is NoLoCo without gradients, and with a rate of 1 it is DecentLaM.

    Example:
        >>> from hvd_gossip.graphs import schedule
        >>> [drives_apart(tried_rounds(schedule(graph, 32)), 1, 0.9) for graph in ("ring", "random_ring")]
        [False, True]
    """

    def step(mix: Mix, x: np.ndarray, m: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        m = momentum * m + x - mix(x)
        return x - rate * m, m

    return bool(find_drift(rounds, step, samples=4)[0])


def stable_momentum(rounds: Sequence[Topology], rate: float, momentum: float) -> float | None:
    """Return the largest multiple of 0.1 below a momentum that does not drive replicas apart, or None."""
    lower = [tenths / 10 for tenths in range(9, -1, -1) if tenths / 10 < momentum]
    return next((value for value in lower if not drives_apart(rounds, rate, value)), None)
