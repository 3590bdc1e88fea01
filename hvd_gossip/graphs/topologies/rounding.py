"""Weights that were rounded, to few digits or to float32, so that their rows do not quite sum to 1.

Dividing each row by its sum would not do: W would cease to be symmetric and to keep the mean, which algorithms rely on.
"""

from __future__ import annotations

from fractions import Fraction

import numpy as np
import scipy

from hvd_gossip.graphs.topologies.base import matrix_from_edges

__all__ = ["undo_rounding"]

DIGITS = range(2, 9)
"""A weight of a single digit is meant as it is, and more digits than these are within the error of float32."""
FLOAT32_ERROR = 5e-7
"""Relative, after a few operations."""
MAX_ERROR = 0.005
"""Of the sum of a row, unless its weights turn out to be fractions."""
MAX_ERROR_OF_FRACTIONS = 0.05
MAX_FRACTIONS = 1_000
MAX_ITERATIONS = 1_000
EXACT = 1e-12


def undo_rounding(matrix: scipy.sparse.sparray, is_complete: np.ndarray) -> scipy.sparse.csr_array | None:
    """Return W with rows that sum to 1, or None if rounding does not explain why they do not.

    Args:
        matrix: the weights, float64 of shape [n, n], finite and not negative.
        is_complete: for each row, whether it has its self-weight; other replicas keep what is missing to 1.

    Example:
        >>> thirds = scipy.sparse.csr_array([[0.333, 0.333, 0.333]] * 3)
        >>> float(undo_rounding(thirds, np.ones(3, dtype=bool))[0, 1])
        0.3333333333333333
    """
    weights = matrix.tocsr().tocoo(copy=True)
    weights.eliminate_zeros()
    excess = _sums(weights, weights.data) - 1
    excess = np.where(is_complete, np.abs(excess), excess)
    if excess.max() > MAX_ERROR_OF_FRACTIONS:
        return None
    errors = _rounding_errors(weights.data)
    if (excess > _sums(weights, errors) + EXACT).any():
        return None
    if (exact := _of_fractions(weights, errors, is_complete)) is not None:
        return exact
    if excess.max() > MAX_ERROR:
        return None
    if (weights != weights.T).nnz == 0:
        return _symmetric(weights)
    return _normalized(weights, errors, is_complete)


def _sums(weights: scipy.sparse.coo_array, values: np.ndarray) -> np.ndarray:
    return np.bincount(weights.row, values, weights.shape[0])


def _rounding_errors(values: np.ndarray) -> np.ndarray:
    """Return half a unit of the last digit of each value, whether decimal places or significant digits were kept."""
    errors = FLOAT32_ERROR * values
    for unit in (1.0, 10 ** (np.floor(np.log10(np.maximum(values, 1e-100))) + 1)):
        for digits in DIGITS:
            if np.allclose(np.round(values / unit, digits), values / unit, rtol=1e-7, atol=0):
                errors = np.maximum(errors, 0.5001 * unit / 10**digits)
                break
    return errors


def _of_fractions(
    weights: scipy.sparse.coo_array, errors: np.ndarray, is_complete: np.ndarray
) -> scipy.sparse.csr_array | None:
    """Return W if its edges have weights such as 1/6, as all rules give them, and the rows then sum to 1."""
    distinct, first, inverse = np.unique(weights.data, return_index=True, return_inverse=True)
    if len(distinct) > MAX_FRACTIONS:
        return None
    values = np.array([_fraction(*pair) for pair in zip(distinct, errors[first], strict=True)])[inverse]
    if (np.abs(_sums(weights, values) - 1) < EXACT).all():
        return scipy.sparse.csr_array((values, (weights.row, weights.col)), shape=weights.shape)
    is_edge = weights.row != weights.col
    if np.isnan(values[is_edge]).any():
        return None
    exact = matrix_from_edges(weights.shape[0], weights.row[is_edge], weights.col[is_edge], values[is_edge])
    fits = np.abs(exact.diagonal() - weights.diagonal()) <= _sums(weights, errors * ~is_edge)
    return exact if fits[is_complete].all() and (exact.data >= 0).all() else None


def _fraction(value: float, error: float) -> float:
    """Return the simple fraction that rounds to a value, or NaN; one with a large denominator would fit by chance."""
    simple = Fraction(value).limit_denominator(int((0.2 / max(error, EXACT)) ** 0.5))
    fractions = (float(simple), 1 / round(1 / max(value, EXACT)))
    return next((fraction for fraction in fractions if abs(fraction - value) <= error), np.nan)


def _symmetric(weights: scipy.sparse.coo_array) -> scipy.sparse.csr_array:
    """Let the self-weights make up for the errors, after scaling all edges alike if there is no room for that."""
    is_edge = weights.row != weights.col
    values = weights.data[is_edge] / max(1.0, _sums(weights, weights.data * is_edge).max())
    return matrix_from_edges(weights.shape[0], weights.row[is_edge], weights.col[is_edge], values)


def _normalized(weights: scipy.sparse.coo_array, errors: np.ndarray, is_complete: np.ndarray) -> scipy.sparse.csr_array:
    """Scale the rows; in turn with the columns (Sinkhorn's iteration), if those sum to 1 up to rounding too."""
    n = weights.shape[0]
    tolerance = np.bincount(weights.col, errors, n) + _sums(weights, errors)
    kept = np.where(is_complete, 0, np.maximum(0, 1 - _sums(weights, weights.data)))
    rows, columns = np.append(weights.row, np.arange(n)), np.append(weights.col, np.arange(n))
    values = np.append(weights.data, kept)
    keeps_mean = (np.abs(np.bincount(columns, values) - 1) <= np.minimum(tolerance, 2 * MAX_ERROR)).all()
    values /= np.bincount(rows, values)[rows]
    for _ in range(MAX_ITERATIONS if keeps_mean else 0):
        sums = np.bincount(columns, values)
        if np.abs(sums - 1).max() < EXACT:
            break
        values /= sums[columns]
        values /= np.bincount(rows, values)[rows]
    return scipy.sparse.csr_array((values, (rows, columns)), shape=(n, n))
