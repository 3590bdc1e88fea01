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
    """What an algorithm requires of the mixing matrix W.

    Attributes:
        symmetric: W equals its transpose.
        doubly_stochastic: the columns of W sum to 1, like its rows.
        static: W is the same in every round.
    """

    symmetric: bool = False
    doubly_stochastic: bool = False
    static: bool = False


@dataclass(frozen=True)
class Capabilities:
    """What an algorithm does, and which options it supports.

    Attributes:
        uses_gradient: `step` reads `local.gradients`. An algorithm that defines `transform_gradient` need not say so.
        overlaps_backward: the step begins with averages that need no gradient, which `first_averages` lists. They can
            overlap with the forward and backward passes.
        overlaps_forward: `step` ends with `mix_last`, so that average can run until the next forward pass.
        averages_later: `step` calls `mixer.start` or `average_later`, whose averages then run in the background.
        allows_compression: what it averages may be rounded to 16 bits.
        allows_local_steps: a step may be replaced by the plain local update, so `periodic_gossip` can wrap it.
        has_own_momentum: it has a momentum of its own, so the local optimizer must not have one.
        supports_groups: it works on the means of groups of replicas.
        mixes_parameters: it passes x itself to the mixer, so `average_state` can wrap it.
        shares_state: all replicas may continue from the state of one of them, so a single checkpoint is enough.
        has_state_per_parameter: its state consists of numbers, and of buffers like x with independent values. When
            parameters are frozen or added, the others then keep their state.
        supports_shards: it may run on each shard of a model separately, because it treats all values independently,
            apart from `local.norm` and `local.dot`.
        averages_every_step: it exchanges in every step, so with the gain its replicas also share their second moments.
        uses_graph: it averages with neighbors. An algorithm that takes only global means sets this to False.
    """

    uses_gradient: bool = False
    overlaps_backward: bool = False
    overlaps_forward: bool = False
    allows_compression: bool = True
    allows_local_steps: bool = False
    has_own_momentum: bool = False
    supports_groups: bool = True
    mixes_parameters: bool = False
    averages_later: bool = False
    shares_state: bool = False
    has_state_per_parameter: bool = False
    supports_shards: bool = True
    averages_every_step: bool = False
    uses_graph: bool = True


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
            f"algorithm {algorithm!r} needs the same graph in every round, but {schedule.name!r} changes. Use a static "
            "graph such as ring, torus or exponential."
        )
    for topology in map(schedule, range(min(schedule.period or PROBED_ROUNDS, PROBED_ROUNDS))):
        if needs.symmetric and not topology.symmetric:
            raise ValueError(
                f"algorithm {algorithm!r} needs a symmetric W, but that of {topology.name!r} is not symmetric. Use an "
                "undirected graph such as ring, torus or symmetric_exponential, or weights=metropolis."
            )
        if needs.doubly_stochastic and not topology.doubly_stochastic:
            raise ValueError(
                f"algorithm {algorithm!r} needs a doubly stochastic W, but the columns of {topology.name!r} do not sum "
                "to 1. Use weights=metropolis, or algorithm push_sum."
            )
