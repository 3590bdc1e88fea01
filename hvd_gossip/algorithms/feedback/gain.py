"""The gain: by how much a local update has to be lengthened to be as long as that of allreduce.

An optimizer such as Adam divides by the size of the local gradient, which holds n times the noise variance of the mean
gradient. The mean of n replicas then moves up to `sqrt(n)` times more slowly than the model of allreduce. For each
tensor, `gain = sqrt(mean_i |g_i|^2 / |mean_i g_i|^2)`, with both terms averaged over time.

If each replica clips its own gradient, the mean of these shrinks as the noise grows, while allreduce's clipped gradient
keeps its length. Averages over time then lag behind. So g stands for the gradient minus the mean momentum there, which
leaves out the large common part of the first steps; the floors of the second moments account for that part.

Longer steps also drive the replicas apart, and a sparse graph cannot always pull them back. On a graph, all gains are
therefore capped. The cap falls while the excess loss is large beside the decrease of the loss in a step, and otherwise
rises. That ratio depends neither on the scale of the loss nor on a constant in it.

Source: Johnson et al., AdaScale SGD: A User-Friendly Algorithm for Distributed Training (2020), arXiv:2007.05105, uses
the same ratio to scale the learning rate of centralized SGD.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np

__all__ = ["PROGRESS_DECAY", "TOLERANCE", "GainCap", "Gains"]

DECAY = 0.99
"""Per step, of the running means."""
POWER_WITH_FLOORS = 1.25
"""The largest gradients of a tensor decide its ratio, and most others are noisier. Where floors of the second moments
hold back the former, the gain is raised to this power to suit the latter."""
CLIPPED_POWER = 1.0
"""While replicas clip their own gradients, the power begins this much higher, and falls as the running means fill. A
power that stayed high would make some models unstable near their highest learning rate."""
TOLERANCE = 1e-4
"""A gain this close to 1 comes from rounding errors, and is not worth a copy of the parameters."""
MAX_EXCESS = 0.3
"""The cap falls while the excess loss is above this fraction of the recent decrease of the loss per step. The fraction
is lower early in training, when the loss falls fastest. Up to twice as much helps some models as much as it hurts
others, and four times as much makes a regression unstable."""
NOISE_DECAY = 0.95
"""Per step, of the estimate of the excess loss's sampling error."""
NOISE_MARGIN = 2
"""An excess loss within this multiple of that error does not lower the cap."""
FIRST_STEPS = 8
"""This many first steps get the whole fraction, because that error is not known yet."""
CAP_FALL = 0.85
CAP_RISE = 1.05
"""Per step. The cap has to fall faster than an unstable direction grows."""
PROGRESS_DECAY = 0.995
"""Per step. The decrease of the loss is summed over about 200 steps, so that gradient noise cannot add up forever."""


@dataclass
class GainCap:
    """The largest gain that a graph allows.

    Attributes:
        value: the cap.
        progress: the recent decrease of the loss.
        noise: the largest recent negative excess loss, which estimates the sampling error.

    Example:
        >>> cap = GainCap()
        >>> cap.update(excess=0.5, decrease=1.0, steps=1, total_steps=100, replicas=16)
        >>> cap.value
        3.4
    """

    value: float = math.inf
    progress: float = 0.0
    noise: float = 0.0

    def update(self, excess: float, decrease: float, steps: int, total_steps: int, replicas: int) -> None:
        """Take a measurement into account.

        Args:
            excess: the excess loss.
            decrease: of the loss of the mean model in that step, to first order.
            steps: the number of steps that the measurement stands for.
            total_steps: the number of steps so far, including the measured one.
            replicas: the number of replicas.
        """
        filled = 1 - PROGRESS_DECAY**total_steps
        summed_steps = filled / (1 - PROGRESS_DECAY)
        if self.progress in (0, math.inf):
            # The earlier steps are unknown after a change of size, and in states of releases without a cap.
            self.progress = summed_steps * decrease
        else:
            self.progress = PROGRESS_DECAY**steps * self.progress + steps * decrease
        self.noise = max(NOISE_DECAY**steps * self.noise, -excess)
        fraction = MAX_EXCESS if total_steps <= FIRST_STEPS else MAX_EXCESS * filled**0.5
        limit = fraction * abs(self.progress) / summed_steps
        factor = CAP_FALL if excess > limit + NOISE_MARGIN * self.noise else CAP_RISE
        highest = replicas**0.5
        self.value = min(max(1.0, min(self.value, highest) * factor**steps), highest)


@dataclass
class Gains:
    """The gain of each parameter of an optimizer, by its position.

    Attributes:
        values: the gains.
        moments: the running means of the local square, of the square of the mean, and of 1, which removes their bias.
        mean: the mean gain of the tensors that were measured last.

    Example:
        >>> gains = Gains()
        >>> gains.update([0, 1], np.array([[1.0, 1.0], [4.0, 1.0]]), [0.0, 0.0], steps=1, replicas=16)
        >>> gains.values
        [1.0, 2.0]
    """

    values: list[float] = field(default_factory=list)
    moments: list[list[float]] = field(default_factory=list)
    mean: float = 1.0

    def extend(self, count: int) -> None:
        """Make room for so many parameters; new ones have a gain of 1."""
        for _ in range(len(self.values), count):
            self.values.append(1.0)
            self.moments.append([0.0, 0.0, 0.0])

    def update(
        self,
        positions: Sequence[int],
        squares: np.ndarray,
        epsilons: Sequence[float],
        steps: int,
        replicas: int,
        has_floors: bool = False,
        is_clipped: bool = False,
        cap: float = math.inf,
    ) -> None:
        """Take a measurement into account.

        Args:
            positions: of the measured tensors, in ascending order.
            squares: for each of them, the mean square per coordinate on a replica and that of the mean; `[tensors, 2]`.
            epsilons: what the optimizer adds to the root of the mean square.
            steps: the number of steps that the measurement stands for.
            replicas: their number.
            has_floors: whether the shared squares have floors.
            is_clipped: whether the replicas clip their own gradients.
            cap: the largest gain.
        """
        self.extend(positions[-1] + 1)
        moments = np.array([self.moments[position] for position in positions])
        measured = np.column_stack([squares, np.ones(len(squares))])
        moments += (1 - DECAY**steps) * (measured - moments)
        local, mean = np.sqrt(moments[:, :2] / moments[:, 2:]).T + epsilons
        ratios = local / np.maximum(mean, 1e-150)
        # Independent noise gives sqrt(n). More is measured only where the gradients of the replicas cancel out.
        powers = POWER_WITH_FLOORS + is_clipped * CLIPPED_POWER * (1 - moments[:, 2]) if has_floors else 1
        gains = np.clip(ratios**powers, 1, min(cap, replicas**0.5))
        gains[gains < 1 + TOLERANCE] = 1
        for position, gain, row in zip(positions, gains.tolist(), moments.tolist(), strict=True):
            self.values[position] = gain
            self.moments[position] = row
        self.mean = float(gains.mean())
