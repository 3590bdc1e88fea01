"""The training losses of the steps of an epoch."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

__all__ = ["Losses", "StepLosses"]

FIRST_CAPACITY = 64


class Losses(NamedTuple):
    """The losses of some steps.

    Attributes:
        values: The mean loss of each batch. It means nothing for a batch without labels.
        densities: The labels per sample of each batch, in main memory.
    """

    values: Tensor
    densities: Tensor

    @property
    def has_labels(self) -> Tensor:
        """Whether each step counts."""
        return (self.densities > 0).to(self.values.device)

    def where(self, mask: Tensor) -> Losses:
        """Return some of the steps."""
        return Losses(self.values[mask], self.densities[mask.cpu()])

    def labeled(self) -> Losses:
        """Return the steps that count."""
        return self.where(self.has_labels)

    def mean(self) -> float:
        """Return the mean over the labels of steps that all have some."""
        weights = self.densities / self.densities.mean()
        return float((self.values * weights.to(self.values)).mean())


class StepLosses:
    """The loss of each step, or of each replica in each step, in one growing tensor.

    A list of tensors would make a long epoch take gigabytes: each small allocation that outlives its step keeps the C
    library from reusing the memory of a whole batch.

    Example:
        >>> losses = StepLosses()
        >>> for value, density in (1.0, 3), (torch.nan, 0), (5.0, 1):
        ...     losses.append(torch.tensor(value), density)
        >>> len(losses), losses.all().labeled().mean()
        (3, 2.0)
    """

    def __init__(self, losses: Losses | None = None) -> None:
        self._values = losses.values if losses else torch.empty(0)
        self._densities = losses.densities if losses else torch.empty(0, device="cpu")
        self._count = len(self._values)

    def __len__(self) -> int:
        return self._count

    def append(self, loss: Tensor, density: float | Sequence[float]) -> None:
        """Add the loss of a step, without waiting for its device."""
        if not self._count:
            self._values = loss.new_empty((FIRST_CAPACITY, *loss.shape))
            self._densities = torch.empty(self._values.shape, dtype=torch.float32, device="cpu")
        elif self._count == len(self._values):
            self._values = torch.cat([self._values, torch.empty_like(self._values)])
            self._densities = torch.cat([self._densities, torch.empty_like(self._densities)])
        self._values[self._count] = loss.detach()
        self._densities.numpy()[self._count] = density
        self._count += 1

    def all(self) -> Losses:
        """Return the losses so far, with the steps as the first dimension."""
        return Losses(self._values[: self._count], self._densities[: self._count])

    def of_replicas(self, replicas: int | list[int], steps: int | None = None) -> Losses:
        """Return the first steps of one simulated replica, or of several."""
        values, densities = self.all()
        if not self._count:
            return Losses(values, densities)
        return Losses(values[:steps, replicas], densities[:steps, replicas])

    def state_dict(self) -> dict[str, Tensor]:
        """Return copies of the losses so far."""
        return {name: tensor.clone() for name, tensor in self.all()._asdict().items()}

    @classmethod
    def from_state(cls, state: Mapping[str, Tensor], device: torch.device) -> StepLosses:
        """Continue where `state_dict` was taken."""
        return cls(Losses(state["values"].to(device), state["densities"].cpu()))
