"""The gain for SGD with gradients that are clipped by their norm.

Clipping normalizes too. Allreduce clips the mean gradient, but each replica clips its own, which noise makes longer.
If clipping shrinks the local gradients by a factor c, the mean of them has to be multiplied by
`min(1/c, sqrt(mean_i |g_i|^2 / |mean_i g_i|^2))` to equal the clipped mean gradient.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from hvd_gossip.algorithms.feedback.gain import TOLERANCE

__all__ = ["Clipping", "ClippingDetector"]

DECAY = 0.9
"""Per step, of the running means. Clipping forgets earlier gradients at once, so this only smooths the estimate."""
SAME_NORM = 1e-4
"""Relative difference up to which two norms count as equal."""


@dataclass
class ClippingDetector:
    """Tells clipping from other ways in which a script scales its gradients: it gives the same norm again and again.

    Attributes:
        last_norm: of this replica's gradient in the last measured step.
        threshold: the last norm that occurred twice in a row.

    Example:
        >>> detector = ClippingDetector()
        >>> [detector.shrinkage(before, after) for before, after in [(4, 1), (2, 1), (0.6, 0.6), (5, 1)]]
        [1.0, 0.5, 1.0, 0.2]
    """

    last_norm: float = 0.0
    threshold: float = 0.0

    def shrinkage(self, before: float, after: float) -> float:
        """Return the factor by which a gradient was clipped, given its norm after the backward pass and in the step."""
        if math.isclose(after, self.last_norm, rel_tol=SAME_NORM):
            self.threshold = after
        self.last_norm = after
        is_clipped = 0 < after < before < math.inf and math.isclose(after, self.threshold, rel_tol=SAME_NORM)
        return after / before if is_clipped else 1.0


@dataclass
class Clipping:
    """Running means over all replicas.

    Attributes:
        shrinkage: of c.
        noise: of the ratio of the norms, `sqrt(mean_i |g_i|^2 / |mean_i g_i|^2)`.
    """

    shrinkage: float = 1.0
    noise: float = 1.0

    @property
    def gain(self) -> float:
        """The factor for the clipped gradients; 1 if nothing is clipped."""
        gain = min(1 / self.shrinkage, self.noise)
        return gain if gain >= 1 + TOLERANCE else 1.0

    def update(self, shrinkage: float, squares: np.ndarray, steps: int, replicas: int) -> None:
        """Take a measurement into account.

        Args:
            shrinkage: the mean c of the replicas.
            squares: the mean squared norm of their gradients, and the squared norm of the mean gradient.
            steps: the number of steps that the measurement stands for.
            replicas: their number.
        """
        local, mean = squares.tolist()
        weight = 1 - DECAY**steps
        self.shrinkage += weight * (shrinkage - self.shrinkage)
        if mean:
            self.noise += weight * (min(local / mean, replicas) ** 0.5 - self.noise)
