"""Spectra: the gap and the contraction of one round, the factor of a period, the second moment of random rounds.

The gap is `1 - |lambda_2|`, where lambda_2 has the second largest modulus of the eigenvalues, also if W is directed or
not normal. `||W - 11^T/n||_2`, the worst case of a single round, equals |lambda_2| if W is normal.
"""

from __future__ import annotations

from collections import Counter
from functools import lru_cache
from typing import NamedTuple

import numpy as np

from hvd_gossip.graphs.analysis.eigensolvers import (
    convergence_errors,
    deviation_norm,
    second_modulus_of_matrix,
    second_modulus_of_product,
    smallest_eigenvalue_of_matrix,
    worst_direction,
)
from hvd_gossip.graphs.schedules import SAMPLE_ROUNDS, Schedule, as_schedule, distinct_topologies, sample_rounds
from hvd_gossip.graphs.seeds import generator
from hvd_gossip.graphs.topologies.base import MAX_WEIGHTS, Topology, check_topology
from hvd_gossip.graphs.topologies.cayley import Cayley
from hvd_gossip.graphs.topologies.derived import Hierarchical, Permuted
from hvd_gossip.utils.option_checks import check_integer

__all__ = [
    "MIN_MODULUS",
    "Estimate",
    "contraction",
    "period_factor",
    "sampled_factor",
    "second_modulus",
    "second_moment",
    "smallest_eigenvalue",
    "spectral_gap",
]

MIN_MODULUS = 1e-11
"""A smaller modulus or factor is a rounding error: the average is exact."""


def spectral_gap(topology: Topology) -> float:
    r"""Return the spectral gap `1 - |lambda_2(W)|`, the fraction of disagreement that a round removes in the long run.

    Cayley graphs have a closed form by Fourier transform. Other spectra are computed by dense methods up to 1,500
    replicas, and by sparse eigensolvers above.

    Raises:
        ValueError: the eigensolver did not converge, or W has too many weights.

    Example:
        >>> from hvd_gossip.graphs import ring
        >>> round(spectral_gap(ring(12)), 5)
        0.08932

    Source: Xiao and Boyd, Fast linear iterations for distributed averaging (2004), doi:10.1016/j.sysconle.2004.02.022.
    """
    check_topology(topology)
    return 1.0 - second_modulus(topology)


def second_modulus(topology: Topology) -> float:
    """Return |lambda_2|, the second largest modulus of an eigenvalue of W; it is 0 for one replica.

    Raises:
        ValueError: the eigensolver did not converge, or W has too many weights.
    """
    if topology.n == 1:
        return 0.0
    eigenvalues = _closed_form_eigenvalues(topology)
    if eigenvalues is not None:
        return clip_modulus(float(np.abs(eigenvalues[1:]).max()))
    if isinstance(topology, Permuted):
        return second_modulus(topology.base)
    with convergence_errors(topology.name, topology.n):
        return clip_modulus(second_modulus_of_matrix(topology.full_matrix(), topology.symmetric))


def smallest_eigenvalue(topology: Topology) -> float:
    """Return the smallest eigenvalue of a symmetric W.

    Raises:
        ValueError: W is not symmetric, or the eigensolver did not converge.

    Example:
        >>> from hvd_gossip.graphs import ring
        >>> round(smallest_eigenvalue(ring(4)), 3)
        -0.333
    """
    if not topology.symmetric:
        raise ValueError(f"graph {topology.name!r}: the mixing matrix W is not symmetric, but it has to be")
    if (eigenvalues := _closed_form_eigenvalues(topology)) is not None:
        return float(np.real(eigenvalues).min())
    with convergence_errors(topology.name, topology.n):
        return smallest_eigenvalue_of_matrix(topology.full_matrix())


def contraction(topology: Topology) -> float:
    r"""Return `||W - 11^T/n||_2`, the largest factor by which one round changes the distance from the mean.

    It is at least `|lambda_2|`, and equal to it if W is normal. If W is not doubly stochastic it can exceed 1.

    Raises:
        ValueError: the eigensolver did not converge, or W has too many weights.

    Example:
        >>> from hvd_gossip.graphs import exponential
        >>> round(contraction(exponential(16)), 3)
        0.6
    """
    check_topology(topology)
    if isinstance(topology, Cayley):
        return second_modulus(topology)
    with convergence_errors(topology.name, topology.n):
        return deviation_norm([topology.full_matrix()])


def _closed_form_eigenvalues(topology: Topology) -> np.ndarray | None:
    """Return all n eigenvalues, first the 1 that belongs to the vector 1, or None if there is no closed form."""
    if isinstance(topology, Cayley) and topology.n <= MAX_WEIGHTS:
        return topology.eigenvalues().ravel()
    if isinstance(topology, Hierarchical) and (outer := _closed_form_eigenvalues(topology.outer)) is not None:
        between = (1 - topology.inner_weight) * outer
        return np.concatenate([topology.inner_weight + between, *[between] * (topology.size - 1)])
    return None


def clip_modulus(modulus: float) -> float:
    """Return a modulus without its rounding error: 0 if it is tiny, and 1 at most."""
    return 0.0 if modulus < MIN_MODULUS else min(1.0, float(modulus))


class Estimate(NamedTuple):
    """A value with its standard error, which is 0 for a closed form."""

    value: float
    error: float


def period_factor(schedule: Topology | Schedule, epoch: int = 0) -> float:
    r"""Return the second largest modulus of an eigenvalue of `W(T-1) … W(1) W(0)`, over a period of T rounds.

    This is the factor by which a whole period shrinks the disagreement in the long run.

    Args:
        schedule: a schedule with a period, or a topology.
        epoch: the epoch that is passed to the schedule.

    Returns:
        The factor, from 0, if the period averages exactly, to 1.

    Raises:
        ValueError: the schedule has no period, the eigensolver did not converge, or W has too many weights.

    Example:
        >>> from hvd_gossip.graphs import base_k, one_peer_exponential
        >>> period_factor(base_k(12, k=2)), round(period_factor(one_peer_exponential(12)), 3)
        (0.0, 0.209)
    """
    schedule = as_schedule(schedule)
    if schedule.period is None:
        raise ValueError(f"graph {schedule.name!r} has no period. Use second_moment instead.")
    rounds = sample_rounds(schedule, epoch)
    distinct = Counter(rounds)
    if len(distinct) == 1 or schedule.n == 1:
        return clip_modulus(second_modulus(rounds[0]) ** len(rounds))
    shapes = {topology.shape if isinstance(topology, Cayley) else None for topology in distinct}
    if len(shapes) == 1 and None not in shapes:
        # Cayley graphs of the same group have the same eigenvectors, so that their eigenvalues can be multiplied.
        spectra = [graph.eigenvalues() ** count for graph, count in distinct.items() if isinstance(graph, Cayley)]
        return clip_modulus(np.abs(np.prod(spectra, axis=0)).ravel()[1:].max())
    if _averages_exactly(rounds):
        return 0.0
    matrices = {topology: topology.full_matrix() for topology in distinct}
    with convergence_errors(schedule.name, schedule.n):
        return clip_modulus(second_modulus_of_product([matrices[topology] for topology in rounds]))


def _averages_exactly(rounds: list[Topology]) -> bool:
    """Return whether random values are all equal after these rounds, or after the first few of them."""
    mixing_function = lru_cache(maxsize=4)(lambda topology: topology.mixing_function())
    x = generator("probe", 0).standard_normal((rounds[0].n, 4))
    for topology in rounds:
        x = mixing_function(topology)(x)
        if np.abs(x - x.mean(axis=0)).max() < MIN_MODULUS:
            return True
    return False


def sampled_factor(schedule: Schedule, epoch: int = 0) -> float:
    r"""Return the factor of a round of a schedule without a period, `||W(31) … W(0) - 11^T/n||_2^(1/32)`.

    If the graph is the same in all of these rounds, this is `|lambda_2|`.

    Args:
        schedule: a schedule without a period.
        epoch: the epoch that is passed to the schedule.

    Raises:
        ValueError: the eigensolver did not converge, or W has too many weights.
    """
    distinct = distinct_topologies(schedule, epoch)
    if len(distinct) == 1:
        return second_modulus(distinct[0][0])
    with convergence_errors(schedule.name, schedule.n):
        norm = deviation_norm([topology.full_matrix() for topology in sample_rounds(schedule, epoch)])
    return 0.0 if norm < MIN_MODULUS else norm ** (1 / SAMPLE_ROUNDS)


def second_moment(schedule: Topology | Schedule, samples: int = 400, seed: int = 0) -> Estimate:
    r"""Return the second eigenvalue of `E[W^T W]`: a random round gives `E||W x - mean||^2 <= lambda ||x - mean||^2`.

    If the schedule has no closed form, each half of the sampled rounds determines the worst direction v, and the other
    half estimates `E||W v||^2`. The error is that of the mean.

    Args:
        schedule: a random schedule, whose first rounds are the sample.
        samples: the number of rounds, at least 4.
        seed: the seed of the start vector of a sparse eigensolver.

    Returns:
        The value with its standard error.

    Raises:
        ValueError: samples is no integer of at least 4, the eigensolver did not converge, or W has too many weights.

    Example:
        >>> from hvd_gossip.graphs import random_ring
        >>> round(second_moment(random_ring(16)).value, 4)
        0.2889

    Source: Boyd, Ghosh, Prabhakar and Shah, Randomized Gossip Algorithms (2006), doi:10.1109/TIT.2006.874516; Zhang et
    al., Improving Efficiency in Large-Scale Decentralized Distributed Training (2020), arXiv:2002.01119.
    """
    schedule = as_schedule(schedule)
    closed_form = getattr(schedule, "second_moment", None)
    if closed_form is not None or schedule.n == 1:
        return Estimate(float(closed_form or 0.0), 0.0)
    samples = check_integer("samples", samples, minimum=4, graph=schedule.name)
    matrices = [schedule(t).full_matrix() for t in range(samples)]
    halves = (matrices[::2], matrices[1::2])
    with convergence_errors(schedule.name, schedule.n):
        directions = [worst_direction(half, seed) for half in halves]
    values = [
        float(np.square(matrix @ direction).sum())
        for direction, other_half in zip(directions, halves[::-1], strict=True)
        for matrix in other_half
    ]
    return Estimate(float(np.mean(values)), float(np.std(values, ddof=1) / np.sqrt(len(values))))
