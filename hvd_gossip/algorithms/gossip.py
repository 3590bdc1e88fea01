"""Gossip with late steps: the mean gradient, one step late where that is safe.

All replicas hold the same *common model* x and optimizer state, which only the optimizer changes, with the mean
gradient. In a *late* step, that mean travels during the next computation, and each replica *looks ahead* meanwhile:

`y_i = step(x, g_i)`,  and once the mean has arrived,  `x <- step(x, mean_i g_i)`

The next gradient is computed at y_i. A *blocking* step waits for its mean, and so is the step of allreduce.

Along sharp directions of the loss, the distance between y_i and x grows in each late step. So late steps begin like
TCP's slow start: a blocking step ends each *run* of late ones, and runs get longer only while the *excess loss*
`mean_i <g_i, y_i - x> / 2` is a small part of the *predicted decrease* `mean_i <g_i, x - y_i>` of the step that has led
to y_i. That ratio depends neither on the scale of the loss nor on a constant in it.

Memory: late steps add two copies of the model to that of the 4-bit mean, for the common model and its gradient.
Communication: that of the 4-bit mean.

Related work: Chen et al., SAPipe: Staleness-Aware Pipeline for Data Parallel DNN Training (NeurIPS 2022).
"""

from __future__ import annotations

import math
import sys
from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple

from hvd_gossip.algorithms.allreduce import MeanGradients
from hvd_gossip.algorithms.base import Algorithm
from hvd_gossip.algorithms.requirements import Capabilities
from hvd_gossip.utils.option_checks import check_flag, check_number

__all__ = ["STATE_FORMAT", "Delays", "Excess", "Gossip", "has_equal_replicas"]

STATE_FORMAT = 2
FIRST_PAUSE = 50
"""The first steps block. Late ones would harm Adam there, and the excess loss would not show it."""
SHORT_PAUSE = 4
"""The number of steps that block after anything irregular."""
LAST_STEPS = 2
"""A loop counts as plain if it is only so many steps from a late one."""
PAUSE_GROWTH = 4
"""The pause grows by this factor whenever a loop that was plain ceases to be."""
PAUSE_PER_RATIO = 48
"""If the first step of a run exceeds the limit, this many steps block for each multiple of the limit. Such a trial
disturbs the model and saves almost no time."""
GROWING_RATIO = 0.7
"""Runs get longer only below this fraction of the limit."""
LIMIT_PER_TOLERANCE = 5.0
"""The excess loss of a late step lasts only for that step, so it may be a multiple of the tolerance."""


class Gossip(MeanGradients):
    """The mean gradient, which may arrive one step late.

    Args:
        tolerance: The acceptable excess loss, relative to the progress of a step. With a larger value, more steps are
            late.
        delay: Whether steps may be late. By default they may on several nodes, with 4 bits or with `overlap`.

    Raises:
        ValueError: If an option is out of range.
    """

    name = "gossip"
    capabilities = Capabilities(overlaps_forward=True)

    def __init__(self, tolerance: float = 0.015, delay: bool | None = None) -> None:
        self.tolerance = check_number("tolerance", tolerance, lambda t: t > 0, "a number above 0", algorithm=self.name)
        self.delay = None if delay is None else check_flag("delay", delay, algorithm=self.name)


def has_equal_replicas(algorithm: Algorithm) -> bool:
    """Return whether an algorithm promises that all replicas are equal after each step."""
    return algorithm.centralized and not isinstance(algorithm, Gossip)


class Excess(NamedTuple):
    """A measurement of the excess loss.

    Attributes:
        run: The number of late steps just before the gradient was computed.
        value: The excess loss.
        decrease: The decrease of the loss that the last of these steps has predicted.
    """

    run: int
    value: float
    decrease: float


@dataclass
class Delays:
    """Decides which steps are late. It is the same on all ranks, and scripts read it as `optimizer.gossip.feedback`.

    Attributes:
        pause: The number of steps until one may be late again.
        run: The number of late steps since the last blocking one.
        max_run: The most steps that may be late in a row.
        steps: The number of steps so far.
        plain_steps: The pause after a step in which the script was not a plain loop.
        excess_loss: The latest measurement.
        counted_steps: The number of steps since the last summary.
        late_steps: How many of them were late.
        excess_sum: The sum of their excess losses.

    Example:
        >>> delays = Delays(pause=0)
        >>> delays.count_step(is_late=True)
        >>> delays.allows_late_step
        False
        >>> delays.observe(Excess(run=1, value=0.001, decrease=0.1), tolerance=0.015)
        >>> delays.allows_late_step
        True
    """

    gain: ClassVar[float] = 1.0

    pause: int = FIRST_PAUSE
    run: int = 0
    max_run: int = 1
    steps: int = 0
    plain_steps: int = SHORT_PAUSE
    excess_loss: float = 0.0
    counted_steps: int = 0
    late_steps: int = 0
    excess_sum: float = 0.0

    @property
    def allows_late_step(self) -> bool:
        """Whether the next step may be late."""
        return not self.pause and self.run < self.max_run

    @property
    def is_delayed(self) -> bool:
        """Whether the last step was late."""
        return self.run > 0

    @property
    def defers_mean(self) -> bool:
        """Whether each replica keeps its own gradient until the next step, because that or the last one is late."""
        return self.is_delayed or self.allows_late_step

    def count_step(self, is_late: bool) -> None:
        """Advance to the next step."""
        self.run = self.run + 1 if is_late else 0
        self.pause = max(0, self.pause - 1)
        self.steps += 1
        self.counted_steps += 1
        self.late_steps += is_late

    def observe(self, excess: Excess, tolerance: float) -> None:
        """Allow longer runs if the excess loss was small, and shorten them if it was large."""
        ratio = math.inf
        if math.isfinite(excess.value + excess.decrease):
            self.excess_loss = excess.value
            self.excess_sum += excess.value
            limit = LIMIT_PER_TOLERANCE * tolerance * abs(excess.decrease)
            # On non-IID data each replica fits its own shard, which makes the excess loss negative.
            ratio = abs(excess.value) / limit if limit else math.inf
        if ratio > 1:
            self.max_run = max(1, min(self.max_run, excess.run // 2))
            if excess.run == 1:
                # Training changes fastest in the beginning, so an early failure says little about later steps.
                self.pause = max(self.pause, int(min(PAUSE_PER_RATIO * ratio, self.steps)))
        elif ratio < GROWING_RATIO and excess.run >= self.max_run:
            self.max_run = excess.run + 1 + excess.run // 2

    def interrupt(self) -> None:
        """Block for a while, and then begin again with short runs."""
        self.pause = max(self.pause, SHORT_PAUSE)
        self.max_run = 1

    def wait_for_plain_loop(self) -> None:
        """Block until the script has been a plain loop for a while. That takes longer each time."""
        if self.pause < LAST_STEPS:
            self.plain_steps *= PAUSE_GROWTH
        self.pause = max(self.pause, self.plain_steps)
        self.max_run = 1

    def skip_slow_start(self) -> None:
        """Let the next steps be late until the excess loss forbids it. This is for timings, and can harm a model."""
        self.pause = 0
        self.max_run = sys.maxsize

    def summary(self) -> dict[str, Any]:
        """Return the means over the steps since the last call, as entries of a record."""
        steps = self.counted_steps
        entries = {"excess_loss": self.excess_sum / steps, "delayed_part": self.late_steps / steps} if steps else {}
        self.counted_steps = 0
        self.late_steps = 0
        self.excess_sum = 0.0
        return entries
