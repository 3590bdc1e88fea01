"""Probes of decentralized SGD in a simulator, as `hvd_gossip.torch.probe` on ranks."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import Tensor

from hvd_gossip.metrics.probe import Probe, compute_probe
from hvd_gossip.mixing.dtypes import real_rows
from hvd_gossip.mixing.matrix import mean_of_rows
from hvd_gossip.sim.batches import Batches
from hvd_gossip.sim.simulator import Simulator

__all__ = ["probe"]


def probe(sim: Simulator, batches: Batches, lr: float) -> Probe:
    """Compute the consensus distance, and the effective learning rate and noise strength of decentralized SGD.

    This costs two extra passes and the memory for one copy of the stacked parameters. The simulator is left unchanged,
    including its random number generators and BatchNorm statistics.

    Args:
        sim: the simulator, before it takes a step on `batches`.
        batches: the batches of that step.
        lr: the learning rate.

    Sources: Zhang et al., Loss Landscape Dependent Self-Adjusting Learning Rates in Decentralized Stochastic Gradient
    Descent (2021), arXiv:2112.01433 (effective learning rate and noise); Kong et al., Consensus Control for
    Decentralized Deep Learning (2021), arXiv:2102.04828 (consensus distance).
    """
    distance = sim.stack.consensus_distance()
    sim.gradients.streams.steps = sim.step_count
    with restored(sim):
        local = mean_gradient(sim, batches)
    with restored(sim):
        mean_of_rows(sim.stack.buffers)
        central = mean_gradient(sim, batches)
    return compute_probe(distance, lr, local, central)


def mean_gradient(sim: Simulator, batches: Batches) -> Tensor:
    """Return the mean over all replicas of the gradients of their losses, float64 `[d]`; zeros of those without one."""
    sim.gradients.compute(batches)
    return torch.cat([real_rows(value).mean(dim=0, dtype=torch.float64).cpu() for value in sim.gradients.values])


@contextmanager
def restored(sim: Simulator) -> Iterator[None]:
    """Restore the replicas and their random numbers at the end."""
    tensors = sim.stack.buffers
    copies, streams = [tensor.clone() for tensor in tensors], dict(sim.gradients.streams.states)
    try:
        with sim.stack.preserved():
            yield
    finally:
        sim.gradients.streams.states = streams
        for tensor, value in zip(tensors, copies, strict=True):
            tensor.copy_(value)
