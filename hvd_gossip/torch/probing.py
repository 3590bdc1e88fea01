"""Probes of decentralized SGD at one step: the replicas' distance, and the learning rate that results from it."""

from __future__ import annotations

import math
from collections.abc import Callable

import torch
from torch import Tensor, nn

from hvd_gossip.comm.runtime import world
from hvd_gossip.comm.transport import allreduce
from hvd_gossip.metrics.probe import Probe, compute_probe
from hvd_gossip.torch.averaging import averaged, check_averageable, consensus_distance
from hvd_gossip.torch.engine.mixing.overlap import exchanges_paused
from hvd_gossip.torch.engine.registry import cancel_exchanges
from hvd_gossip.torch.sharded.mesh import is_sharded
from hvd_gossip.utils.model_state import preserved

__all__ = ["Loss", "Probe", "probe"]

Loss = Callable[[], Tensor]
"""The mean loss of this rank's batch, a scalar that autograd can follow to the parameters."""


def probe(model: nn.Module, loss: Loss | None, lr: float) -> Probe:
    """Compute the consensus distance, and the effective learning rate and noise strength of decentralized SGD.

    Let w_a be the average of all replicas w_i. With `g_a = (1/n) sum_i grad f_i(w_i)` and
    `g = (1/n) sum_i grad f_i(w_a)` on the same batches, the effective learning rate is `lr_eff = lr <g_a, g>/||g||^2`.
    If the replicas are equal, as with allreduce, `lr_eff = lr` and the noise is 0. Sums are computed in float64. The
    formula is our reading of the source.

    Every rank must call this function. It costs two extra forward and backward passes and two averages. Gradients,
    buffers, attributes and the state of PyTorch's random number generators are left unchanged.

    Args:
        model: The model, with the same architecture on every rank.
        loss: A function that returns the loss of this rank's replica on its batch. Pass None if there is no batch. It
            is called twice with the same random numbers.
        lr: The learning rate.

    Raises:
        ValueError: On every rank, if the architectures differ, or `lr` is not finite.

    Example:
        >>> import hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> model = nn.Linear(2, 1)
        >>> hvd.probe(model, lambda: model(torch.ones(3, 2)).square().mean(), 0.1).effective_rate
        0.1

    Sources: Zhang et al., Loss Landscape Dependent Self-Adjusting Learning Rates in Decentralized Stochastic Gradient
    Descent (2021), arXiv:2112.01433 (learning rate and noise); Kong et al., Consensus Control for Decentralized Deep
    Learning (2021), arXiv:2102.04828 (consensus distance).
    """
    check_averageable(model, "hvd.probe")
    error = None if math.isfinite(lr) else f"lr must be a finite number, but got {lr!r}."
    world.current().raise_collectively(error)
    distance = consensus_distance(model)
    cancel_exchanges()
    with exchanges_paused():
        local = mean_gradient(model, loss)
        with averaged(model):
            central = mean_gradient(model, loss)
    return compute_probe(distance, lr, local, central)


def mean_gradient(model: nn.Module, loss: Loss | None) -> Tensor:
    """Return the mean over all ranks of their losses' gradients, float64 `[d]`; a rank without a batch adds zeros."""
    parameters = [p for p in model.parameters() if p.requires_grad]
    gradients: list[Tensor | None] = [None] * len(parameters)
    devices = sorted({p.device.index for p in parameters if p.device.type == "cuda"})
    if loss is not None:
        with (
            torch.random.fork_rng(devices),
            torch.enable_grad(),
            preserved(model, filter(is_sharded, model.parameters())),
        ):
            gradients = list(torch.autograd.grad(loss(), parameters, allow_unused=True))
    with torch.no_grad():
        pairs = zip(parameters, gradients, strict=True)
        vectors = [as_vector(p if g is None else g) * (g is not None) for p, g in pairs]
        empty = torch.zeros(0, dtype=torch.float64, device="cpu")
        return allreduce.mean_(world.current(), torch.cat([empty, *vectors]))


def as_vector(value: Tensor) -> Tensor:
    """Return a tensor as a vector of real numbers in float64."""
    dense = value.detach().to_dense() if value.is_sparse else value.detach()
    return (torch.view_as_real(dense) if dense.is_complex() else dense).to("cpu", torch.float64).flatten()
