"""Drift: whether the updates of a replica keep differing from the mean update in the same direction."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor

__all__ = ["Drift"]

SAMPLES = 1021
"""Values of each buffer that are looked at; a prime, so that they do not lie in a few columns of the matrices."""


class Drift:
    """Adds up the updates of some values over windows of steps, and compares each window with the last but one.

    Momentum makes two windows that follow each other alike, whatever the data.

    Example:
        >>> drift = Drift()
        >>> [drift.correlation(torch.tensor(deviation)) for deviation in ([1.0, 0], [0, 1.0], [2.0, 0], [1.0, 0])]
        [None, None, 1.0, 0.0]
    """

    def __init__(self) -> None:
        self._start: Tensor | None = None
        self._places: list[Tensor] = []
        self._deviations: deque[Tensor] = deque(maxlen=3)

    def _sample(self, x: Sequence[Tensor]) -> Tensor:
        if not self._places:
            counts = [min(SAMPLES, len(buffer)) for buffer in x]
            self._places = [
                torch.arange(k, device=b.device) * len(b) // max(1, k) for b, k in zip(x, counts, strict=True)
            ]
        return torch.cat(
            [b.index_select(0, places).real.cpu() for b, places in zip(x, self._places, strict=True)]
        ).double()

    @contextmanager
    def left_out(self, x: Sequence[Tensor]) -> Iterator[None]:
        """Let what happens to x inside not count as an update."""
        before = self._sample(x)
        yield
        self._start = self._sample(x) + (0 if self._start is None else self._start - before)

    def updates(self, x: Sequence[Tensor]) -> Tensor:
        """End a window, and return the sum of its updates."""
        start, self._start = self._start, self._sample(x)
        return self._start - (self._start if start is None else start)

    def correlation(self, deviation: Tensor) -> float | None:
        """Return the cosine of a window's updates less their mean over replicas, and those of the last but one."""
        self._deviations.append(deviation)
        if len(self._deviations) < 3:
            return None
        return float(
            (deviation @ self._deviations[0] / (deviation.norm() * self._deviations[0].norm())).nan_to_num(0, 0, 0)
        )
