"""Ranks and weights as scripts for BlueFog give them, and the graph that the weights of all ranks make."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from numbers import Integral
from typing import Any, NamedTuple

import scipy
from torch import Tensor

from hvd_gossip.comm.runtime.world import World
from hvd_gossip.graphs import MatrixTopology, Topology

__all__ = [
    "GivenWeights",
    "Scales",
    "Weights",
    "one_of",
    "parse_given_weights",
    "parse_neighbors",
    "parse_rank",
    "parse_scales",
    "parse_weight",
    "parse_weights",
    "topology_of",
]

Weights = Mapping[int, float]
Scales = Mapping[int, float] | Sequence[int]


def one_of(**words: Any) -> Any:
    """Return the value that is given under one of several words for the same thing, or None.

    Raises:
        ValueError: more than one is given.
    """
    given = [word for word, value in words.items() if value is not None]
    if len(given) > 1:
        raise ValueError(f"{given[0]} cannot be combined with {given[1]}. Pass only {given[0]}.")
    return words[given[0]] if given else None


def parse_weight(name: str, value: Any) -> float:
    """Return a weight as a finite number.

    Raises:
        ValueError: it is something else.
    """
    try:
        number = math.nan if isinstance(value, str | bytes | bool) else float(value)
    except TypeError, ValueError, RuntimeError:
        number = math.nan
    if not math.isfinite(number):
        raise ValueError(f"{name} must be a finite number, but got {value!r}.")
    return number


def parse_rank(name: str, value: Any) -> int:
    """Return a rank as an int.

    Raises:
        ValueError: it is no whole number.
    """
    if isinstance(value, bool) or not isinstance(value, Integral):
        raise ValueError(f"{name} must be an integer, but got {value!r}.")
    return int(value)


def parse_weights(name: str, value: Any) -> dict[int, float]:
    """Return weights by rank.

    Raises:
        ValueError: it is no dictionary of ranks and finite numbers.
    """
    if not isinstance(value, Mapping):
        raise ValueError(f"{name} must be a dictionary that maps ranks to weights, but got {value!r}.")
    return {
        parse_rank(f"Each rank in {name}", rank): parse_weight(f"{name}[{rank!r}]", weight)
        for rank, weight in value.items()
    }


def parse_scales(name: str, value: Any) -> dict[int, float]:
    """Return weights by rank; those of a list of ranks are 1.

    Raises:
        ValueError: it is neither, or a rank occurs twice.
    """
    if isinstance(value, Mapping):
        return parse_weights(name, value)
    if not isinstance(value, Iterable) or isinstance(value, str | bytes | Tensor):
        raise ValueError(
            f"{name} must be a dictionary that maps ranks to weights, or a list of ranks, but got {value!r}."
        )
    ranks = [parse_rank(f"Each rank in {name}", rank) for rank in value]
    if twice := sorted({rank for rank in ranks if ranks.count(rank) > 1}):
        raise ValueError(f"{name} contains rank {twice[0]} twice. List each rank only once.")
    return dict.fromkeys(ranks, 1.0)


def parse_neighbors(name: str, value: Any, world: World) -> dict[int, float]:
    """Return the result of `parse_scales`, after checking that it has only ranks other than this one."""
    scales = parse_scales(name, value)
    if odd := [rank for rank in scales if rank == world.rank or not 0 <= rank < world.size]:
        raise ValueError(f"{name} may only contain other ranks between 0 and {world.size - 1}, but got rank {odd[0]}.")
    return scales


class GivenWeights(NamedTuple):
    """The weights that a script gives for one rank or machine.

    Attributes:
        own: of itself.
        sources: of what it receives.
        destinations: factors of what it sends; None leaves it to the others to name their sources.
    """

    own: float
    sources: dict[int, float]
    destinations: dict[int, float] | None


def parse_given_weights(
    n: int, self_weight: Any, sources: Any, destinations: Any, of_machines: bool
) -> GivenWeights | None:
    """Return the weights that are given for one of n ranks or machines, or None if there are none.

    Raises:
        ValueError: some are missing, are no numbers, or belong to nobody.
    """
    if self_weight is None and sources is None and destinations is None:
        return None
    unit, word = ("machine", "machine_weights") if of_machines else ("rank", "weights")
    if self_weight is None or sources is None:
        raise ValueError(f"Explicit weights require both self_weight and src_{word}. Pass both, or no weights at all.")
    given = GivenWeights(
        parse_weight("self_weight", self_weight),
        parse_weights(f"src_{word}", sources),
        None if destinations is None else parse_scales(f"dst_{word}", destinations),
    )
    for side, others in (("src", given.sources), ("dst", given.destinations or {})):
        if unknown := [other for other in others if not 0 <= other < n]:
            raise ValueError(
                f"{side}_{word} may only contain {unit}s between 0 and {n - 1}, but got {unit} {unknown[0]}."
            )
    return given


def topology_of(by_rank: Sequence[GivenWeights | None], group_size: int) -> Topology:
    """Return the graph of the weights that all ranks have given, each for its group of so many ranks.

    Raises:
        ValueError: a rank has given none, the ranks of a group differ, only one end names an edge, or the weights are
            not those of an average.
    """
    if None in by_rank:
        raise ValueError(
            f"rank {by_rank.index(None)} has no weights, but other ranks do. Set them on all ranks or on none."
        )
    rows = [given for given in by_rank[::group_size] if given]
    if odd := [rank for rank, given in enumerate(by_rank) if given != rows[rank // group_size]]:
        raise ValueError(
            f"rank {odd[0]} has different weights than the first rank of its machine. Set the same weights on both."
        )
    matrix = scipy.sparse.dok_array((len(rows), len(rows)))
    for i, row in enumerate(rows):
        if lost := [other for other in row.destinations or () if i not in rows[other].sources]:
            raise ValueError(f"edge {i} -> {lost[0]} is listed only by its sender. List it on both ranks.")
        matrix[i, i] = row.own
        for j, weight in row.sources.items():
            scales = rows[j].destinations
            if i != j and scales is not None and i not in scales:
                raise ValueError(f"edge {j} -> {i} is listed only by its receiver. List it on both ranks.")
            matrix[i, j] += weight * (scales or {}).get(i, 1.0)
    try:
        return MatrixTopology("of the given weights", matrix)
    except ValueError as error:
        raise ValueError(
            f"{str(error).removesuffix('.')}. For weights that do not form an average, call neighbor_allreduce, or use "
            "DistributedOptimizer(optimizer, graph=..., algorithm='push_sum')."
        ) from None
