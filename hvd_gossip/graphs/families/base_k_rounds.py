"""The rounds of base-(k+1) graphs: ranges of ranks that average in groups, or exchange with the ranks behind them.

W is row-stochastic. W is symmetric and doubly stochastic in every round.

Source: Takezawa et al., Beyond Exponential Graph: Communication-Efficient Topologies for Decentralized Learning via
Finite-time Convergence (2023), arXiv:2305.11420.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

import numpy as np

from hvd_gossip.graphs.schedules import FunctionSchedule
from hvd_gossip.graphs.topologies.base import Topology
from hvd_gossip.graphs.topologies.matrix import LocalTopology

__all__ = ["Average", "Block", "RestExchange", "Round", "average_blocks", "factor_rounds", "rounds_schedule"]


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


def average_blocks(begin: int, length: int, factors: list[int], stride: int = 1) -> list[Block]:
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


def factor_rounds(n: int, factors: list[int], stride: int = 1) -> list[Round]:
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
