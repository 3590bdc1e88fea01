"""The optimizer state of one rank on all, for every optimizer of torch."""

from __future__ import annotations

import inspect

import pytest
import torch
from torch import nn

from hvd_gossip import torch as hvd

OPTIMIZERS = {
    name: kind
    for name, kind in vars(torch.optim).items()
    if inspect.isclass(kind) and issubclass(kind, torch.optim.Optimizer) and kind is not torch.optim.Optimizer
}


def build(name: str, rank: int, seed: int = 0):
    """A matrix and its optimizer, with a learning rate of this rank."""
    torch.manual_seed(seed)
    layer = nn.Embedding(4, 3, sparse=name == "SparseAdam")
    return layer, OPTIMIZERS[name](layer.parameters(), lr=0.01 * (rank + 1))


def step(layer: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    def closure() -> torch.Tensor:
        optimizer.zero_grad()
        loss = layer(torch.tensor([0, 2])).square().sum()
        loss.backward()
        return loss

    optimizer.step(closure)


def flat(state) -> list:
    """The tensors and numbers of a state, whatever it is made of."""
    if isinstance(state, dict):
        return [leaf for key in sorted(state, key=str) for leaf in flat(state[key])]
    if isinstance(state, list | tuple):
        return [leaf for item in state for leaf in flat(item)]
    return [state.to_dense().tolist() if isinstance(state, torch.Tensor) else state]


@pytest.mark.sampled(5)
@pytest.mark.parametrize("distributed", [False, True])
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_state_that_only_the_root_has(here, name, distributed):
    """Then the next step is the root's on every rank."""
    root = here.size - 1
    layer, optimizer = build(name, here.rank)
    if here.rank == root:
        step(layer, optimizer)
    hvd.broadcast_parameters(layer.state_dict(), root_rank=root)
    if distributed:
        hvd.DistributedOptimizer(optimizer, algorithm="dpsgd", graph="complete")
    hvd.broadcast_optimizer_state(optimizer, root_rank=root)
    step(layer, optimizer)
    states = here.comm.allgather(flat(torch.optim.Optimizer.state_dict(optimizer)))
    assert all(state == states[root] for state in states)
    assert optimizer.param_groups[0]["lr"] == 0.01 * (root + 1)


def test_without_a_state_trained_parameters_get_gradients_of_zeros(here):
    layer = nn.Linear(2, 2)
    layer.bias.requires_grad_(False)
    optimizer = torch.optim.SGD(layer.parameters(), lr=0.1, momentum=0.9)
    hvd.broadcast_optimizer_state(optimizer, root_rank=0)
    assert layer.weight.grad.tolist() == [[0, 0], [0, 0]]
    assert layer.bias.grad is None


def test_optimizers_that_differ_are_told_on_every_rank(here):
    if here.size == 1:
        pytest.skip("one rank agrees with itself")
    layer = nn.Linear(2, 2)
    kind = torch.optim.SGD if here.rank else torch.optim.Adam
    with pytest.raises(ValueError, match=r"rank 0 has \('Adam', \[2\]\), rank 1 has \('SGD', \[2\]\)"):
        hvd.broadcast_optimizer_state(kind(layer.parameters(), lr=0.1), root_rank=0)
