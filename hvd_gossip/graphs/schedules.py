"""Schedules: which graph is used in which round.

A schedule is a function of round and epoch alone. Ranks that agree on these therefore agree on the graph, and a resumed
run continues exactly.
"""

from __future__ import annotations

import hashlib
import inspect
from collections import Counter
from collections.abc import Callable
from functools import lru_cache
from typing import Protocol

from hvd_gossip.graphs.topologies.base import Topology, check_replicas, stable_repr
from hvd_gossip.utils.option_checks import check_flag, check_integer, check_number
from hvd_gossip.utils.spec_string import check_choice

__all__ = [
    "CLOCKS",
    "MAX_SAMPLE_ROUNDS",
    "PROBED_ROUNDS",
    "SAMPLE_ROUNDS",
    "FunctionSchedule",
    "Schedule",
    "StaticSchedule",
    "as_schedule",
    "distinct_topologies",
    "fingerprint",
    "may_follow_epoch",
    "sample_rounds",
]

CLOCKS = ("epoch", "round")
SAMPLE_ROUNDS = 32
"""The rounds that represent a schedule without a period."""
MAX_SAMPLE_ROUNDS = 100_000
"""The rounds that represent a schedule with a longer period."""
PROBED_ROUNDS = 8
"""The number of first rounds that are examined to tell schedules apart, or to check what an algorithm needs."""


class Schedule(Protocol):
    """A function that maps a round and an epoch to a graph. A round is an optimizer step that communicates.

    Attributes:
        name: the name or spec string of the schedule.
        n: the number of replicas.
        period: the number of rounds after which the graphs repeat, or None.

    The attributes `degree`, `random`, `second_moment` and `by` of `FunctionSchedule` are used if present. So is
    `is_stepwise`, which says that the graph changes rarely, so that each one may be analyzed as a static graph.
    """

    @property
    def name(self) -> str: ...
    @property
    def n(self) -> int: ...
    @property
    def period(self) -> int | None: ...

    def __call__(self, round: int, epoch: int = 0) -> Topology: ...


def may_follow_epoch(schedule: Schedule) -> bool:
    """Return False if a schedule is known to have the same graphs in every epoch."""
    return schedule.period is None and getattr(schedule, "by", None) != "round"


class StaticSchedule:
    """A schedule with the same graph in every round.

    Args:
        topology: the graph.

    Attributes:
        degree: the largest in-degree or out-degree of a replica.
        validated: whether `hvd_gossip.graphs.schedules` has checked that the replicas reach consensus.

    Example:
        >>> from hvd_gossip.graphs import ring
        >>> StaticSchedule(ring(8))(round=5).name
        'ring'
    """

    period: int | None = 1
    random = False

    def __init__(self, topology: Topology) -> None:
        self.topology = topology
        self.validated = False
        self.name = topology.name
        self.n = topology.n

    @property
    def degree(self) -> int:
        return self.topology.degree

    def __call__(self, round: int, epoch: int = 0) -> Topology:
        return self.topology

    def __repr__(self) -> str:
        return f"StaticSchedule({self.topology!r})"


class FunctionSchedule:
    """A schedule defined by a function of the round and the epoch. Use it to write a custom schedule.

    Args:
        name: a unique name for the schedule, which must be the same on all ranks.
        n: the number of replicas.
        function: maps (round, epoch) to a `Topology` of n replicas. It must be pure, so that all ranks agree and a
            resumed run is reproducible. If `period` is set, it is called only with epoch 0 and rounds less than the
            period.
        period: the number of rounds after which the graphs repeat regardless of the epoch, or None.
        degree: the largest in-degree or out-degree of a replica in any round, or None if it is not known.
        random: whether the graph of each round is sampled independently.
        second_moment: the second eigenvalue of E[W^T W] for a random schedule, if known in closed form.
        by: "epoch" makes a step fail if no epoch has been set. "round" declares that the function ignores the epoch,
            which saves the small messages with which ranks agree on it.

    Raises:
        ValueError: `period`, `degree`, `second_moment` or `by` is invalid. Calling the schedule also raises this error
            if the function does not return a graph of n replicas.

    Example:
        >>> from hvd_gossip.graphs import complete, ring
        >>> def ring_then_complete(round, epoch):
        ...     return ring(8) if epoch < 5 else complete(8)
        >>> schedule = FunctionSchedule("ring_then_complete", 8, ring_then_complete, degree=7)
        >>> schedule(round=100, epoch=4).name, schedule(round=125, epoch=5).name
        ('ring', 'complete')
    """

    def __init__(
        self,
        name: str,
        n: int,
        function: Callable[[int, int], Topology],
        period: int | None = None,
        degree: int | None = None,
        random: bool = False,
        second_moment: float | None = None,
        by: str | None = None,
    ) -> None:
        if by is not None:
            check_choice("clock", by, CLOCKS)
        self.by = by
        self.name, self.n = name, check_replicas(name, n)
        self.period = None if period is None else check_integer("period", period, graph=name)
        self.degree = None if degree is None else check_integer("degree", degree, minimum=0, graph=name)
        if self.degree is not None and self.degree > max(0, self.n - 1):
            raise ValueError(
                f"graph {name!r}: degree must be at most {self.n - 1} for {n} replicas, but got {degree!r}."
            )
        self.random = check_flag("random", random, graph=name)
        self.second_moment = None
        if second_moment is not None:
            self.second_moment = check_number(
                "second_moment", second_moment, lambda x: 0 <= x <= 1, "0 to 1", graph=name
            )
        self.validated = False
        self._function = lru_cache(maxsize=self.period or 4)(function)

    def __call__(self, round: int, epoch: int = 0) -> Topology:
        check_integer("round", round, 0, graph=self.name)
        check_integer("epoch", epoch, 0, graph=self.name)
        topology = self._function(round, epoch) if self.period is None else self._function(round % self.period, 0)
        if not isinstance(topology, Topology) or topology.n != self.n:
            raise ValueError(
                f"graph {self.name!r}: the function must return a Topology of {self.n} replicas, but returned "
                f"{topology!r} for round {round}, epoch {epoch}."
            )
        return topology

    def __repr__(self) -> str:
        return f"FunctionSchedule({self.name!r}, n={self.n}, period={self.period})"


def as_schedule(graph: Topology | Schedule, expected: str = "a Topology or a Schedule") -> Schedule:
    """Return a schedule unchanged, and a topology as a static schedule.

    Args:
        graph: the topology or schedule.
        expected: what may be given, for the error message.

    Raises:
        ValueError: the value is neither.
    """
    if isinstance(graph, Topology):
        return StaticSchedule(graph)
    if callable(graph) and all(hasattr(graph, attribute) for attribute in ("name", "n", "period")):
        try:
            inspect.signature(graph).bind(0)
            inspect.signature(graph).bind(0, 0)
        except TypeError:
            raise ValueError(f"graph {graph.name!r} must be callable as schedule(round, epoch=0).") from None
        return graph
    raise ValueError(f"got graph = {stable_repr(graph)}: expected {expected}")


def sample_rounds(schedule: Schedule, epoch: int = 0) -> list[Topology]:
    """Return the graphs that represent a schedule: those of a period, or of the first 32 rounds if it has none.

    Of a period longer than 100,000 rounds, these are the first 100,000.
    """
    return [schedule(t, epoch) for t in range(min(schedule.period or SAMPLE_ROUNDS, MAX_SAMPLE_ROUNDS))]


def distinct_topologies(schedule: Schedule, epoch: int = 0) -> list[tuple[Topology, int]]:
    """Return the distinct graphs of `sample_rounds`, each with the number of rounds that use it.

    Example:
        >>> from hvd_gossip.graphs import periodic
        >>> [(topology.name, count) for topology, count in distinct_topologies(periodic(8, period=100))]
        [('exponential', 99), ('complete', 1)]
    """
    return list(Counter(sample_rounds(schedule, epoch)).items())


def fingerprint(schedule: Schedule) -> str:
    """Return a hexadecimal digest of the edges and weights of the first 8 rounds, equal on all ranks and machines."""
    digest = hashlib.blake2b(repr((schedule.name, schedule.n, schedule.period)).encode(), digest_size=8)
    for t in range(min(schedule.period or PROBED_ROUNDS, PROBED_ROUNDS)):
        digest.update(schedule(t).fingerprint())
    return digest.hexdigest()
