"""A perceptron with two hidden layers: many parameters for little computation, so that links limit its training."""

from __future__ import annotations

import math

from torch import nn

__all__ = ["mlp"]


def mlp(shape: tuple[int, int, int], classes: int, width: int = 512) -> nn.Module:
    """Return the model for images of shape (channels, height, width).

    Example:
        >>> sum(parameter.numel() for parameter in mlp((1, 28, 28), 10).parameters())
        669706
    """
    hidden = nn.Linear(math.prod(shape), width), nn.ReLU(), nn.Linear(width, width), nn.ReLU()
    return nn.Sequential(nn.Flatten(), *hidden, nn.Linear(width, classes))
