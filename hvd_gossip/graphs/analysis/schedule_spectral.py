"""The spectrum of schedules: the factor of a period, and the second moment of random rounds."""

from __future__ import annotations

import math
from functools import lru_cache
from typing import NamedTuple

import numpy as np
import scipy

from hvd_gossip.graphs.analysis.eigensolvers import (
    MAX_DENSE_REPLICAS,
    deviation_operator,
    second_modulus_of_directed,
    second_modulus_of_product,
)
from hvd_gossip.graphs.analysis.spectral import (
    MIN_MODULUS,
    clip_modulus,
    convergence_errors,
    deviation_norm,
    second_modulus,
    second_modulus_of_matrix,
)
from hvd_gossip.graphs.option_checks import check_integer
from hvd_gossip.graphs.schedules import SAMPLE_ROUNDS, Schedule, as_schedule, distinct_topologies, sample_rounds
from hvd_gossip.graphs.seeds import generator
from hvd_gossip.graphs.topologies.base import MAX_WEIGHTS, Topology, matrix_product
from hvd_gossip.graphs.topologies.cayley import Cayley

__all__ = ["Estimate", "period_factor", "sampled_factor", "second_moment"]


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
        raise ValueError(f"graph {schedule.name!r} has no period: see second_moment")
    rounds = sample_rounds(schedule, epoch)
    distinct = {id(topology): topology for topology in rounds}
    if len(distinct) == 1 or schedule.n == 1:
        return clip_modulus(second_modulus(rounds[0]) ** len(rounds))
    shapes = {topology.shape if isinstance(topology, Cayley) else None for topology in distinct.values()}
    if len(shapes) == 1 and None not in shapes:
        # Cayley graphs of the same group have the same eigenvectors, so that their eigenvalues can be multiplied.
        spectra = [
            topology.eigenvalues() ** count
            for topology, count in distinct_topologies(schedule, epoch)
            if isinstance(topology, Cayley)
        ]
        return clip_modulus(np.abs(np.prod(spectra, axis=0)).ravel()[1:].max())
    if _averages_exactly(rounds):
        return 0.0
    matrices = {key: topology.full_matrix() for key, topology in distinct.items()}
    with convergence_errors(schedule.name, schedule.n):
        return clip_modulus(_product_modulus([matrices[id(topology)] for topology in rounds]))


def _averages_exactly(rounds: list[Topology]) -> bool:
    """Return whether random values are all equal after these rounds, or after the first few of them."""
    mixing_function = lru_cache(maxsize=4)(lambda topology: topology.mixing_function())
    x = generator("probe", 0).standard_normal((rounds[0].n, 4))
    for topology in rounds:
        x = mixing_function(topology)(x)
        if np.abs(x - x.mean(axis=0)).max() < MIN_MODULUS:
            return True
    return False


def _product_modulus(matrices: list[scipy.sparse.csr_array]) -> float:
    """Return the second largest modulus of an eigenvalue of `W(T-1) … W(0)` for the list of W(0), W(1), …"""
    n = matrices[0].shape[0]
    if n <= MAX_DENSE_REPLICAS:
        return second_modulus_of_directed(scipy.sparse.csr_array(matrix_product(matrices)))
    if n * math.prod(1 + int(np.diff(matrix.indptr).max()) for matrix in matrices) > MAX_WEIGHTS:
        return second_modulus_of_product(matrices)
    product = matrices[0]
    for matrix in matrices[1:]:
        product = matrix @ product
    return second_modulus_of_matrix(product, bool(abs(product - product.T).max() <= 1e-12))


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
    samples = check_integer(schedule.name, "samples", samples, minimum=4)
    matrices = [schedule(t).full_matrix() for t in range(samples)]
    halves = (matrices[::2], matrices[1::2])
    with convergence_errors(schedule.name, schedule.n):
        directions = [_worst_direction(half, seed) for half in halves]
    values = [
        float(np.square(matrix @ direction).sum())
        for direction, other_half in zip(directions, halves[::-1], strict=True)
        for matrix in other_half
    ]
    return Estimate(float(np.mean(values)), float(np.std(values, ddof=1) / np.sqrt(len(values))))


def _worst_direction(matrices: list[scipy.sparse.csr_array], seed: int) -> np.ndarray:
    """Return the unit vector orthogonal to 1 that these rounds shrink least on average, float64 of shape [n]."""
    n = matrices[0].shape[0]
    mean = sum((matrix.T @ matrix for matrix in matrices[1:]), matrices[0].T @ matrices[0]) / len(matrices)
    # The vector 1 has the eigenvalue 1; subtracting twice 11^T/n makes it the smallest one.
    if n <= MAX_DENSE_REPLICAS:
        return np.linalg.eigh(mean.toarray() - 2 / n)[1][:, -1]
    start = generator("eigenvector", seed).standard_normal(n)
    return scipy.sparse.linalg.eigsh(deviation_operator(mean, scale=2), k=1, which="LA", v0=start)[1][:, 0]
