"""The rounds until replicas reach consensus, by formula and by simulation."""

from __future__ import annotations

import math
from functools import lru_cache
from typing import NamedTuple

import numpy as np

from hvd_gossip.graphs.analysis.spectral import MIN_MODULUS, Estimate, period_factor, sampled_factor, second_moment
from hvd_gossip.graphs.schedules import (
    MAX_SAMPLE_ROUNDS,
    SAMPLE_ROUNDS,
    Schedule,
    StaticSchedule,
    as_schedule,
    distinct_topologies,
)
from hvd_gossip.graphs.seeds import generator
from hvd_gossip.graphs.topologies.base import Topology
from hvd_gossip.utils.option_checks import check_integer, check_number

__all__ = [
    "MAX_DECAY_ROUNDS",
    "Rate",
    "check_epsilon",
    "consensus_rate",
    "rounds_to_consensus",
    "simulate_consensus",
]

MAX_DECAY_ROUNDS = 1_000
"""The rounds that are simulated of a schedule that has no period and is not random."""
MAX_ROUNDS = 1_000_000
"""A simulation ends after so many rounds."""


class Rate(NamedTuple):
    """The factor by which a round shrinks the disagreement of the replicas, on average.

    Attributes:
        factor: the factor; 0 if some rounds average exactly, 1 if the replicas never reach consensus.
        kind: what it was computed from: "graph", "period", "second moment", "graph of one round", "graph of this epoch"
            or "first 32 rounds".
        second_moment: the second eigenvalue of E[W^T W] of a random schedule, else None.
        decay: the disagreement after each round, where the factor does not determine it: up to an exact average, or for
            up to 1,000 rounds of a schedule that has no period and is not random.
    """

    factor: float
    kind: str
    second_moment: Estimate | None = None
    decay: tuple[float, ...] = ()

    @property
    def gap(self) -> float:
        """1 - factor, the fraction of the disagreement that a round removes."""
        return 1.0 - self.factor


def consensus_rate(schedule: Topology | Schedule, round: int | None = None, epoch: int = 0) -> Rate:
    r"""Return the factor by which a round shrinks the disagreement of the replicas.

    It is `|lambda_2(W)|` for a static graph, `|lambda_2(W(T-1) … W(0))|^(1/T)` for a period of T rounds,
    `sqrt(lambda_2(E[W^T W]))` for a random schedule, and `||W(31) … W(0) - 11^T/n||_2^(1/32)` for any other one.

    Args:
        schedule: a schedule or a topology.
        round: use the graph of this round alone, as if it were static (default: the whole schedule).
        epoch: the epoch that is passed to the schedule, as if it lasted for ever.

    Raises:
        ValueError: the eigensolver did not converge, or W has too many weights.

    Example:
        >>> from hvd_gossip.graphs import ring
        >>> round(consensus_rate(ring(12)).gap, 5)
        0.08932
    """
    schedule = as_schedule(schedule)
    if round is not None:
        return consensus_rate(StaticSchedule(schedule(round, epoch)))._replace(kind="graph of one round")
    if schedule.period is not None:
        kind = "period" if schedule.period > 1 else "graph"
        rate = Rate(period_factor(schedule, epoch) ** (1 / schedule.period), kind)
    elif getattr(schedule, "random", False):
        kind, moment = "second moment", second_moment(schedule)
        rate = Rate(math.sqrt(max(0.0, moment.value)), kind, moment)
    else:
        is_static = len(distinct_topologies(schedule, epoch)) == 1
        kind = "graph of this epoch" if is_static else f"first {SAMPLE_ROUNDS} rounds"
        rate = Rate(sampled_factor(schedule, epoch), kind)
    if rate.factor > 0 and not kind.startswith("first"):
        return rate
    max_rounds = MAX_DECAY_ROUNDS if schedule.period is None else min(schedule.period, MAX_SAMPLE_ROUNDS)
    errors = simulate_consensus(schedule, MIN_MODULUS, max_rounds, epoch=epoch)
    return rate._replace(decay=tuple(errors[1:].tolist()))


def rounds_to_consensus(rate: Rate, epsilon: float = 1e-3) -> float:
    r"""Return the number of rounds until the disagreement is below epsilon of what it was at the start.

    It is `ln(epsilon)/ln(factor)`, rounded up, or the number of rounds in `rate.decay` if there are any.

    Args:
        rate: the result of `consensus_rate`.
        epsilon: the fraction of the disagreement that may remain.

    Returns:
        An int, or infinity if the replicas never reach consensus or did not in the rounds of `rate.decay`.

    Raises:
        ValueError: epsilon is not between 0 and 1.

    Example:
        >>> rounds_to_consensus(Rate(0.5, "graph"), epsilon=0.01)
        7
    """
    check_epsilon(epsilon)
    if rate.factor == 0 or rate.decay:
        otherwise = math.inf if rate.factor else len(rate.decay)
        return next((rounds for rounds, error in enumerate(rate.decay, 1) if error <= epsilon), otherwise)
    if rate.factor >= 1 - 1e-15:
        return math.inf
    # A rounding error must not push an integer quotient to the next integer.
    return math.ceil(math.log(epsilon) / math.log(rate.factor) - 1e-9)


def simulate_consensus(
    schedule: Topology | Schedule,
    epsilon: float = 1e-3,
    max_rounds: int = MAX_ROUNDS,
    vectors: int = 16,
    seed: int = 0,
    epoch: int = 0,
) -> np.ndarray:
    r"""Mix random values until their disagreement is below epsilon of what it was at the start.

    The disagreement is `e(t) = ||x(t) - mean x(t)||_F / ||x(0) - mean x(0)||_F`, with x(0) of shape [n, vectors] drawn
    from the normal distribution.

    Args:
        schedule: a schedule or a topology.
        epsilon: the disagreement at which the simulation stops.
        max_rounds: the largest number of rounds.
        vectors: the number of columns of x.
        seed: the seed of x(0).
        epoch: the epoch that is passed to the schedule.

    Returns:
        e(0), e(1), … as a float64 array of shape [rounds + 1]. The last value is above epsilon only if max_rounds was
        reached.

    Raises:
        ValueError: epsilon is not between 0 and 1, or vectors or max_rounds is no valid integer.

    Example:
        >>> from hvd_gossip.graphs import base_k
        >>> len(simulate_consensus(base_k(12, k=2))) - 1
        3
    """
    check_epsilon(epsilon)
    schedule = as_schedule(schedule)
    vectors = check_integer("vectors", vectors, graph=schedule.name)
    max_rounds = check_integer("max_rounds", max_rounds, minimum=0, graph=schedule.name)
    x = generator("consensus", seed).standard_normal((schedule.n, vectors))
    x -= x.mean(axis=0)
    start = float(np.linalg.norm(x))
    errors = [1.0 if schedule.n > 1 else 0.0]
    mixing_function = lru_cache(maxsize=4)(lambda topology: topology.mixing_function())
    uniform = np.full(schedule.n, 1 / schedule.n)
    while errors[-1] > epsilon and len(errors) <= max_rounds:
        x = mixing_function(schedule(len(errors) - 1, epoch))(x)
        # Products of vectors take a fifth of the time of `mean` and `norm`, and rounds can be thousands.
        deviation = x - uniform @ x
        errors.append(math.sqrt(np.vdot(deviation, deviation)) / start)
    return np.array(errors)


def check_epsilon(epsilon: float) -> None:
    """Check that epsilon is a fraction.

    Raises:
        ValueError: it is not between 0 and 1.
    """
    check_number("epsilon", epsilon, lambda x: 0 < x < 1, "a fraction between 0 and 1")
