"""The symmetric weights that mix fastest on a given graph, found by semidefinite programming."""

from __future__ import annotations

from functools import lru_cache

import numpy as np
import scipy

__all__ = ["fastest"]

MAX_REPLICAS = 100
"""Larger graphs are refused: the semidefinite program takes about a minute for 100 replicas."""


def fastest(matrix: scipy.sparse.csr_array) -> scipy.sparse.csr_array:
    r"""Return the symmetric, non-negative W on the edges of a graph that has the largest spectral gap.

    `min_W ||W - 11^T/n||_2` subject to `W = W^T >= 0`, `W 1 = 1`, and `W[i, j] = 0` where there is no edge.

    Args:
        matrix: any W of the graph, shape [n, n], of which only the positions of the edges matter.

    Returns:
        W as a float64 CSR array of shape [n, n]. Weights are truncated to 9 digits, so that all ranks have the same.

    Raises:
        ValueError: cvxpy is not installed, or n is above 100.

    Example:
        >>> from hvd_gossip.graphs import reweight, ring
        >>> reweight(ring(4), "fastest").row(0).source_weights.round(3).tolist()  # doctest: +SKIP
        [0.333, 0.333]

    Source: Boyd, Diaconis and Xiao, Fastest Mixing Markov Chain on a Graph (2004), doi:10.1137/S0036144503423264.
    """
    n = matrix.shape[0]
    if n > MAX_REPLICAS:
        raise ValueError(f"weights 'fastest' solve a dense program: got {n} replicas, expected at most {MAX_REPLICAS}")
    upper = scipy.sparse.triu(matrix, k=1).tocoo()
    weights = _solve(n, tuple(upper.row.tolist()), tuple(upper.col.tolist()))
    data = np.concatenate([weights, weights])
    indices = (np.concatenate([upper.row, upper.col]), np.concatenate([upper.col, upper.row]))
    edges = scipy.sparse.coo_array((data, indices), shape=(n, n)).tocsr()
    return (edges + scipy.sparse.diags_array(np.maximum(0.0, 1 - edges.sum(axis=1)))).tocsr()


@lru_cache(maxsize=64)
def _solve(n: int, rows: tuple[int, ...], columns: tuple[int, ...]) -> np.ndarray:
    """Return the optimal weights of the edges (rows, columns), a float64 array of shape [m]."""
    try:
        import cvxpy as cp
    except ImportError as error:
        raise ValueError("weights 'fastest' need cvxpy: pip install cvxpy") from error
    if not rows:
        return np.zeros(0)
    edges = range(len(rows))
    incidence = scipy.sparse.coo_array(
        (np.tile([1.0, -1.0], len(rows)), (np.stack([rows, columns], axis=1).ravel(), np.repeat(edges, 2))),
        shape=(n, len(rows)),
    ).tocsr()
    variable, norm = cp.Variable(len(rows), nonneg=True), cp.Variable()
    deviation = np.eye(n) - incidence @ cp.diag(variable) @ incidence.T - np.full((n, n), 1 / n)
    constraints = [deviation << norm * np.eye(n), deviation >> -norm * np.eye(n), abs(incidence) @ variable <= 1]
    # For graphs of about a hundred replicas the solver does not reach its default tolerance of 1e-8.
    tolerances = dict.fromkeys(("tol_gap_abs", "tol_gap_rel", "tol_feas"), 1e-7)
    cp.Problem(cp.Minimize(norm), constraints).solve(solver=cp.CLARABEL, **tolerances)
    weights = np.maximum(np.floor(np.asarray(variable.value) * 1e9) / 1e9, 0.0)
    return weights / max(1.0, float((abs(incidence) @ weights).max()))
