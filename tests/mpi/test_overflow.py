"""A GradScaler whose gradients overflow on one rank, under every algorithm: that rank takes no step of its own."""

from __future__ import annotations

import pytest
import torch
from algorithm_entries import ENTRIES
from torch import nn

from hvd_gossip import torch as hvd
from hvd_gossip.algorithms import algorithm

OVERFLOWS = 3
"""The step in which the last rank overflows; of those with a period of 2 to 4 some average in it and some do not."""


def trained(here, entry: str, scaled: bool) -> tuple[nn.Module, list[bool]]:
    """A model after some steps with a GradScaler and an overflow, or without both and no gradient in that step."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3))
    momentum = 0.0 if algorithm(entry).capabilities.has_own_momentum else 0.9
    plain = torch.optim.SGD(model.parameters(), lr=2.0**-5, momentum=momentum, weight_decay=0.01)
    optimizer = hvd.DistributedOptimizer(plain, algorithm=entry, graph="ring:weights=lazy", allreduce_backend="mpi")
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**6, enabled=scaled)
    draw, finite = torch.Generator().manual_seed(here.rank), []
    for step in range(8):
        optimizer.zero_grad()
        inputs, labels = torch.randn(5, 6, generator=draw), torch.randint(0, 3, (5,), generator=draw)
        scaler.scale(nn.functional.cross_entropy(model(inputs), labels)).backward()
        if step == OVERFLOWS:
            spoil(here, optimizer, scaled, everyone=algorithm(entry).centralized)
        scaler.step(optimizer)
        scaler.update()
        finite.append(all(bool(p.isfinite().all()) for p in model.parameters()))
    return model, finite


def spoil(here, optimizer, scaled: bool, everyone: bool) -> None:
    """Infinite gradients on the last rank; or none where such a gradient must not count."""
    parameters = [p for group in optimizer.param_groups for p in group["params"]]
    if scaled and here.rank == here.size - 1:
        parameters[0].grad[0, 0] = float("inf")
    if not scaled and (everyone or here.rank == here.size - 1):
        for parameter in parameters:
            parameter.grad = None


@pytest.mark.sampled(9, shift=8)
@pytest.mark.parametrize("entry", ENTRIES)
@pytest.mark.filterwarnings("ignore:The gradients were changed before")
def test_an_overflow_on_one_rank_is_a_step_without_a_gradient_there(here, entry):
    """Under allreduce it is one for all ranks. The scale is a power of two, so nothing else differs by a bit."""
    (ours, finite), (reference, _) = (trained(here, entry, scaled) for scaled in (True, False))
    assert all(finite)
    for one, other in zip(ours.parameters(), reference.parameters(), strict=True):
        assert torch.equal(one, other)
    assert here.comm.allgather(finite) == [finite] * here.size
    if algorithm(entry).centralized:
        assert hvd.consensus_distance(ours) < 1e-6
