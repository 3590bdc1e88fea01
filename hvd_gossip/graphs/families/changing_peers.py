"""Schedules with one or two peers, other ones in each round: at the distances 1, 2, 4, … in turn, or at random."""

from __future__ import annotations

import zlib

import numpy as np

from hvd_gossip.graphs.families.static import ring
from hvd_gossip.graphs.registry import register
from hvd_gossip.graphs.schedules import FunctionSchedule
from hvd_gossip.graphs.seeds import permutations
from hvd_gossip.graphs.topologies.base import Row, Topology, check_replicas
from hvd_gossip.graphs.topologies.cayley import Circulant
from hvd_gossip.graphs.topologies.derived import Shuffled
from hvd_gossip.graphs.topologies.matrix import LocalTopology
from hvd_gossip.utils.option_checks import check_integer
from hvd_gossip.utils.spec_string import label

__all__ = ["ShuffledSchedule", "one_peer_exponential", "random_matching", "random_ring"]

MAX_ROUNDS_AHEAD, MAX_NUMBERS_AHEAD = 64, 1 << 16
"""Rounds that are drawn at once, and the length of their permutations together."""


@register
def one_peer_exponential(n: int) -> FunctionSchedule:
    r"""Return the schedule in which replica i receives only from i - 2^(t mod ceil(log2 n)) in round t.

    `W(t)[i, i] = W(t)[i, i - 2^s mod n] = 1/2` with `s = t mod ceil(log2 n)`. The graphs are directed. One period gives
    the exact average if and only if n is a power of two.

    Args:
        n: the number of replicas, at least 1.

    Raises:
        ValueError: n is not an integer of at least 1.

    Example:
        >>> [one_peer_exponential(8)(round).row(0).sources.tolist() for round in range(4)]
        [[7], [6], [4], [7]]

    Source: Ying et al., Exponential Graph is Provably Efficient for Decentralized Deep Training (2021),
    arXiv:2110.13363.
    """
    n = check_replicas("one_peer_exponential", n)
    period = max(1, (n - 1).bit_length())
    return FunctionSchedule(
        "one_peer_exponential",
        n,
        lambda round, epoch: Circulant(f"one_peer_exponential round {round}", n, [-(1 << round)]),
        period=period,
        degree=min(1, n - 1),
    )


class ShuffledSchedule(FunctionSchedule):
    """The schedule that permutes the replicas of a doubly stochastic graph at random in each round.

    Args:
        name: the spec string of the schedule; the part before the colon selects the random numbers.
        base: the graph.
        seed: the seed of the permutations.

    Raises:
        ValueError: seed is no integer of at least 0.
    """

    def __init__(self, name: str, base: Topology, seed: int) -> None:
        self._base, self._purpose, self._seed = base, name.partition(":")[0], check_integer("seed", seed, minimum=0)
        self._key = zlib.crc32(name.encode()) << 31
        moment = _second_moment(base)
        super().__init__(name, base.n, self._draw, degree=base.degree, random=True, second_moment=moment, by="round")

    def _draw(self, round: int, epoch: int) -> Shuffled:
        return self._rounds(int(round), 1)[0]

    def _rounds(self, first: int, count: int) -> list[Shuffled]:
        drawn = enumerate(permutations(self._purpose, self._seed, self.n, range(first, first + count)), first)
        return [Shuffled(f"{self.name} round {t}", self._base, order, self._key ^ t % 2**63) for t, order in drawn]

    def rows_ahead(self, first: int, rank: int) -> dict[int, tuple[Topology, Row]]:
        """Return the graph and a rank's row of some rounds from this one on, at a fraction of their cost one by one."""
        graphs = self._rounds(first, max(1, min(MAX_ROUNDS_AHEAD, MAX_NUMBERS_AHEAD // self.n)))
        return dict(enumerate(zip(graphs, Shuffled.rows_of(graphs, rank), strict=True), first))


def _second_moment(base: Topology) -> float:
    r"""Return the second eigenvalue of E[W^T W] over all permutations of a doubly stochastic graph.

    The expectation commutes with every permutation, so it is the sum of a multiple of I and one of 11^T. Its trace then
    gives `lambda_2 = (||W||_F^2 - 1)/(n - 1)`.
    """
    return float((base.matrix().data ** 2).sum() - 1) / (base.n - 1) if base.n > 1 else 0.0


@register
def random_ring(n: int, seed: int = 0) -> FunctionSchedule:
    r"""Return the random ring, which arranges the replicas on a ring in a new random order in each round.

    `W(t) = P_t^T R P_t` with the matrix R of the ring and a random permutation P_t. The second eigenvalue of
    `E[W^T W]` is `(n - 3)/(3 (n - 1))`, which hardly depends on n.

    Args:
        n: the number of replicas, at least 1.
        seed: the seed of the permutations.

    Raises:
        ValueError: n is not an integer of at least 1, or seed is not an integer of at least 0.

    Example:
        >>> round(1 - random_ring(16).second_moment, 4)
        0.7111

    Source: Zhang et al., Improving Efficiency in Large-Scale Decentralized Distributed Training (2020),
    arXiv:2002.01119.
    """
    return ShuffledSchedule(label("random_ring", seed=seed), ring(n), seed)


@register
def random_matching(n: int, seed: int = 0) -> FunctionSchedule:
    r"""Return a schedule that averages random pairs of replicas in each round. If n is odd, one replica is left out.

    `W(t)[i, i] = W(t)[i, j] = 1/2` for a pair. The second eigenvalue of `E[W^T W]` is `(n - 2)/(2 (n - 1))` for even n.

    Args:
        n: the number of replicas, at least 1.
        seed: the seed of the pairs.

    Raises:
        ValueError: n is not an integer of at least 1, or seed is not an integer of at least 0.

    Example:
        >>> random_matching(8, seed=1)(round=0).row(0).source_weights.tolist()
        [0.5]

    Source: Boyd, Ghosh, Prabhakar and Shah, Randomized Gossip Algorithms (2006), doi:10.1109/TIT.2006.874516.
    """
    name = label("random_matching", seed=seed)
    n = check_replicas(name, n)

    def neighbors(ranks: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        partner = np.where(ranks ^ 1 < n, ranks ^ 1, ranks)
        return partner[:, None], np.full((len(ranks), 1), 0.5)

    return ShuffledSchedule(name, LocalTopology("pairs", n, "pairs", neighbors), seed)
