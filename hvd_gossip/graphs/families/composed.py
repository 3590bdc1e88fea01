"""Graphs composed of other graphs: groups with a graph between them, and periodic global averages.

The ranks of a group are consecutive, as launchers number the ranks of a node. W is row-stochastic. W is doubly
stochastic if that of the inner graph is.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import cache
from math import isqrt

from hvd_gossip.graphs.families.static import complete
from hvd_gossip.graphs.registry import build_static, register
from hvd_gossip.graphs.schedules import FunctionSchedule
from hvd_gossip.graphs.seeds import generator
from hvd_gossip.graphs.topologies.base import Topology, check_replicas
from hvd_gossip.graphs.topologies.cayley import Cayley
from hvd_gossip.graphs.topologies.derived import Hierarchical
from hvd_gossip.utils.option_checks import check_integer
from hvd_gossip.utils.spec_string import label

__all__ = ["alternating", "hierarchical", "periodic"]

Factory = Callable[[int], Topology]
"""A function from the number of replicas to a graph."""


@register
def hierarchical(n: int, groups: int | None = None, outer: str | Factory = "ring", seed: int = 0) -> Topology:
    r"""Return fully connected groups of consecutive ranks, with an outer graph connecting the groups.

    The outer graph connects ranks at the same position in their groups: `W = a (I x 11^T/g) + (1 - a) (W_outer x I)`,
    where x is the Kronecker product, g is the group size, and `a = g/(g + degree of the outer graph + 1)`.

    Args:
        n: the number of replicas.
        groups: the number of groups, a divisor of n (default: the smallest divisor that is at least the square root of
            n).
        outer: the graph between the groups: the spec string of a static graph, or a function of the number of groups.
        seed: the seed of a random outer graph whose spec string has no seed.

    Raises:
        ValueError: groups does not divide n, or the outer graph is unknown or does not support the number of groups.

    Example:
        >>> hierarchical(12, groups=3).row(0).sources.tolist()
        [1, 2, 3, 4, 8]

    Source: Zhang et al., A Highly Efficient Distributed Deep Learning System For Automatic Speech Recognition (2019),
    arXiv:1907.05701 (groups of learners; the weights are those of this package).
    """
    return Hierarchical(*_build_groups("hierarchical", n, groups, outer, seed))


@register
def alternating(
    n: int, groups: int | None = None, outer: str | Factory = "exponential", seed: int = 0
) -> FunctionSchedule:
    r"""Return a schedule that averages within groups in even rounds and between groups in odd rounds.

    `W(0) = I x 11^T/g` and `W(1) = W_outer x I`, where x is the Kronecker product and g is the group size. The period
    is 2.

    Args:
        n: the number of replicas.
        groups: the number of groups, a divisor of n (default: the smallest divisor that is at least the square root of
            n).
        outer: the graph between ranks at the same position in their groups: the spec string of a static graph, or a
            function of the number of groups.
        seed: the seed of a random outer graph whose spec string has no seed.

    Raises:
        ValueError: groups does not divide n, or the outer graph is unknown or does not support the number of groups.

    Example:
        >>> schedule = alternating(12, groups=4)
        >>> schedule(0).row(0).sources.tolist(), schedule(1).row(0).sources.tolist()
        ([1, 2], [6, 9])

    Source: Wang et al., From Promise to Practice: Realizing High-performance Decentralized Training (2024),
    arXiv:2410.11998.
    """
    name, between, size = _build_groups("alternating", n, groups, outer, seed)
    inside = Cayley(f"{name} inside", (between.n, size), {(0, shift): 1 / size for shift in range(1, size)})
    rounds = (inside, Hierarchical(f"{name} between", between, size, inner_weight=0.0))
    degree = max(topology.degree for topology in rounds)
    return FunctionSchedule(name, n, lambda round, epoch: rounds[round], period=2, degree=degree)


@register
def periodic(n: int, period: int = 10, base: str | Factory = "exponential", seed: int = 0) -> FunctionSchedule:
    r"""Return a schedule that uses a static graph, with an exact global average in the last round of each period.

    `W(t) = 11^T/n` if `(t + 1) mod period = 0`. Otherwise, W(t) is the matrix of the static graph.

    Args:
        n: the number of replicas.
        period: the number of rounds between global averages, at least 1.
        base: the graph of the other rounds: the spec string of a static graph, or a function of the number of replicas.
        seed: the seed of a random base graph whose spec string has no seed.

    Raises:
        ValueError: period is not an integer of at least 1, or the base graph is unknown.

    Example:
        >>> [periodic(8, period=3)(round).name for round in range(4)]
        ['exponential', 'exponential', 'complete', 'exponential']

    Source: Chen et al., Accelerating Gossip SGD with Periodic Global Averaging (2021), arXiv:2105.09080 (Gossip-PGA).
    """
    name = label("periodic", period=period, base=_inner_name("periodic", "base", base))
    n, period = check_replicas(name, n), check_integer("period", period, graph=name)
    gossip, global_average = _build_inner(name, base, n, "replicas", seed), cache(lambda: complete(n))
    return FunctionSchedule(
        name + _seed_option(gossip),
        n,
        lambda round, epoch: global_average() if (round + 1) % period == 0 else gossip,
        period=period,
        degree=n - 1,
    )


def _build_groups(
    family: str, n: int, groups: int | None, outer: str | Factory, seed: int
) -> tuple[str, Topology, int]:
    """Return the name of a graph of groups, the graph between the groups, and the number of ranks in a group.

    Raises:
        ValueError: groups does not divide n, or the outer graph is unknown or does not fit the number of groups.
    """
    name = label(family, groups=groups, outer=_inner_name(family, "outer", outer))
    n, groups = _split(name, n, groups)
    between = _build_inner(name, outer, groups, "groups", seed)
    return name + _seed_option(between), between, n // groups


def _inner_name(family: str, option: str, graph: str | Factory) -> str:
    """Return the spec string of an inner graph, or the name of the function that builds it.

    Raises:
        ValueError: the option is neither a string nor a function.
    """
    if isinstance(graph, str):
        return graph
    if not callable(graph):
        text = label(family, **{option: graph})
        raise ValueError(f"graph {text!r}: expected the spec string of a graph, or a function of n")
    return getattr(graph, "__name__", type(graph).__name__)


def _build_inner(name: str, graph: str | Factory, n: int, what: str, seed: int) -> Topology:
    """Build the static graph that another graph is composed of.

    Raises:
        ValueError: it is unknown, changes from round to round, or has another number of replicas.
    """
    generator(name, seed)  # refuses a seed that is no integer, also where the inner graph is not random
    topology = build_static(graph, n, seed) if isinstance(graph, str) else graph(n)
    if not isinstance(topology, Topology) or topology.n != n:
        raise ValueError(f"graph {name!r}: the inner graph must be a Topology of {n} {what}, but got {topology!r}.")
    return topology


def _seed_option(topology: Topology) -> str:
    """Return the seed of a random inner graph as a further option of a spec string, or an empty string."""
    match = re.search(r"seed=\d+", topology.name)
    return f",{match[0]}" if match else ""


def _split(name: str, n: int, groups: int | None) -> tuple[int, int]:
    """Return the numbers of replicas and of groups.

    Raises:
        ValueError: the groups would be of different sizes.
    """
    n = check_replicas(name, n)
    if groups is None:
        groups = next(number for number in range(isqrt(n - 1) + 1 if n > 1 else 1, n + 1) if n % number == 0)
    elif n % check_integer("groups", groups, graph=name):
        divisors = ", ".join(str(number) for number in range(1, n + 1) if n % number == 0)
        raise ValueError(
            f"graph {name!r}: {n} replicas cannot be split into {groups} equal groups. Set groups to one of {divisors}."
        )
    return n, groups
