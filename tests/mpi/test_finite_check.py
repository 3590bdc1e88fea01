"""Parameters that become NaN: the rank where that begins says so once, and those that receive them do not."""

from __future__ import annotations

import warnings

import pytest
import torch
from torch import nn

from hvd_gossip import torch as hvd


def messages(here, spoil, algorithm="dpsgd", steps=12) -> list[str]:
    """What all ranks warn of while `spoil` changes the inputs of a step."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 2))
    optimizer = hvd.DistributedOptimizer(
        torch.optim.SGD(model.parameters(), lr=0.1), graph="ring", algorithm=algorithm, allreduce_backend="mpi"
    )
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for step in range(steps):
            optimizer.zero_grad()
            model(spoil(torch.ones(2, 3), step)).square().sum().backward()
            optimizer.step()
    return [text for texts in here.comm.allgather([str(one.message) for one in caught]) for text in texts]


@pytest.mark.parametrize("algorithm", ["dpsgd", "dpsgd:order=awc", "allreduce", "gradient_tracking", "adpsgd"])
def test_the_rank_of_a_spoiled_batch_is_named_once(here, algorithm):
    if here.size == 1:
        pytest.skip("one rank has no others to tell it from")
    last = here.size - 1
    told = messages(here, lambda x, step: x / 0 - x / 0 if step == 4 and here.rank == last else x, algorithm)
    assert len(told) == 1
    assert told[0].startswith(f"rank {last}: the gradient of step 5 is not finite")


@pytest.mark.also_one_rank
def test_nothing_is_said_of_finite_parameters_or_of_one_rank(here):
    assert messages(here, lambda x, step: x) == []
    if here.size == 1:
        assert messages(here, lambda x, step: x * float("nan")) == []
