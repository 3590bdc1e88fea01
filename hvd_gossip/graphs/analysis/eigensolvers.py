"""Eigenvalues and norms of mixing matrices: dense methods for small ones, sparse solvers for large ones."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from functools import reduce

import numpy as np
import scipy

from hvd_gossip.graphs.seeds import generator
from hvd_gossip.graphs.topologies.base import MAX_WEIGHTS, matrix_product

__all__ = [
    "convergence_errors",
    "deviation_norm",
    "second_modulus_of_matrix",
    "second_modulus_of_product",
    "smallest_eigenvalue_of_matrix",
    "worst_direction",
]

MAX_DENSE_REPLICAS = 1_500
"""Up to this size all eigenvalues of a dense matrix are computed."""
MIN_LANCZOS_GAP = 2e-3
"""Below this gap Lanczos' method stalls. Graphs are then so long and thin that their factors stay sparse."""


@contextmanager
def convergence_errors(name: str, n: int) -> Iterator[None]:
    """Raise the failure of an eigensolver as a ValueError that names the graph."""
    try:
        yield
    except (scipy.sparse.linalg.ArpackError, RuntimeError) as error:
        raise ValueError(f"graph {name!r}: the eigensolver for {n} replicas did not converge: {error}") from error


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


def second_modulus_of_symmetric(matrix: scipy.sparse.csr_array) -> float:
    """Return the second largest modulus of an eigenvalue of a symmetric W.

    A rough estimate of the gap selects the method. Lanczos' method is fast for expanders, whose factors would fill up;
    shift-and-invert near 1 and -1 is fast for long and thin graphs, on which Lanczos' method would stall.

    Args:
        matrix: W, float64 of shape [n, n].

    Raises:
        RuntimeError: no method converged.
    """
    estimate = _largest_deviation(matrix, tolerance=1e-4, restarts=40)
    if estimate is not None and 1 - estimate > MIN_LANCZOS_GAP:
        modulus = _largest_deviation(matrix, tolerance=1e-9, restarts=1000)
        if modulus is not None:
            return modulus
    start = generator("eigenvector", 0).standard_normal(matrix.shape[0])
    factorized = matrix.tocsc()
    highest = scipy.sparse.linalg.eigsh(factorized, k=2, sigma=1 + 1e-9, v0=start, return_eigenvectors=False)
    lowest = scipy.sparse.linalg.eigsh(matrix, k=1, which="SA", v0=start, ncv=30, tol=1e-3, return_eigenvectors=False)[
        0
    ]
    if lowest < -0.9:
        lowest = scipy.sparse.linalg.eigsh(factorized, k=1, sigma=-1 - 1e-9, v0=start, return_eigenvectors=False)[0]
    return float(max(np.sort(highest)[0], -lowest))


def deviation_operator(*matrices: scipy.sparse.csr_array, scale: float = 1.0) -> scipy.sparse.linalg.LinearOperator:
    """Return the linear operator `W(T-1) … W(0) - scale 11^T/n`, without forming the product.

    Args:
        matrices: W(0), W(1), …, each of shape [n, n].
        scale: the factor of 11^T/n.
    """

    def apply(x: np.ndarray) -> np.ndarray:
        return reduce(lambda product, matrix: matrix @ product, matrices, x) - scale * x.mean()

    def apply_transposed(x: np.ndarray) -> np.ndarray:
        return reduce(lambda product, matrix: matrix.T @ product, matrices[::-1], x) - scale * x.mean()

    return scipy.sparse.linalg.LinearOperator(
        matrices[0].shape, matvec=apply, rmatvec=apply_transposed, dtype=np.float64
    )


def _largest_deviation(matrix: scipy.sparse.csr_array, tolerance: float, restarts: int) -> float | None:
    """Return the largest modulus of an eigenvalue of W - 11^T/n by Lanczos' method, or None if it did not converge."""
    start = generator("eigenvector", 0).standard_normal(matrix.shape[0])
    options = {"v0": start, "ncv": 30, "maxiter": restarts, "tol": tolerance}
    try:
        values = scipy.sparse.linalg.eigsh(
            deviation_operator(matrix), k=1, which="LM", return_eigenvectors=False, **options
        )
    except scipy.sparse.linalg.ArpackNoConvergence:
        return None
    return float(abs(values[0]))


def second_modulus_of_directed(matrix: scipy.sparse.csr_array) -> float:
    """Return the second largest modulus of an eigenvalue of a W that is not symmetric.

    Args:
        matrix: W, float64 of shape [n, n].

    Raises:
        RuntimeError: no method converged, or one converged to other eigenvalues.
    """
    # In the order of the strongly connected components W is block triangular, and has the eigenvalues of the blocks. As
    # a whole, a chain of components has an eigenvalue of such multiplicity that rounding would move it far.
    _, component = scipy.sparse.csgraph.connected_components(matrix, directed=True, connection="strong")
    sizes = np.bincount(component)
    moduli = [np.abs(matrix.diagonal()[sizes[component] == 1])]
    for index in np.flatnonzero(sizes > 1):
        members = np.flatnonzero(component == index)
        block = matrix if len(members) == len(component) else matrix[members][:, members]
        is_dense = len(members) <= MAX_DENSE_REPLICAS
        moduli.append(np.abs(np.linalg.eigvals(block.toarray())) if is_dense else _two_largest_moduli(block))
    return float(np.sort(np.concatenate(moduli))[-2])


def second_modulus_of_product(matrices: list[scipy.sparse.csr_array]) -> float:
    """Return the second largest modulus of an eigenvalue of `W(T-1) … W(0)`, formed only if it is small.

    Args:
        matrices: W(0), W(1), …, each of shape [n, n].

    Raises:
        RuntimeError: the method did not converge.
    """
    n = matrices[0].shape[0]
    if n <= MAX_DENSE_REPLICAS:
        return second_modulus_of_directed(scipy.sparse.csr_array(matrix_product(matrices)))
    if n * math.prod(1 + int(np.diff(matrix.indptr).max()) for matrix in matrices) <= MAX_WEIGHTS:
        product = reduce(lambda product, matrix: matrix @ product, matrices)
        return second_modulus_of_matrix(product, bool(abs(product - product.T).max() <= 1e-12))
    start = generator("eigenvector", 0).standard_normal(n)
    values = scipy.sparse.linalg.eigs(
        deviation_operator(*matrices, scale=0), k=2, v0=start, ncv=60, return_eigenvectors=False
    )
    return float(np.abs(values).min())


def _two_largest_moduli(matrix: scipy.sparse.csr_array) -> np.ndarray:
    """Return the two largest moduli by Arnoldi's method, or by shift-and-invert near 1 if that stalls.

    Raises:
        RuntimeError: no method converged, or shift-and-invert missed an eigenvalue of larger modulus elsewhere.
    """
    start = generator("eigenvector", 0).standard_normal(matrix.shape[0])
    try:
        return np.abs(scipy.sparse.linalg.eigs(matrix, k=2, v0=start, ncv=60, maxiter=60, return_eigenvectors=False))
    except scipy.sparse.linalg.ArpackNoConvergence:
        values = scipy.sparse.linalg.eigs(matrix.tocsc(), k=3, sigma=1 + 1e-6, v0=start, return_eigenvectors=False)
        moduli = np.sort(np.abs(values))[-2:]
        if _decay_factor(matrix, start) > moduli[0] + 1e-3:
            raise
        return moduli


def _decay_factor(matrix: scipy.sparse.csr_array, x: np.ndarray, rounds: int = 500) -> float:
    """Return the factor by which a round shrinks the disagreement, measured over `rounds` after as many others."""
    norms = []
    for _ in range(2):
        for _ in range(rounds):
            x = matrix @ x
            x = x - x.mean()
        norms.append(max(float(np.linalg.norm(x)), 1e-300))
        x = x / norms[-1]
    return norms[-1] ** (1 / rounds)


def smallest_eigenvalue_of_matrix(matrix: scipy.sparse.csr_array) -> float:
    """Return the smallest eigenvalue of a symmetric W."""
    if matrix.shape[0] <= MAX_DENSE_REPLICAS:
        return float(np.linalg.eigvalsh(matrix.toarray())[0])
    start = generator("smallest eigenvalue", 0).standard_normal(matrix.shape[0])
    return float(scipy.sparse.linalg.eigsh(matrix, k=1, which="SA", v0=start, return_eigenvectors=False)[0])


def deviation_norm(matrices: list[scipy.sparse.csr_array]) -> float:
    """Return `||W(T-1) … W(0) - 11^T/n||_2` for the list of W(0), W(1), …, each of shape [n, n]."""
    n = matrices[0].shape[0]
    if n <= MAX_DENSE_REPLICAS:
        return float(np.linalg.norm(matrix_product(matrices) - 1 / n, 2))
    start = generator("singular vector", 0).standard_normal(n)
    return float(
        scipy.sparse.linalg.svds(deviation_operator(*matrices), k=1, v0=start, return_singular_vectors=False)[0]
    )


def worst_direction(matrices: list[scipy.sparse.csr_array], seed: int) -> np.ndarray:
    """Return the unit vector orthogonal to 1 that these rounds shrink least on average, float64 of shape [n]."""
    n = matrices[0].shape[0]
    mean = sum((matrix.T @ matrix for matrix in matrices[1:]), matrices[0].T @ matrices[0]) / len(matrices)
    # The vector 1 has the eigenvalue 1; subtracting twice 11^T/n makes it the smallest one.
    if n <= MAX_DENSE_REPLICAS:
        return np.linalg.eigh(mean.toarray() - 2 / n)[1][:, -1]
    start = generator("eigenvector", seed).standard_normal(n)
    return scipy.sparse.linalg.eigsh(deviation_operator(mean, scale=2), k=1, which="LA", v0=start)[1][:, 0]
