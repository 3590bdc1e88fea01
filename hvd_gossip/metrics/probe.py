"""The effective learning rate and the noise strength of decentralized SGD, from gradients.

Source: Zhang et al., Loss Landscape Dependent Self-Adjusting Learning Rates in Decentralized Stochastic Gradient
Descent (2021), arXiv:2112.01433; the formulas are our reading.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from torch import Tensor

__all__ = ["Probe", "compute_probe"]


class Probe(NamedTuple):
    """Diagnostics of decentralized SGD at one step, computed over all replicas.

    Attributes:
        consensus_distance: `sqrt((1/n) sum_i ||w_i - w_a||^2)`, with w_a the mean of all replicas w_i.
        effective_rate: `lr <g_a, g>/||g||^2`, the effective learning rate; NaN where g = 0.
        noise: `||-lr g_a + effective_rate g||^2`, the squared norm of the update's component orthogonal to the
            gradient.
    """

    consensus_distance: float
    effective_rate: float
    noise: float


def compute_probe(distance: float, lr: float, local_gradient: Tensor, central_gradient: Tensor) -> Probe:
    """Compute the effective learning rate and the noise strength from two mean gradients on the same batches.

    Args:
        distance: the consensus distance, which is passed through.
        lr: the learning rate.
        local_gradient: g_a, the mean of the replicas' gradients at their own parameters; float64 of shape [d].
        central_gradient: g, the mean of their gradients at the mean of all parameters; float64 of shape [d].

    Example:
        >>> import torch
        >>> compute_probe(0.0, 0.5, torch.tensor([1.0, 1.0]), torch.tensor([2.0, 0.0]))
        Probe(consensus_distance=0.0, effective_rate=0.25, noise=0.25)
    """
    square = float(central_gradient @ central_gradient)
    effective = lr * (float(local_gradient @ central_gradient) / square) if square else math.nan
    noise = float((effective * central_gradient - lr * local_gradient).square().sum())
    return Probe(distance, effective, noise)
