"""Four measures of statistical dispersion across replicas, for example of the norms of one parameter tensor.

Each measure reduces one axis, that of the replicas. It is 0 where all replicas are equal and does not depend on their
order; all but the index of dispersion are independent of the unit. Where the mean is 0, the result is 0 if all values
are equal and infinite otherwise. A value that is not finite makes the result NaN. All computations are in float64.

Source: Xie et al., Scaling Up Data Parallelism in Decentralized Deep Learning (2025), arXiv:2509.12213, which ranks
implementations by these measures; the formulas are our reading.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
from numpy.typing import ArrayLike

__all__ = ["MEASURES", "coefficient_of_variation", "gini", "index_of_dispersion", "quartile_coefficient"]


def gini(values: ArrayLike, axis: int = -1) -> np.ndarray:
    r"""Return the Gini coefficient: half of the mean absolute difference between two replicas, divided by the mean.

    `G = sum_ij |v_i - v_j| / (2 n^2 |mean|)`, from 0 to 1 - 1/n for values of one sign. It is computed from the order
    statistics, which takes O(n log n) operations.

    Args:
        values: array with n >= 1 replicas along `axis`, in any unit.
        axis: the axis of the replicas, which is removed.

    Returns:
        The coefficients, of the shape of `values` without `axis`.

    Raises:
        ValueError: there are no replicas.

    Example:
        >>> float(gini([1, 1, 1, 5]))
        0.375

    Source: Gini, Variabilità e mutabilità (1912).
    """
    deviations, mean = centered(values, axis)
    n = deviations.shape[-1]
    ranks = 2.0 * np.arange(1, n + 1) - n - 1
    return quotient(np.sort(deviations, axis=-1) @ ranks / n**2, np.abs(mean))


def coefficient_of_variation(values: ArrayLike, axis: int = -1) -> np.ndarray:
    r"""Return the standard deviation divided by the mean: `s/|mean|`, with `s^2 = (1/n) sum_i (v_i - mean)^2`.

    Args:
        values: array with n >= 1 replicas along `axis`, in any unit.
        axis: the axis of the replicas, which is removed.

    Returns:
        The coefficients, of the shape of `values` without `axis`.

    Raises:
        ValueError: there are no replicas.

    Example:
        >>> float(coefficient_of_variation([1, 3]))
        0.5

    Source: Pearson, Mathematical Contributions to the Theory of Evolution III (1896), doi:10.1098/rsta.1896.0007.
    """
    deviations, mean = centered(values, axis)
    return quotient(standard_deviation(deviations), np.abs(mean))


def index_of_dispersion(values: ArrayLike, axis: int = -1) -> np.ndarray:
    r"""Return the variance divided by the mean: `s^2/|mean|`, with `s^2 = (1/n) sum_i (v_i - mean)^2`.

    Args:
        values: array with n >= 1 replicas along `axis`.
        axis: the axis of the replicas, which is removed.

    Returns:
        The indices, of the shape of `values` without `axis`, in the unit of the values.

    Raises:
        ValueError: there are no replicas.

    Example:
        >>> float(index_of_dispersion([1, 3]))
        0.5

    Source: Fano, Ionization Yield of Radiations II (1947), doi:10.1103/PhysRev.72.26.
    """
    deviations, mean = centered(values, axis)
    return quotient(standard_deviation(deviations) ** 2, np.abs(mean))


def quartile_coefficient(values: ArrayLike, axis: int = -1) -> np.ndarray:
    r"""Return the quartile coefficient of dispersion, `(Q3 - Q1)/|Q3 + Q1|`, which a single outlier does not change.

    Quartiles are interpolated linearly between order statistics, as `numpy.quantile` does.

    Args:
        values: array with n >= 1 replicas along `axis`, in any unit.
        axis: the axis of the replicas, which is removed.

    Returns:
        The coefficients, of the shape of `values` without `axis`.

    Raises:
        ValueError: there are no replicas.

    Example:
        >>> float(quartile_coefficient([1, 2, 3, 4, 5]))
        0.3333333333333333

    Source: Bonett, Confidence interval for a coefficient of quartile variation (2006), doi:10.1016/j.csda.2004.08.011.
    """
    deviations, mean = centered(values, axis)
    low, high = np.quantile(deviations, [0.25, 0.75], axis=-1)
    return quotient(high - low, np.abs(low + high + 2 * mean))


MEASURES: dict[str, Callable[[ArrayLike, int], np.ndarray]] = {
    "gini": gini,
    "coefficient_of_variation": coefficient_of_variation,
    "index_of_dispersion": index_of_dispersion,
    "quartile_coefficient": quartile_coefficient,
}
"""The measures by name; each takes values and an axis."""


def centered(values: ArrayLike, axis: int) -> tuple[np.ndarray, np.ndarray]:
    """Return `values - mean` with the replicas along the last axis, and the mean; NaN where a value is not finite."""
    v = np.moveaxis(np.asarray(values, dtype=np.float64), axis, -1)
    if not v.shape[-1]:
        raise ValueError(
            f"expected at least one replica along axis {axis}, but got values of shape {np.shape(values)}."
        )
    finite = np.isfinite(v).all(axis=-1, keepdims=True)
    v = np.where(finite, v, np.nan)
    # Differences from the first replica are exact near consensus, where a plain mean would round them away.
    first = v[..., :1]
    mean = first + (v - first).mean(axis=-1, keepdims=True)
    return v - mean, mean[..., 0]


def standard_deviation(deviations: np.ndarray) -> np.ndarray:
    """Return the standard deviation of centered values; scaling keeps squares from overflowing."""
    largest = np.abs(deviations).max(axis=-1, keepdims=True)
    scale = np.where(largest > 0, largest, 1.0)
    return scale[..., 0] * np.sqrt(np.square(deviations / scale).mean(axis=-1))


def quotient(numerator: np.ndarray, denominator: np.ndarray) -> np.ndarray:
    """Return `numerator/denominator`, where 0/0 is 0 and a/0 is infinite."""
    with np.errstate(divide="ignore", invalid="ignore"):
        return np.where(numerator == 0, 0.0, np.divide(numerator, denominator))
