"""Statistics of all replicas, estimated from a few coordinates of each parameter.

A replica contributes one short vector. The mean of these vectors over all replicas gives every estimate.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

import numpy as np
from torch import Tensor

from hvd_gossip.graphs.seeds import hash64
from hvd_gossip.mixing.kernels.updates import Coordinates

__all__ = ["Estimates", "Sampler", "real_length", "sampler"]

MIN_SAMPLES = 32
"""Coordinates of a tensor, unless it has fewer."""
MAX_PARAMETER = 1e18
"""Larger parameters, such as masked logits, count as zero, since their sums and squares would overflow."""
MIN_SHRINKAGE = 1e-6
"""Smaller factors of clipping are lost to rounding."""
SAMPLED_PART, MAX_SAMPLES = 1 / 512, 16_384
"""A larger tensor gives this part of its coordinates, or less if the model would give more than so many."""


class Estimates(NamedTuple):
    """What one measurement shows, with g the gradient, u the update and x the parameters of a replica.

    Attributes:
        gradients: for each tensor, the mean square of g and that of mean g, per coordinate; `[tensors, 2]`.
        deviations: the same for the difference of g from the mean momentum, or for g if that was not sampled.
        updates: the same for u.
        excess: `mean_i <g_i, x_i - mean x> / 2`, which is `mean_i f(x_i) - f(mean x)` for a quadratic loss f.
        decrease: `-<mean g, mean u>`, the decrease of the loss of the mean model to first order.
        shrinkage: the mean factor by which the gradients were clipped.
    """

    gradients: np.ndarray
    deviations: np.ndarray
    updates: np.ndarray
    excess: float
    decrease: float
    shrinkage: float


@lru_cache(maxsize=16)
def sampler(lengths: tuple[int, ...]) -> Sampler:
    """Return the sampler for tensors of these lengths."""
    return Sampler(lengths)


class Sampler:
    """Takes evenly spaced coordinates from a random start in each tensor; all ranks take the same ones.

    Args:
        lengths: the number of real values in each tensor of a replica, at least 1.

    Attributes:
        length: of the vector that a replica contributes.
    """

    def __init__(self, lengths: Sequence[int]) -> None:
        part = min(SAMPLED_PART, MAX_SAMPLES / max(1, sum(lengths)))
        counts = [min(length, max(MIN_SAMPLES, int(part * length))) for length in lengths]
        self._strides = np.array(list(map(coprime_stride, lengths, counts)), np.int64)
        self._counts = np.array(counts, np.int64)
        spans = (self._counts - 1) * self._strides + 1
        self._choices = (np.array(lengths) - spans + 1).astype(np.uint64)
        self._firsts = np.cumsum(self._counts) - self._counts
        # Each sampled coordinate stands for this many of its tensor.
        self._weights = np.repeat(np.array(lengths) / self._counts, self._counts)
        self.length = 3 * len(self._weights) + 2 * len(lengths) + 3

    def coordinates(self, seed: int) -> Coordinates:
        """Return the coordinates of each tensor in the measurement of this number."""
        keys = np.arange(len(self._counts), dtype=np.uint64) + np.uint64(seed << 24)
        starts = (hash64(keys) % self._choices).astype(np.int64)
        return Coordinates(starts, self._strides, self._counts)

    def spread(self, numbers: Sequence[float]) -> np.ndarray:
        """Return a number of each tensor, repeated for each of its samples."""
        return np.repeat(numbers, self._counts)

    def contribution(self, g: np.ndarray, x: np.ndarray, updated: np.ndarray, shrinkage: float = 1.0) -> np.ndarray:
        """Return the sum of the vectors that some replicas contribute.

        Args:
            g: the sampled gradients, `[replicas, samples]`.
            x: the parameters at which they were computed.
            updated: the parameters after the local update.
            shrinkage: the factor by which the gradients were clipped.
        """
        is_masked = np.abs(x) > MAX_PARAMETER
        x = np.where(is_masked, 0, x)
        updated = np.where(is_masked, 0, updated)
        with np.errstate(all="ignore"):
            u = updated - x
            squares = [np.add.reduceat(np.square(values), self._firsts, axis=1) for values in (g, u)]
            product = (g * x @ self._weights)[:, None]
            has_data = g.any(axis=1, keepdims=True)
            clipped = np.full_like(product, 1 - shrinkage)
            rows = np.concatenate([g, u, x, *squares, product, has_data, clipped], axis=1, dtype=x.dtype)
            return rows.sum(axis=0, dtype=np.float64).astype(x.dtype)

    def estimates(self, mean: np.ndarray, has_momenta: bool = False) -> Estimates | None:
        """Return the estimates from the mean contribution of all replicas, or None if that is not finite.

        The sampled momenta may follow at the end of a contribution. Stored ones may end with a loss, which is ignored.
        """
        if not np.isfinite(mean).all():
            return None
        length = 3 * len(self._weights)
        end = self.length + has_momenta * len(self._weights)
        values = mean.astype(np.float64)
        mean = values[: self.length]
        momenta = values[self.length : end]
        g, u, x = mean[:length].reshape(3, -1)
        g_squares, u_squares = mean[length:-3].reshape(2, -1)
        product, has_data, clipped = mean[-3:].tolist()
        shrinkage = max(1 - clipped, MIN_SHRINKAGE)
        # Replicas without a batch would make changes of the loss look smaller than they are.
        unit = has_data or 1.0
        gradients = deviations = self._mean_squares(g_squares, g)
        if has_momenta:
            # The variance between the replicas stays the same.
            deviations = self._mean_squares(np.zeros_like(g_squares), g - momenta)
            local, of_mean = gradients.T
            variance = np.maximum(local - of_mean, 0)
            of_momenta = deviations[:, 1]
            deviations[:, 0] = of_momenta + variance
        return Estimates(
            gradients=gradients,
            deviations=deviations,
            updates=self._mean_squares(u_squares, u),
            excess=float(product - g * x @ self._weights) / 2 / unit,
            decrease=-float(g * u @ self._weights) / unit,
            shrinkage=shrinkage,
        )

    def _mean_squares(self, local: np.ndarray, mean: np.ndarray) -> np.ndarray:
        squares = np.square(mean)
        sums = np.add.reduceat(squares, self._firsts)
        means = np.array([local, sums]) / self._counts
        return means.T.copy()


def coprime_stride(length: int, count: int) -> int:
    """Return the largest stride for so many coordinates that does not stay in a few columns of a matrix.

    Example:
        >>> coprime_stride(32 * 32, 32)
        31
    """
    return next(stride for stride in range(length // count, 0, -1) if math.gcd(stride, length) == 1)


def real_length(tensor: Tensor) -> int:
    """Return the number of real values in a tensor."""
    return tensor.numel() * (2 if tensor.is_complex() else 1)
