"""EquiTopo graphs, whose spectral gap does not depend on n: static ones, and schedules with one peer per round.

All of them are built from `A_a = (n - 1)/n P_a + I/n`, where P_a is the cyclic shift by a. W is row-stochastic.
W is doubly stochastic.

Source: Song et al., Communication-Efficient Topologies for Decentralized Learning with O(1) Consensus Rate (2022),
arXiv:2210.07881.
"""

from __future__ import annotations

from itertools import count
from math import gcd

import numpy as np

from hvd_gossip.graphs.registry import register
from hvd_gossip.graphs.schedules import FunctionSchedule
from hvd_gossip.graphs.seeds import generator
from hvd_gossip.graphs.topologies.base import Topology, check_replicas
from hvd_gossip.graphs.topologies.cayley import Cayley
from hvd_gossip.graphs.topologies.matrix import LocalTopology
from hvd_gossip.utils.option_checks import check_integer, check_number
from hvd_gossip.utils.spec_string import label

__all__ = ["d_equistatic", "matching_of_shift", "od_equidyn", "ou_equidyn", "u_equistatic"]

DEFAULT_ETA = 0.53
"""The value in the authors' code."""


@register
def d_equistatic(n: int, m: int | None = None, seed: int = 0) -> Topology:
    r"""Return D-EquiStatic, the mean of m random cyclic shifts: a directed graph of degree m.

    `W = (1/m) sum_a A_a` with `A_a = (n - 1)/n P_a + I/n`, over m distinct random a from 1 to n - 1.

    Args:
        n: the number of replicas.
        m: the number of shifts, less than n (default: `ceil(log2 n)`, the degree of the exponential graph).
        seed: the seed of the shifts.

    Raises:
        ValueError: m is not an integer from 1 to n - 1.

    Example:
        >>> len(d_equistatic(16, m=3, seed=1).row(0).sources)
        3

    Source: Song et al. (2022), arXiv:2210.07881. We interpret the shifts as distinct.
    """
    name = label("d_equistatic", m=m, seed=seed)
    shifts = _draw_shifts(name, n, m, seed)
    return Cayley(name, (n,), {(a,): (n - 1) / n / len(shifts) for a in shifts})


@register
def u_equistatic(n: int, m: int | None = None, seed: int = 0) -> Topology:
    r"""Return U-EquiStatic, the mean of m random cyclic shifts in both directions: symmetric, of degree at most 2 m.

    `W = (1/m) sum_a (A_a + A_a^T)/2` with `A_a = (n - 1)/n P_a + I/n`, over m distinct random a from 1 to n/2.

    Args:
        n: the number of replicas.
        m: the number of shifts, at most n/2 (default: `ceil(log2 n)/2`, rounded up, which gives about the degree of the
            exponential graph).
        seed: the seed of the shifts.

    Raises:
        ValueError: m is not an integer from 1 to n/2.

    Example:
        >>> u_equistatic(16, m=2, seed=1).symmetric
        True

    Source: Song et al. (2022), arXiv:2210.07881. We interpret the shifts as distinct.
    """
    name = label("u_equistatic", m=m, seed=seed)
    shifts = _draw_shifts(name, n, m, seed, half=True)
    weight = (n - 1) / n / (2 * len(shifts)) if shifts else 0.0
    return Cayley(name, (n,), {(sign * a,): weight for a in shifts for sign in (-1, 1)})


def _draw_shifts(name: str, n: int, m: int | None, seed: int, half: bool = False) -> list[int]:
    """Draw m distinct random shifts that connect all replicas, from 1 to n - 1, or to n/2 if `half`."""
    n = check_replicas(name, n)
    largest = n // 2 if half else n - 1
    if m is None:
        degree = (n - 1).bit_length()
        m = min(largest, (degree + 1) // 2 if half else degree)
    elif check_integer("m", m, graph=name) > largest and n > 1:
        raise ValueError(f"graph {name!r}: m must be at most {largest} for {n} replicas, but got {m}.")
    purpose = name.partition(":")[0]
    generator(purpose, seed)
    if n == 1:
        return []
    draws = ((1 + generator(purpose, seed, attempt).permutation(largest)[:m]).tolist() for attempt in count())
    # Shifts that share a factor with n split the replicas into groups without a connection.
    return next(shifts for shifts in draws if gcd(n, *shifts) == 1)


@register
def od_equidyn(n: int, eta: float = DEFAULT_ETA, seed: int = 0) -> FunctionSchedule:
    r"""Return OD-EquiDyn, which applies one random cyclic shift per round, so each replica receives from one peer.

    `W(t) = (1 - eta) I + eta A_a` with `A_a = (n - 1)/n P_a + I/n`, where a is drawn uniformly from 1 to n - 1.

    Args:
        n: the number of replicas.
        eta: the step size toward A_a, in (0, 1].
        seed: the seed of the shifts.

    Raises:
        ValueError: eta is not in (0, 1].

    Example:
        >>> od_equidyn(8, seed=1)(round=5).row(0).sources.size
        1

    Source: Song et al. (2022), arXiv:2210.07881.
    """
    name = label("od_equidyn", eta=eta if eta != DEFAULT_ETA else None, seed=seed)
    n, weight = check_replicas(name, n), _peer_weight(name, n, eta)
    generator(name, seed)

    def draw(round: int, epoch: int) -> Topology:
        if n == 1:
            return Cayley(name, (1,), {})
        a = 1 + generator("od_equidyn", seed, round).randint(0, n - 1, dtype=np.int64)
        return Cayley(f"{name} round {round}", (n,), {(int(a),): weight})

    # An eigenvalue is 1 - w + w z with z^n = 1. The mean of its squared modulus over all shifts follows from the sum of
    # the powers z^a, which is -1.
    second_moment = (1 - weight) ** 2 + weight**2 - 2 * weight * (1 - weight) / (n - 1) if n > 1 else 0.0
    return FunctionSchedule(name, n, draw, degree=min(1, n - 1), random=True, second_moment=second_moment, by="round")


@register
def ou_equidyn(n: int, eta: float = DEFAULT_ETA, seed: int = 0) -> FunctionSchedule:
    r"""Return OU-EquiDyn, a symmetric schedule that pairs replicas at one random cyclic distance per round.

    `W(t) = (1 - eta) I + eta A` with `A = (n - 1)/n M + I/n`. M swaps consecutive pairs of replicas along each cycle of
    a random shift a, starting at a random position. In a cycle of odd length, one replica has no peer.

    Args:
        n: the number of replicas.
        eta: the step size toward A, in (0, 1].
        seed: the seed of shifts and starts.

    Raises:
        ValueError: eta is not in (0, 1].

    Example:
        >>> ou_equidyn(8, seed=1)(round=5).symmetric
        True

    Source: Song et al. (2022), arXiv:2210.07881.
    """
    name = label("ou_equidyn", eta=eta if eta != DEFAULT_ETA else None, seed=seed)
    n, weight = check_replicas(name, n), _peer_weight(name, n, eta)
    generator(name, seed)

    def draw(round: int, epoch: int) -> Topology:
        random = generator("ou_equidyn", seed, round)
        a, start = (int(random.randint(low, max(n, low + 1), dtype=np.int64)) for low in (1, 0))
        return matching_of_shift(f"{name} round {round}", n, a, start, weight)

    second_moment = _second_moment_of_pairs(n, weight)
    return FunctionSchedule(name, n, draw, degree=min(1, n - 1), random=True, second_moment=second_moment, by="round")


def _second_moment_of_pairs(n: int, weight: float) -> float:
    """Return the second eigenvalue of E[W^T W] over all shifts and starts of OU-EquiDyn.

    The expectation is circulant: a replica is paired with i + a as often as with i - a, and in a cycle of odd length L
    it has no peer for one start out of L.
    """
    if n == 1:
        return 0.0
    a = np.arange(1, n)
    length = n // np.gcd(n, a)
    paired = np.where(length % 2 == 0, 1.0, 1 - 1 / length) / (n - 1)
    kernel = np.zeros(n)
    kernel[0] = 1 - paired.sum() * (1 - (1 - weight) ** 2 - weight**2)
    np.add.at(kernel, np.concatenate([a, n - a]), np.tile(weight * (1 - weight) * paired, 2))
    return float(np.abs(np.fft.fft(kernel)[1:]).max())


def matching_of_shift(name: str, n: int, a: int, start: int, weight: float) -> Topology:
    """Return the graph in which every second replica along each cycle of a shift is connected to the next one.

    Args:
        name: the name of the graph.
        n: the number of replicas.
        a: the shift, from 1 to n - 1.
        start: the position in each cycle at which the first pair begins.
        weight: the weight of an edge.
    """
    cycles = gcd(n, a)
    length = n // cycles
    inverse = pow(a // cycles, -1, length) if length > 1 else 0

    def neighbors(ranks: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        position = (ranks // cycles * inverse - start) % length
        step = np.where(position % 2 == 0, a, -a)
        is_unpaired = (position == length - 1) & (length % 2 == 1)
        peers = np.where(is_unpaired, ranks, (ranks + step) % n)
        return peers[:, None], np.where(is_unpaired, 0.0, weight)[:, None]

    return LocalTopology(name, n, ("matching of shift", a, start % length), neighbors)


def _peer_weight(name: str, n: int, eta: float) -> float:
    """Return the weight of a single peer, eta (n - 1)/n, after checking eta."""
    return (
        check_number("eta", eta, lambda eta: 0 < eta <= 1, "a number above 0 and at most 1", graph=name) * (n - 1) / n
    )
