"""The training losses of the steps of an epoch."""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor

__all__ = ["StepLosses"]

FIRST_CAPACITY = 64


class StepLosses:
    """The loss of each step, or of each replica in each step, in one growing tensor.

    A list of tensors would make a long epoch take gigabytes: each small allocation that outlives its step keeps the C
    library from reusing the memory of a whole batch.

    Example:
        >>> losses = StepLosses(torch.arange(100.0))
        >>> len(losses), losses.tensor()[-2:].tolist()
        (100, [98.0, 99.0])
    """

    def __init__(self, losses: Iterable[Tensor] = ()) -> None:
        self._buffer = torch.empty(0)
        self._count = 0
        for loss in losses:
            self.append(loss)

    def __len__(self) -> int:
        return self._count

    def append(self, loss: Tensor) -> None:
        """Add the loss of a step, without waiting for its device."""
        if not self._count:
            self._buffer = loss.new_empty((FIRST_CAPACITY, *loss.shape))
        elif self._count == len(self._buffer):
            self._buffer = torch.cat([self._buffer, torch.empty_like(self._buffer)])
        self._buffer[self._count] = loss.detach()
        self._count += 1

    def tensor(self) -> Tensor:
        """Return the losses so far, with the steps as the first dimension."""
        return self._buffer[: self._count]

    def as_list(self) -> list[Tensor]:
        """Return a tensor for each step, as checkpoints store them."""
        return list(self.tensor().clone())
