"""The spectrum of the mixing matrix of one round: spectral gap, contraction, smallest eigenvalue.

The gap is `1 - |lambda_2|`, where lambda_2 has the second largest modulus of the eigenvalues, also if W is directed or
not normal. `||W - 11^T/n||_2`, the worst case of a single round, equals |lambda_2| if W is normal.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import scipy

from hvd_gossip.graphs.analysis.eigensolvers import (
    MAX_DENSE_REPLICAS,
    deviation_operator,
    second_modulus_of_directed,
    second_modulus_of_symmetric,
)
from hvd_gossip.graphs.seeds import generator
from hvd_gossip.graphs.topologies.base import MAX_WEIGHTS, Topology, check_topology, matrix_product
from hvd_gossip.graphs.topologies.cayley import Cayley
from hvd_gossip.graphs.topologies.derived import Hierarchical, Permuted

__all__ = [
    "MIN_MODULUS",
    "clip_modulus",
    "contraction",
    "convergence_errors",
    "deviation_norm",
    "second_modulus",
    "second_modulus_of_matrix",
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
        raise ValueError(f"graph {topology.name!r}: got a W that is not symmetric, expected a symmetric one")
    if (eigenvalues := _closed_form_eigenvalues(topology)) is not None:
        return float(np.real(eigenvalues).min())
    matrix = topology.full_matrix()
    if topology.n <= MAX_DENSE_REPLICAS:
        return float(np.linalg.eigvalsh(matrix.toarray())[0])
    with convergence_errors(topology.name, topology.n):
        start = generator("smallest eigenvalue", 0).standard_normal(topology.n)
        return float(scipy.sparse.linalg.eigsh(matrix, k=1, which="SA", v0=start, return_eigenvectors=False)[0])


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


@contextmanager
def convergence_errors(name: str, n: int) -> Iterator[None]:
    """Raise the failure of an eigensolver as a ValueError that names the graph."""
    try:
        yield
    except (scipy.sparse.linalg.ArpackError, RuntimeError) as error:
        raise ValueError(f"graph {name!r}: the eigensolver for {n} replicas did not converge: {error}") from error


def _closed_form_eigenvalues(topology: Topology) -> np.ndarray | None:
    """Return all n eigenvalues, first the 1 that belongs to the vector 1, or None if there is no closed form."""
    if isinstance(topology, Cayley) and topology.n <= MAX_WEIGHTS:
        return topology.eigenvalues().ravel()
    if isinstance(topology, Hierarchical) and (outer := _closed_form_eigenvalues(topology.outer)) is not None:
        between = (1 - topology.inner_weight) * outer
        return np.concatenate([topology.inner_weight + between, *[between] * (topology.size - 1)])
    return None


def second_modulus_of_matrix(matrix: scipy.sparse.csr_array, symmetric: bool) -> float:
    """Return the second largest modulus of an eigenvalue of a matrix W of shape [n, n], n >= 2.

    Raises:
        RuntimeError: the eigensolver did not converge.
    """
    if not symmetric:
        return second_modulus_of_directed(matrix)
    if matrix.shape[0] > MAX_DENSE_REPLICAS:
        return second_modulus_of_symmetric(matrix)
    return float(np.sort(np.abs(np.linalg.eigvalsh(matrix.toarray())))[-2])


def clip_modulus(modulus: float) -> float:
    """Return a modulus without its rounding error: 0 if it is tiny, and 1 at most."""
    return 0.0 if modulus < MIN_MODULUS else min(1.0, float(modulus))


def deviation_norm(matrices: list[scipy.sparse.csr_array]) -> float:
    """Return `||W(T-1) … W(0) - 11^T/n||_2` for the list of W(0), W(1), …, each of shape [n, n]."""
    n = matrices[0].shape[0]
    if n <= MAX_DENSE_REPLICAS:
        return float(np.linalg.norm(matrix_product(matrices) - 1 / n, 2))
    start = generator("singular vector", 0).standard_normal(n)
    return float(
        scipy.sparse.linalg.svds(deviation_operator(*matrices), k=1, v0=start, return_singular_vectors=False)[0]
    )
