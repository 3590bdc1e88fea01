"""Arithmetic with learning rates, which are numbers or vectors and may be 0."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

__all__ = ["divide_by_rate", "max_rate", "rates_by_parameter"]


def rates_by_parameter(optimizer: torch.optim.Optimizer) -> dict[int, float]:
    """Return the learning rates by the ids of the parameters.

    Raises:
        ValueError: a parameter group has none.
    """
    if any(group.get("lr") is None for group in optimizer.param_groups):
        raise ValueError(
            f"This algorithm needs the learning rate, but a parameter group of {type(optimizer).__name__} has none. "
            "Set lr, or use another algorithm."
        )
    return {id(p): float(group["lr"]) for group in optimizer.param_groups for p in group["params"]}


def divide_by_rate(values: Tensor, rate: float | Tensor, default: Tensor) -> Tensor:
    """Return `values/rate`, and `default` where the rate is 0.

    Example:
        >>> divide_by_rate(torch.tensor([1.0, 2.0]), torch.tensor([0.5, 0.0]), torch.zeros(2)).tolist()
        [2.0, 0.0]
    """
    if isinstance(rate, Tensor):
        return torch.where(rate == 0, default, values / rate)
    return values / rate if rate else default


def max_rate(rates: Sequence[float | Tensor]) -> float:
    """Return the largest of all learning rates."""
    return max(float(rate.max()) if isinstance(rate, Tensor) else rate for rate in rates)
