"""Notices whether a script has edited tensors, by comparing *fingerprints* of their values."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from torch import Tensor

from hvd_gossip.compression.fingerprints import Fingerprints, read_fingerprints, take_fingerprints

__all__ = ["CHECKED_EVERY", "WatchedGradients", "is_checked"]

CHECKED_EVERY = 64


def is_checked(step: int) -> bool:
    """Return whether a step compares values, to find the writes that PyTorch's version counters miss.

    This is the schedule of the checks whose only outcome is an error or a repair. It is densest in the first steps.
    """
    return step.bit_count() <= 1 or step % CHECKED_EVERY == 0


class WatchedGradients:
    """Tells whether the gradients of some parameters have changed. Parameters are identified by their indices.

    Attributes:
        compares: False if no gradient is ever edited, which saves two passes and a wait for a GPU.
    """

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        self.compares = True
        self.clear()

    def add(self, indices: Iterable[int]) -> None:
        """Remember the gradients that are not watched yet as they are now, without waiting for a GPU."""
        new = {index: None for index in indices if index not in self.indices}
        self.indices |= new
        if new and self.compares:
            self._fingerprints.append(self._take(new))

    def have_changed(self) -> bool:
        """Return whether a gradient has changed since it was added. The host waits once for each GPU."""
        if not self._fingerprints:
            return False
        numbers = read_fingerprints(*self._fingerprints, self._take(self.indices))
        return numbers[: len(self.indices)] != numbers[len(self.indices) :]

    def _take(self, indices: Iterable[int]) -> Fingerprints:
        return take_fingerprints([self._parameters[index].grad for index in indices])

    def clear(self) -> None:
        """Forget the gradients."""
        self.indices: dict[int, None] = {}
        self._fingerprints: list[Fingerprints] = []
