"""The optimizer's state averaged along with the model, over MPI."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from hvd_gossip import torch as hvd
from hvd_gossip.algorithms.optimizer_state import state_tensors


def trained(here, algorithm: str, steps: int = 6, without: int | None = None):
    """A model and its optimizer after some steps; one rank may have no gradients in the first three."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, 7), nn.Linear(7, 3)).double()
    optimizer = hvd.DistributedOptimizer(
        torch.optim.AdamW(model.parameters(), lr=0.01), algorithm=algorithm, graph="complete"
    )
    generator = torch.Generator().manual_seed(here.rank)
    for step in range(steps):
        optimizer.zero_grad()
        loss = model(torch.randn(4, 5, generator=generator, dtype=torch.float64)).square().mean()
        if here.rank != without or step >= 3:
            loss.backward()
        optimizer.step()
    return model, optimizer


def spread(here, optimizer, model) -> float:
    """How far the states of all ranks are apart; infinite where they are not of the same tensors."""
    kept = [tensor.numpy().copy() for tensor in state_tensors(optimizer, list(model.parameters())).buffers]
    everyone = here.comm.allgather(kept)
    if {len(other) for other in everyone} != {8}:
        return float("inf")
    return max(abs(one - other).max() for ranks in everyone for one, other in zip(kept, ranks, strict=True))


def test_all_ranks_of_a_complete_graph_hold_one_state(here):
    model, optimizer = trained(here, "average_state")
    assert spread(here, optimizer, model) < 1e-14
    model, optimizer = trained(here, "dpsgd")
    assert (spread(here, optimizer, model) > 1e-6) == (here.size > 1)


@pytest.mark.parametrize("without", [0, -1])
def test_a_rank_without_gradients_has_no_state_to_average_and_nothing_hangs(here, without):
    """Its state comes with its first gradient; the step counts differ, and Adam's moments are averaged from then on."""
    last = without % here.size
    model, optimizer = trained(here, "average_state", steps=3, without=last)
    assert (spread(here, optimizer, model) == float("inf")) == (here.size > 1 or last == here.rank)
    model, optimizer = trained(here, "average_state", steps=6, without=last)
    assert spread(here, optimizer, model) < 1e-14


def test_it_is_moved_into_flat_buffers_once(here):
    _, optimizer = trained(here, "average_state")
    first = optimizer.gossip.engine._buffers._flat_state
    assert (first is None) == (here.size == 1)
    optimizer.step()
    assert optimizer.gossip.engine._buffers._flat_state is first


def test_sixteen_bits_on_the_wire_are_refused(here):
    model = nn.Linear(2, 2)
    with pytest.raises(ValueError, match="'average_state', which cannot round what it sends"):
        hvd.DistributedOptimizer(
            torch.optim.Adam(model.parameters()), algorithm="average_state", compression=hvd.Compression.bf16
        )
