"""Base-(k+1) graphs: exact averages after few rounds with at most k neighbors each, for any number of replicas.

In a round, ranges of ranks average in groups, or exchange with the ranks behind them. W is symmetric and doubly
stochastic in every round.

Source: Takezawa et al., Beyond Exponential Graph: Communication-Efficient Topologies for Decentralized Learning via
Finite-time Convergence (2023), arXiv:2305.11420.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from functools import lru_cache, partial
from typing import NamedTuple

import numpy as np

from hvd_gossip.graphs.registry import register
from hvd_gossip.graphs.schedules import FunctionSchedule
from hvd_gossip.graphs.topologies.base import Topology, check_replicas
from hvd_gossip.graphs.topologies.matrix import LocalTopology
from hvd_gossip.utils.option_checks import check_integer
from hvd_gossip.utils.spec_string import label

__all__ = ["base_k", "hyper_hypercube", "simple_base"]


@register
def hyper_hypercube(n: int, k: int | None = None) -> FunctionSchedule:
    r"""Return the hyper-hypercube, which reaches the exact average in one round per factor of n.

    With `n = f_1 f_2 …`, each rank is written as a mixed-radix number with the bases f_1, f_2, …. In round l, the f_l
    ranks that differ only in digit l average with `W[i, j] = 1/f_l`.

    Args:
        n: the number of replicas.
        k: the maximum number of neighbors per round. If set, n is split into as few factors of at most k + 1 as
            possible. By default, the prime factors of n are used.

    Raises:
        ValueError: n has a prime factor above k + 1.

    Example:
        >>> hyper_hypercube(12)(round=2).row(0).sources.tolist()
        [4, 8]

    Source: Takezawa et al. (2023), arXiv:2305.11420.
    """
    name = label("hyper_hypercube", k=k)
    n = check_replicas(name, n)
    largest = max(_prime_factors(n), default=1)
    if k is not None and check_integer("k", k, graph=name) + 1 < largest:
        raise ValueError(
            f"graph {name!r}: k must be at least {largest - 1}, because n = {n} has the prime factor {largest}. "
            "Increase k, or use base_k, which supports any number of replicas."
        )
    factors = _prime_factors(n) if k is None else _fewest_factors(n, k + 1)
    return rounds_schedule(name, n, factor_rounds(n, factors))


@register
def simple_base(n: int, k: int = 1) -> FunctionSchedule:
    r"""Return the simple base-(k+1) graph, which reaches the exact average in one period for any n.

    The replicas are split into parts according to `n = sum_l a_l (k+1)^{p_l}` with `1 <= a_l <= k`. They average within
    each part, exchange between the parts, and average within each part again. A period has at most `2 log_{k+1}(n) + 2`
    rounds and must start at a multiple of its length. From any other round, the exact average takes two periods.

    Args:
        n: the number of replicas.
        k: the maximum number of neighbors per round, at least 1.

    Raises:
        ValueError: k is not an integer of at least 1.

    Example:
        >>> simple_base(7, k=1).period
        5

    Source: Takezawa et al. (2023), arXiv:2305.11420.
    """
    name = label("simple_base", k=k)
    n = check_replicas(name, n)
    return rounds_schedule(name, n, _simple_base_rounds(n, check_integer("k", k, graph=name)))


@register
def base_k(n: int, k: int = 1) -> FunctionSchedule:
    r"""Return the base-(k+1) graph, which reaches the exact average for any n in no more rounds than `simple_base`.

    Let `n = p q`, where p is the product of all prime factors up to k + 1. First, p simple base-(k+1) graphs of q ranks
    each run in parallel, and then a hyper-hypercube connects them. The simple base-(k+1) graph of all n ranks is used
    instead if it needs no more rounds. A period must start at a multiple of its length. From any other round, the exact
    average takes two periods.

    Args:
        n: the number of replicas.
        k: the maximum number of neighbors per round, at least 1.

    Raises:
        ValueError: k is not an integer of at least 1.

    Example:
        >>> [base_k(n, k=2).period for n in (12, 24, 48, 96)]
        [3, 4, 5, 6]

    Source: Takezawa et al. (2023), arXiv:2305.11420.
    """
    name = label("base_k", k=k)
    n, k = check_replicas(name, n), check_integer("k", k, graph=name)
    smooth = math.prod(factor for factor in _prime_factors(n) if factor <= k + 1)
    rough = n // smooth
    simple = _simple_base_rounds(n, k)
    split = _simple_base_rounds(rough, k) + factor_rounds(n, _fewest_factors(smooth, k + 1), stride=rough)
    return rounds_schedule(name, n, simple if len(simple) <= len(split) else split)


def _prime_factors(n: int) -> list[int]:
    """Return the prime factors of n in ascending order, with repetitions."""
    factors, divisor = [], 2
    while divisor * divisor <= n:
        while n % divisor == 0:
            factors.append(divisor)
            n //= divisor
        divisor += 1
    return factors + [n] * (n > 1)


@lru_cache(maxsize=4096)
def _fewest_factors(n: int, largest: int) -> tuple[int, ...]:
    """Return the fewest factors up to `largest` whose product is n, which must have no larger prime factor."""
    divisors = (f for f in range(min(largest, n), 1, -1) if n % f == 0)
    return min(((f, *_fewest_factors(n // f, largest)) for f in divisors), key=len, default=())


def _nonzero_digits(n: int, base: int) -> list[tuple[int, int]]:
    """Return the nonzero digits of n in a base, each with its power, highest power first."""
    digits, power = [], 0
    while n:
        if n % base:
            digits.append((n % base, power))
        n, power = n // base, power + 1
    return digits[::-1]


def _simple_base_rounds(n: int, k: int) -> list[Round]:
    """Return the rounds of the simple base-(k+1) graph."""
    if max(_prime_factors(n), default=1) <= k + 1:
        return factor_rounds(n, _fewest_factors(n, k + 1))
    rounds: list[list[Block]] = []

    def add(first: int, blocks: list[Block]) -> None:
        for number, block in enumerate(blocks, first):
            rounds.extend([] for _ in range(number + 1 - len(rounds)))
            rounds[number].append(block)

    digits = _nonzero_digits(n, k + 1)
    sizes = [digit * (k + 1) ** power for digit, power in digits]
    starts = [sum(sizes[:index]) for index in range(len(sizes))]
    for begin, size in zip(starts, sizes, strict=True):
        add(0, average_blocks(begin, size, _fewest_factors(size, k + 1)))
    averaged = len(_fewest_factors(sizes[0], k + 1))
    for index, ((digit, power), begin, size) in enumerate(zip(digits, starts, sizes, strict=True)):
        if rest := n - begin - size:
            # Every part but the last averages again after its exchange. The last one is even once all others have
            # exchanged with it.
            hand_over = RestExchange(begin, size // digit, digit, rest, size / digit / (size + rest))
            add(averaged + index, [hand_over, *average_blocks(begin, size, [k + 1] * power)])
    return [Round(n, tuple(blocks)) for blocks in rounds]


class Average(NamedTuple):
    """A range of ranks that average in groups.

    Attributes:
        begin: the first rank.
        length: the number of ranks.
        size: the number of ranks in a group.
        stride: the distance between neighboring ranks of a group.
    """

    begin: int
    length: int
    size: int
    stride: int


class RestExchange(NamedTuple):
    """An exchange between equal parts of a range of ranks and the ranks behind this range, the rest.

    Each rank of the rest is connected to one rank of every part. If all values in the range are equal before, the mean
    of every part and the mean of the rest are the mean of all of them afterwards.

    Attributes:
        begin: the first rank.
        part: the number of ranks in a part.
        parts: the number of parts.
        rest: the number of ranks behind the range, at most `part`.
        weight: the weight of each connection: the number of ranks in a part, divided by that of range and rest.
    """

    begin: int
    part: int
    parts: int
    rest: int
    weight: float


Block = Average | RestExchange


class Round(NamedTuple):
    """Blocks on the ranks 0 to modulus - 1, repeated on every further `modulus` ranks."""

    modulus: int
    blocks: tuple[Block, ...]


def average_blocks(begin: int, length: int, factors: Sequence[int], stride: int = 1) -> list[Block]:
    """Return one block for each factor, for consecutive rounds.

    Together they average all ranks of the range whose distance is a multiple of the stride.

    Args:
        begin: the first rank.
        length: the number of ranks.
        factors: the group sizes, whose product is length/stride.
        stride: the distance between neighboring ranks of a group in the first block.
    """
    blocks: list[Block] = []
    for factor in factors:
        blocks.append(Average(begin, length, factor, stride))
        stride *= factor
    return blocks


def factor_rounds(n: int, factors: Sequence[int], stride: int = 1) -> list[Round]:
    """Return one round for each factor, in which all n ranks average in groups of this size."""
    return [Round(n, (block,)) for block in average_blocks(0, n, factors, stride)]


def rounds_schedule(name: str, n: int, rounds: list[Round]) -> FunctionSchedule:
    """Return the schedule that repeats these rounds; without any, it has one round in which nothing is sent."""
    rounds = rounds or [Round(n, ())]
    degree = max((_max_degree(block) for _, blocks in rounds for block in blocks), default=0)

    def topology(round: int, epoch: int) -> Topology:
        return LocalTopology(f"{name} round {round}", n, rounds[round], partial(_neighbors, rounds[round]))

    return FunctionSchedule(name, n, topology, period=len(rounds), degree=degree)


def _max_degree(block: Block) -> int:
    return block.size - 1 if isinstance(block, Average) else block.parts


def _neighbors(round: Round, ranks: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the sources and weights of ranks, as `LocalTopology` expects them."""
    width = max((block.size if isinstance(block, Average) else block.parts for block in round.blocks), default=1)
    positions = ranks % round.modulus
    offsets, weights = np.zeros((len(ranks), width), dtype=np.int64), np.zeros((len(ranks), width))
    for block in round.blocks:
        for index, sources, weight in _links(block, positions):
            offsets[index, : sources.shape[1]] = sources - positions[index][:, None]
            weights[index, : sources.shape[1]] = weight
    return ranks[:, None] + offsets, weights


def _links(block: Block, positions: np.ndarray) -> Iterator[tuple[np.ndarray, np.ndarray, float]]:
    """Yield the connections of the ranks that take part in a block.

    Args:
        block: the block.
        positions: the positions of ranks in the round, int64 of shape [m].

    Yields:
        Indices into `positions`, shape [p]; the positions of their sources, shape [p, links]; and the weight of each.
    """
    offset = positions - block.begin
    if isinstance(block, Average):
        index = np.flatnonzero((offset >= 0) & (offset < block.length))
        digit = offset[index] // block.stride % block.size
        sources = positions[index][:, None] + (np.arange(block.size) - digit[:, None]) * block.stride
        yield index, sources, 1 / block.size
        return
    size = block.part * block.parts
    in_part = np.flatnonzero((offset >= 0) & (offset < size) & (offset % block.part < block.rest))
    yield in_part, (block.begin + size + offset[in_part] % block.part)[:, None], block.weight
    in_rest = np.flatnonzero((offset >= size) & (offset < size + block.rest))
    part_starts = block.begin + np.arange(block.parts) * block.part
    yield in_rest, part_starts + (offset[in_rest] - size)[:, None], block.weight
