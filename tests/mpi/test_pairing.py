"""Parameters are paired by name, also if each process lists them in its own order, as it does with a set."""

import contextlib

import pytest
import torch
from linear_scripts import through_a_file
from script_actions import MasterSGD
from torch import nn
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict, set_optimizer_state_dict

from hvd_gossip import torch as hvd

pytestmark = [pytest.mark.usefixtures("initialized"), pytest.mark.some_on_four_ranks]

SEVERAL = pytest.mark.ranks(2, 4, reason="one rank has one order")
METHODS = {
    "mean": {},
    "int4": {"compression": "int4"},
    "gossip": {"algorithm": "gossip"},
    "ring": {"graph": "ring"},
    "diloco": {"algorithm": "diloco:period=4"},
}


def network(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(5, 5), nn.Tanh(), nn.Linear(5, 5), nn.Tanh(), nn.Linear(5, 5))


def groups(module, shift):
    """The weights and the biases, each rotated."""
    lists = [[(name, p) for name, p in module.named_parameters() if p.ndim == ndim] for ndim in (2, 1)]
    return [{"params": own[shift % len(own) :] + own[: shift % len(own)]} for own in lists]


def build(shift, has_names=True, seed=0, **options):
    model = network(seed)
    optimizer = torch.optim.AdamW(groups(model, shift), lr=0.01)
    return model, hvd.DistributedOptimizer(optimizer, model.named_parameters() if has_names else None, **options)


def train(model, optimizer, steps):
    for step in steps:
        x = torch.randn(4, 5, generator=torch.Generator().manual_seed(10 * step + hvd.rank()))
        model.zero_grad()
        (model(x) - x).square().mean().backward()
        optimizer.step()
    return nn.utils.parameters_to_vector(model.parameters()).detach()


@pytest.mark.sampled(5)
@SEVERAL
@pytest.mark.parametrize("method", METHODS)
def test_orders_that_differ_train_and_resume_as_equal_ones(here, method):
    expected = train(*build(0, **METHODS[method]), range(10))
    model, optimizer = build(here.rank, **METHODS[method])
    train(model, optimizer, range(6))
    saved = through_a_file((model.state_dict(), optimizer.state_dict()))
    model, optimizer = build(here.rank + 1, **METHODS[method])
    model.load_state_dict(saved[0])
    optimizer.load_state_dict(saved[1])
    assert torch.equal(train(model, optimizer, range(6, 10)), expected)
    names = {parameter: name for name, parameter in model.named_parameters()}
    assert all(group["param_names"] == [names[p] for p in group["params"]] for group in optimizer.param_groups)


@pytest.mark.sampled(9)
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("way", ["state_dict", "distributed checkpoint"])
def test_a_state_of_another_order_reaches_the_parameters_of_its_names(here, method, way):
    model, optimizer = build(1, **METHODS[method])
    train(model, optimizer, range(6))
    saved = optimizer.state_dict() if way == "state_dict" else get_optimizer_state_dict(model, optimizer)
    twin, loaded = build(2, **METHODS[method])
    twin.load_state_dict(model.state_dict())
    with pytest.warns(UserWarning, match="in another order") if here.size > 1 else contextlib.nullcontext():
        if way == "state_dict":
            loaded.load_state_dict(through_a_file(saved))
        else:
            set_optimizer_state_dict(twin, loaded, saved)
    for old, new in zip(model.parameters(), twin.parameters(), strict=True):
        torch.testing.assert_close(loaded.state[new], optimizer.state[old], rtol=0, atol=0)
    before = nn.utils.parameters_to_vector(twin.parameters()).detach()
    assert (train(twin, loaded, range(6, 10)) - before).abs().max() < 0.15
    assert loaded.gossip.step_count == 10


def train_with_later_groups(shift, has_names, **options):
    model = network()
    optimizer = torch.optim.AdamW([p for _, p in model[4].named_parameters()], lr=0.01)
    optimizer = hvd.DistributedOptimizer(optimizer, (model if has_names else model[4]).named_parameters(), **options)
    train(model, optimizer, range(3))
    for group in groups(model[:4], shift):
        optimizer.add_param_group({"params": [parameter for _, parameter in group["params"]]})
    return train(model, optimizer, range(3, 8))


@pytest.mark.sampled(5)
@SEVERAL
@pytest.mark.parametrize("method", METHODS)
def test_groups_that_are_added_later_are_paired_or_refused(here, method):
    expected = train_with_later_groups(0, True, **METHODS[method])
    assert torch.equal(train_with_later_groups(here.rank, True, **METHODS[method]), expected)
    with pytest.raises(ValueError, match=r"order of the optimizer's parameters differs .* Pass model.named_param"):
        train_with_later_groups(here.rank, False, **METHODS[method])


@SEVERAL
def test_orders_that_differ_are_refused_without_names(here):
    with pytest.raises(ValueError, match="order of the optimizer's parameters differs"):
        build(here.rank, has_names=False)
    model, optimizer = build(here.rank, has_names=False, seed=here.rank)
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    with pytest.raises(ValueError, match="order of the optimizer's parameters differs"):
        train(model, optimizer, range(1))


@SEVERAL
def test_a_third_party_optimizer_is_not_sorted(here):
    model = network()
    with pytest.raises(ValueError, match="Sort them by name"):
        hvd.DistributedOptimizer(MasterSGD(groups(model, here.rank), lr=0.1), model.named_parameters())
