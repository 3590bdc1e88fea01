"""The quantities that an algorithm records in its steps, and their means in the record of an epoch."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from numbers import Real

import torch
from torch import Tensor

__all__ = ["PREFIX", "Quantities", "quantity_entries"]

PREFIX = "method/"
"""The beginning of a quantity's name in records."""

type Sums = tuple[str, list[int], list[float], int]
"""A name, some replicas, the sum of each one's values, and the number of values in each sum."""


class Quantities:
    """Adds up what the replicas of this process record, without waiting for a GPU.

    Example:
        >>> quantities = Quantities()
        >>> quantities.add("clipped", torch.tensor([[True, False], [True, True]]), replicas=(0, 1))
        >>> quantity_entries(quantities.state_dict())
        {'method/clipped': 0.75}
    """

    def __init__(self) -> None:
        self._sums: dict[tuple[str, tuple[int, ...]], tuple[Tensor, int]] = {}

    def add(self, name: str, value: Tensor | float, replicas: tuple[int, ...]) -> None:
        """Add the mean of each replica's row. A value without such rows counts for all replicas.

        Raises:
            ValueError: the name is not a line of text, or the value is not real.
        """
        if not isinstance(name, str) or not name.strip() or not name.isprintable():
            raise ValueError(f"local.record needs a name such as 'clipped fraction', but got {name!r}.")
        if isinstance(value, Real):
            value = torch.tensor(float(value), dtype=torch.float64, device="cpu")
        if not isinstance(value, Tensor) or value.is_complex():
            kind = getattr(value, "dtype", type(value).__name__)
            raise ValueError(f"local.record({name!r}, …) needs a real number or tensor, but got {kind}.")
        if not value.numel():
            return
        rows = len(replicas) if value.shape[:1] == (len(replicas),) else 1
        sums = value.detach().reshape(rows, -1).mean(dim=1, dtype=torch.float64).expand(len(replicas))
        count = 0
        if (name, replicas) in self._sums:
            earlier, count = self._sums[name, replicas]
            sums = sums + earlier.to(sums.device)
        self._sums[name, replicas] = (sums, count + 1)

    def clear(self) -> None:
        """Forget all values."""
        self._sums = {}

    def state_dict(self) -> list[Sums]:
        """Return the sums so far as plain values."""
        return [(name, list(replicas), sums.tolist(), count) for (name, replicas), (sums, count) in self._sums.items()]

    def load_state_dict(self, state: Sequence[Sums]) -> None:
        """Continue where `state_dict` was taken."""
        self.clear()
        for name, replicas, sums, count in state:
            self._sums[name, tuple(replicas)] = (torch.tensor(sums, dtype=torch.float64, device="cpu"), count)


def quantity_entries(parts: Iterable[Sums], unscored: Collection[int] = ()) -> dict[str, float]:
    """Return the mean of each quantity over all steps and scored replicas, as entries of a record."""
    totals: dict[str, float] = defaultdict(float)
    counts: dict[str, int] = defaultdict(int)
    for name, replicas, sums, count in parts:
        for replica, total in zip(replicas, sums, strict=True):
            if replica not in unscored:
                totals[name] += total
                counts[name] += count
    return {PREFIX + name: totals[name] / counts[name] for name in sorted(totals)}
