"""Parameters that a script freezes are averaged as long as the optimizer updates them."""

import copy

import pytest
import torch
from linear_scripts import PLAIN_DILOCO, distribute, line, mean, train
from torch import nn

from hvd_gossip import torch as hvd

pytestmark = pytest.mark.usefixtures("initialized")


@pytest.mark.sampled(6, shift=1)
@pytest.mark.parametrize(
    "way", ["auto", "int4", "gossip", "overlap", "allreduce", "dpsgd:gain=true", "gradient_tracking", PLAIN_DILOCO]
)
@pytest.mark.parametrize("freezes_all", [True, False])
def test_freezing_before_the_step_changes_nothing(here, way, freezes_all):
    results = []
    for freezes_first in (False, True):
        torch.manual_seed(0)
        model = nn.Linear(4, 1).double()
        optimizer = distribute(torch.optim.Adam(model.parameters(), 0.01), way, model)
        toggled = list(model.parameters())[: 2 if freezes_all else 1]
        torch.manual_seed(here.rank)
        for _ in range(10):
            optimizer.zero_grad()
            for parameter in toggled:
                parameter.requires_grad = True
            model(torch.randn(8, 4, dtype=torch.float64)).square().mean().backward()
            for parameter in toggled:
                parameter.requires_grad = not freezes_first
            optimizer.step()
        results.append(copy.deepcopy(model.state_dict()))
    torch.testing.assert_close(*results, rtol=0, atol=0)


@pytest.mark.parametrize("frozen", [["weight"], ["weight", "bias"]], ids=str)
@pytest.mark.parametrize("way", ["auto", "gossip"])
def test_a_rank_with_frozen_parameters_may_join(here, frozen, way):
    model = nn.Linear(4, 1).double()
    nn.init.zeros_(model.weight)
    optimizer = distribute(torch.optim.SGD(model.parameters(), 1.0), way)
    for _ in range(1 + here.rank):
        model.requires_grad_(True)
        model(-torch.ones(4, dtype=torch.float64)).sum().backward()
        for name in frozen:
            getattr(model, name).requires_grad = False
        optimizer.step()
        optimizer.zero_grad()
    hvd.join()
    assert mean(model) == pytest.approx((here.size + 1) / 2)


def take_turns(layers, optimizer, steps):
    for step in steps:
        optimizer.zero_grad()
        for index, layer in enumerate(layers):
            layer.requires_grad_(index == step // 2 % len(layers))
        sum((1.0 + hvd.rank()) * layer.weight.sum() for layer in layers).backward()
        optimizer.step()


@pytest.mark.parametrize(
    "way", ["auto", "local_sgd:period=5", PLAIN_DILOCO, "dasgd:period=5,delay=0,xi=0", "adaptive_period:period=5"]
)
def test_layers_that_take_turns_are_averaged_at_the_end_of_the_period(here, way):
    layers = nn.ModuleList(line() for _ in range(3))
    optimizer = distribute(torch.optim.SGD(layers.parameters(), 1.0), way)
    take_turns(layers, optimizer, range(10))
    expected = [-steps * (here.size + 1) / 2 for steps in (4, 4, 2)]
    assert [layer.weight.mean().item() for layer in layers] == pytest.approx(expected)


@pytest.mark.sampled(6, shift=1)
@pytest.mark.parametrize("way", ["int4", "diloco:period=3", "diloco:period=3,delay=1", "noloco:period=3"])
@pytest.mark.parametrize("stop", [4, 6, 7])
def test_layers_that_take_turns_resume_bit_for_bit(here, way, stop):
    layers = nn.ModuleList(line() for _ in range(3))
    optimizer = distribute(torch.optim.SGD(layers.parameters(), 1.0), way)
    take_turns(layers, optimizer, range(stop))
    twin = copy.deepcopy(layers).requires_grad_(True)
    resumed = distribute(torch.optim.SGD(twin.parameters(), 1.0), way)
    resumed.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    take_turns(layers, optimizer, range(stop, 12))
    take_turns(twin, resumed, range(stop, 12))
    torch.testing.assert_close(twin.state_dict(), layers.state_dict(), rtol=0, atol=0)


def test_a_layer_keeps_its_outer_momentum_when_another_one_is_frozen(here):
    weights = []
    for freezes in (False, True):
        model = nn.Linear(4, 1).double()
        nn.init.zeros_(model.weight)
        optimizer = distribute(torch.optim.SGD(model.parameters(), 0.1), "diloco:period=2")
        train(model, optimizer, 5)
        model.bias.requires_grad = not freezes
        train(model, optimizer, 5)
        weights.append(model.weight)
    assert torch.equal(*weights)
