"""A summary of a graph: size, degrees, spectral gap, rounds to consensus, and the bytes of a step."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from hvd_gossip.graphs import stationary
from hvd_gossip.graphs.analysis.consensus import consensus_rate, rounds_to_consensus, simulate_consensus
from hvd_gossip.graphs.analysis.cost import gossip_cost, message_size, sends_slices
from hvd_gossip.graphs.analysis.machine import Machine
from hvd_gossip.graphs.schedules import Schedule, as_schedule, distinct_topologies
from hvd_gossip.graphs.topologies.base import Topology
from hvd_gossip.utils.option_checks import check_integer

__all__ = ["Description", "describe"]

MAX_SIMULATION_WORK = 3e8
"""Longer simulations, in multiplications, are skipped."""


@dataclass(frozen=True)
class Description:
    """The properties of a graph, or of a schedule over its period (its first 32 rounds if it has none).

    Attributes:
        graph: the name or spec string.
        n: the number of replicas.
        edges: the number of directed edges, so that an undirected one counts twice; the mean over the rounds.
        in_degree: the largest number of in-neighbors of a replica in any round.
        out_degree: the largest number of out-neighbors of a replica in any round.
        symmetric: whether W is symmetric in every round.
        doubly_stochastic: whether W is doubly stochastic in every round, so that the mean of the replicas is kept.
        gap: 1 - the factor by which a round shrinks the disagreement, on average.
        gap_kind: what the gap was computed from; see `consensus.Rate`.
        second_moment_gap: 1 - lambda_2(E[W^T W]) of a random schedule, else None.
        second_moment_error: the standard error of second_moment_gap, 0 for a closed form.
        period: the number of rounds after which the graphs repeat, or None.
        epsilon: the fraction of the disagreement that may remain at consensus.
        rounds: the number of rounds to consensus by the formula, or None if consensus is not reached.
        rounds_simulated: the same by simulation, or None if consensus was not reached or the simulation skipped.
        parameters: the number of parameters in a message.
        bytes_per_step: the bytes that the busiest rank sends in a round; the mean over the rounds.
        messages_per_step: the number of messages that it sends; the mean over the rounds.
        max_limit_weight: for a static W that is not doubly stochastic, the largest weight of a replica in the mean that
            all converge to, else None.
        min_limit_weight: the smallest such weight.
    """

    graph: str
    n: int
    edges: float
    in_degree: int
    out_degree: int
    symmetric: bool
    doubly_stochastic: bool
    gap: float
    gap_kind: str
    second_moment_gap: float | None
    second_moment_error: float | None
    period: int | None
    epsilon: float
    rounds: int | None
    rounds_simulated: int | None
    parameters: float
    bytes_per_step: float
    messages_per_step: float
    max_limit_weight: float | None = None
    min_limit_weight: float | None = None


def describe(
    schedule: Topology | Schedule,
    round: int | None = None,
    epoch: int = 0,
    epsilon: float = 1e-3,
    parameters: float = 25.6e6,
    bytes_per_parameter: float = 4,
) -> Description:
    """Return the properties of a schedule over its period, or over its first 32 rounds if it has none.

    Args:
        schedule: a schedule or a topology.
        round: describe the graph of this round alone (default: all rounds of the period).
        epoch: the epoch that is passed to the schedule.
        epsilon: the fraction of the disagreement that may remain at consensus.
        parameters: the number of parameters of the model (default: that of ResNet50).
        bytes_per_parameter: the size of a parameter in a message.

    Raises:
        ValueError: epsilon is not between 0 and 1, another number is out of range, or W has too many weights.

    Example:
        >>> from hvd_gossip.graphs import ring
        >>> description = describe(ring(12))
        >>> description.in_degree, round(description.gap, 5), description.rounds
        (2, 0.08932, 74)
    """
    schedule = as_schedule(schedule)
    for clock, value in (("round", round or 0), ("epoch", epoch)):
        check_integer(clock, value, minimum=0, graph=schedule.name)
    size = message_size(parameters, bytes_per_parameter)
    rounds_used = distinct_topologies(schedule, epoch) if round is None else [(schedule(round, epoch), 1)]
    topologies, counts = zip(*rounds_used, strict=True)
    in_degrees, out_degrees = zip(*(topology.degrees() for topology in topologies), strict=True)
    edges = float(np.average([degrees.sum() for degrees in in_degrees], weights=counts))
    sent = [
        gossip_cost(topology, parameters, Machine(), bytes_per_parameter)[:2]
        if sends_slices(topology)
        else (size * int(degrees.max()), int(degrees.max()))
        for topology, degrees in zip(topologies, out_degrees, strict=True)
    ]
    sent_bytes, messages = np.average(sent, axis=0, weights=counts).tolist()
    rate = consensus_rate(schedule, round, epoch)
    rounds = rounds_to_consensus(rate, epsilon)
    max_limit_weight, min_limit_weight = _extreme_limit_weights(topologies)
    moment = rate.second_moment
    return Description(
        graph=schedule.name if round is None or schedule.period == 1 else topologies[0].name,
        n=schedule.n,
        edges=int(edges) if edges.is_integer() else edges,
        in_degree=max(int(degrees.max()) for degrees in in_degrees),
        out_degree=max(int(degrees.max()) for degrees in out_degrees),
        symmetric=all(topology.symmetric for topology in topologies),
        doubly_stochastic=all(topology.doubly_stochastic for topology in topologies),
        gap=rate.gap,
        gap_kind=rate.kind,
        second_moment_gap=1 - moment.value if moment else None,
        second_moment_error=moment.error if moment else None,
        period=schedule.period,
        epsilon=epsilon,
        rounds=int(rounds) if math.isfinite(rounds) else None,
        rounds_simulated=_simulate(schedule, epsilon, rounds, edges + schedule.n, epoch) if round is None else None,
        parameters=parameters,
        bytes_per_step=sent_bytes,
        messages_per_step=messages,
        max_limit_weight=max_limit_weight,
        min_limit_weight=min_limit_weight,
    )


def _extreme_limit_weights(topologies: Sequence[Topology]) -> tuple[float | None, float | None]:
    """Return the largest and the smallest limit weight of a static graph that is not doubly stochastic, else None."""
    is_drifting = len(topologies) == 1 and not topologies[0].doubly_stochastic
    weights = stationary.limit_weights_or_none(topologies[0]) if is_drifting else None
    return (None, None) if weights is None else (float(weights.max()), float(weights.min()))


def _simulate(schedule: Schedule, epsilon: float, expected: float, nonzeros: float, epoch: int) -> int | None:
    """Return the simulated number of rounds to consensus, or None if it is not reached or would take too much work.

    Args:
        schedule: the schedule.
        epsilon: the fraction of the disagreement that may remain.
        expected: the number of rounds by the formula.
        nonzeros: the mean number of nonzero weights of W.
        epoch: the epoch that is passed to the schedule.
    """
    if not math.isfinite(expected) or 16 * expected * nonzeros > MAX_SIMULATION_WORK:
        return None
    errors = simulate_consensus(schedule, epsilon, max_rounds=4 * int(expected) + 100, epoch=epoch)
    return len(errors) - 1 if errors[-1] <= epsilon else None
