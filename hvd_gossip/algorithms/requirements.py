"""What a method assumes of the mixing matrix, and what it can be combined with."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from hvd_gossip.asynchronous.momentum import Momentum
from hvd_gossip.graphs import Schedule
from hvd_gossip.graphs.schedules import PROBED_ROUNDS

__all__ = ["Capabilities", "Pairing", "Requirements", "check_schedule"]


@dataclass(frozen=True)
class Requirements:
    """What a method assumes of the mixing matrix W.

    Attributes:
        symmetric: W equals its transpose.
        doubly_stochastic: the columns of W sum to 1 as its rows do.
        static: W is the same in every round.
    """

    symmetric: bool = False
    doubly_stochastic: bool = False
    static: bool = False


@dataclass(frozen=True)
class Capabilities:
    """What a method does and can be combined with.

    Attributes:
        uses_gradient: `transform_gradient` does something, so gradients are gathered into flat buffers.
        overlaps_backward: the step begins with averages that need no gradient, as that of x before the local update,
            so they can run behind the passes of the model.
        overlaps_forward: `step` ends with mixing x, so the exchange can run until the next forward pass.
        averages_later: `step` calls `average_later`, so the exchange can run behind the next steps.
        streams: the method is the step around a mixer that fits its exchanges to the links.
        allows_compression: what is mixed may be rounded to 16 bits.
        allows_local_steps: a step may be the plain local update, so `periodic_gossip` can wrap the method.
        has_own_momentum: the method brings a momentum, so the local optimizer must have none.
        supports_groups: the method works on means of groups of replicas.
        mixes_parameters: the method hands x itself to the mixer, so `average_state` can wrap it.
        mixes_copy: what the method mixes is not x but `newest` in its state.
        averages_state: the method averages the state of the local optimizers too.
        shares_state: all replicas may go on with the state of one of them, so one checkpoint serves for all.
        has_state_per_parameter: the state consists of numbers, and of buffers like x whose values are independent.
            The parameters that stay then keep their state when others are frozen or added.
    """

    uses_gradient: bool = False
    overlaps_backward: bool = False
    overlaps_forward: bool = False
    allows_compression: bool = True
    allows_local_steps: bool = False
    has_own_momentum: bool = False
    supports_groups: bool = True
    mixes_parameters: bool = False
    mixes_copy: bool = False
    averages_state: bool = False
    averages_later: bool = False
    streams: bool = False
    shares_state: bool = False
    has_state_per_parameter: bool = False


class Pairing(NamedTuple):
    """How the learners of an asynchronous method average in pairs.

    Attributes:
        rate: exchanges that a learner takes part in for each step, on average.
        weight: the part of their difference by which two learners move towards each other.
        prefers_free: whether neighbors that take part in no exchange come first.
        staleness: steps that a learner may be ahead of the slowest one that still trains, or None.
        momentum: that of A²CiD² between learners, or None.
    """

    rate: float = 1.0
    weight: float = 0.5
    prefers_free: bool = False
    staleness: int | None = None
    momentum: Momentum | None = None


def check_schedule(algorithm: str, needs: Requirements, schedule: Schedule) -> None:
    """Check that the graphs of a schedule are what a method assumes; of a changing schedule, its first rounds.

    Args:
        algorithm: the name of the method.
        needs: what it assumes.
        schedule: round -> graph.

    Raises:
        ValueError: names the method, what it needs, and what it got.
    """
    if schedule.n == 1:
        return
    if needs.static and schedule.period != 1:
        raise ValueError(
            f"algorithm {algorithm!r} needs the same graph in every round, got {schedule.name!r}, which changes: "
            "use a static graph such as ring, torus or exponential"
        )
    for topology in map(schedule, range(min(schedule.period or PROBED_ROUNDS, PROBED_ROUNDS))):
        if needs.symmetric and not topology.symmetric:
            raise ValueError(
                f"algorithm {algorithm!r} needs a symmetric W, got {topology.name!r}, which is not: use an "
                "undirected graph such as ring, torus or symmetric_exponential, or weights=metropolis"
            )
        if needs.doubly_stochastic and not topology.doubly_stochastic:
            raise ValueError(
                f"algorithm {algorithm!r} needs a doubly stochastic W, got {topology.name!r}, whose columns do "
                "not sum to 1: use weights=metropolis, or algorithm push_sum, which needs none"
            )
