"""Ranks of implementations by the dispersion of each parameter tensor, and how far the tensors agree on them.

Source: Xie et al., Scaling Up Data Parallelism in Decentralized Deep Learning (2025), arXiv:2509.12213; that rank 1 is
the least dispersed is our reading.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import scipy.stats

__all__ = ["Concordance", "concordance", "ranks"]


class Concordance(NamedTuple):
    """Agreement of several rankings.

    Attributes:
        w: Kendall's coefficient of concordance, from 0 for no agreement to 1 for equal rankings; NaN where there are
            fewer than 3 implementations or 2 tensors, or where all are tied.
        p: probability of at least this agreement by chance.
    """

    w: float
    p: float


def ranks(dispersions: np.ndarray) -> np.ndarray:
    """Return the rank of each implementation, separately for each tensor and all further axes.

    Args:
        dispersions: of shape [implementations, …].

    Returns:
        Ranks of the same shape, 1 for the least dispersed. Equal values share the mean of their ranks, and NaN stays
        NaN.

    Example:
        >>> ranks(np.array([[0.3, 0.1], [0.1, 0.1], [0.2, 0.5]])).tolist()
        [[3.0, 1.5], [1.0, 1.5], [2.0, 3.0]]
    """
    return scipy.stats.rankdata(dispersions, axis=0, nan_policy="omit")


def concordance(ranked: np.ndarray) -> Concordance:
    """Compute Kendall's W, the agreement of m tensors on the ranks of k implementations.

    `W = chi^2/(m (k - 1))`, with Friedman's chi^2 corrected for ties.

    Args:
        ranked: ranks or dispersions of shape [k, m]; tensors with a value that is not finite are left out.

    Example:
        >>> concordance(np.array([[1.0, 1.0, 1.0], [2.0, 2.0, 2.0], [3.0, 3.0, 3.0]])).w
        1.0

    Source: Kendall and Babington Smith, The Problem of m Rankings (1939), doi:10.1214/aoms/1177732186.
    """
    complete = ranked[:, np.isfinite(ranked).all(axis=0)]
    implementations, tensors = complete.shape
    if implementations < 3 or tensors < 2 or (complete == complete[0]).all():
        return Concordance(np.nan, np.nan)
    statistic, p = scipy.stats.friedmanchisquare(*complete)
    return Concordance(float(statistic) / (tensors * (implementations - 1)), float(p))
