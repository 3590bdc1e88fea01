"""Paced steps: a small model on a CPU takes as long as a large one on a GPU, and leaves its host just as idle."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from functools import partial

from torch import nn

from hvd_gossip.graphs.analysis.step_time import FORWARD_PART
from hvd_gossip.sim.compute_times import ComputeTimes

__all__ = ["FIXED_PART", "Pacer", "paced_times"]

FIXED_PART = 0.1
"""The part of a step that does not depend on the size of its batch."""
MIN_SLEEP_PART = 0.05
"""Sleeps below this part of a step are added to the next one, since every wake-up takes a core from the other ranks."""


def paced_times(seconds: float, spread: float, slow_rank: float, seed: int, size: int) -> ComputeTimes:
    """Return the log-normal lengths of all ranks' steps, which depend on the seed and not on the method.

    Args:
        seconds: the mean length.
        spread: the standard deviation as a fraction of the mean.
        slow_rank: the steps of rank 0 are this many times as long.
        seed: of the random lengths.
        size: the number of ranks.

    Example:
        >>> paced_times(0.25, spread=0.0, slow_rank=2.0, seed=1, size=3)(step=0).tolist()
        [0.5, 0.25, 0.25]
    """
    sigma = math.sqrt(math.log1p(spread**2))
    return ComputeTimes(size, f"lognormal:mean={seconds},sigma={sigma}", [f"slow:rank=0,factor={slow_rank}"], seed)


class Pacer:
    """Pads the forward and backward passes of a model with sleep, so that together they take a given time.

    Each layer gets a share of the time in proportion to its parameters. Gradients therefore become ready one after the
    other, and a method can send the first ones while the others are computed. The processor time of the passes counts
    toward their length, but time in which a method blocks does not. The optimizer's step is not padded.

    Args:
        model: gets hooks. Create the pacer before the hooks of a method are added.
        lengths: the seconds of each step.
    """

    def __init__(self, model: nn.Module, lengths: Iterator[float]) -> None:
        self._lengths = lengths
        self._length = 0.0
        self._unspent = 0.0
        self._owed = 0.0
        self._processor_time = 0.0
        trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
        total = sum(parameter.numel() for parameter in trained)
        self._missing = self._trained = len(trained)
        for module in model.modules():
            if own := sum(parameter.numel() for parameter in module.parameters(False) if parameter.requires_grad):
                module.register_forward_hook(partial(self._after_layer, own / total))
        model.register_forward_hook(partial(self._after_layer, 1.0))
        for parameter in trained:
            parameter.register_hook(partial(self._before_gradient, parameter.numel() / total))

    def begin_step(self) -> None:
        """Draw the length of the next step, and start its clock."""
        # Parameters that had no gradient in the last step have not slept for their share.
        self._owed = self._unspent * self._length
        self._length = next(self._lengths)
        self._unspent = 1.0
        self._missing = self._trained
        self._processor_time = time.thread_time()

    def resize(self, factor: float) -> None:
        """Adapt the length of this step to a batch of so many times the usual size."""
        self._length *= FIXED_PART + (1 - FIXED_PART) * factor

    def _after_layer(self, share: float, *_: object) -> None:
        # A layer may run twice, or not as a module at all. The model's own hook takes what is left of the pass.
        left = max(0.0, self._unspent - (1 - FORWARD_PART))
        self._spend(min(FORWARD_PART * share, left))

    def _before_gradient(self, share: float, _: object) -> None:
        self._missing -= 1
        self._spend((1 - FORWARD_PART) * share, is_last=not self._missing)

    def _spend(self, part: float, is_last: bool = False) -> None:
        """Let a part of the step pass."""
        self._unspent -= part
        now = time.thread_time()
        self._owed += part * self._length - (now - self._processor_time)
        self._processor_time = now
        if self._owed > (0 if is_last else MIN_SLEEP_PART * self._length):
            begin = time.perf_counter()
            time.sleep(self._owed)
            # A rank that had to wait for a core after its sleep makes up for that in the next one.
            self._owed -= time.perf_counter() - begin
            self._processor_time = time.thread_time()
