"""A step on a graph plans its lists of tensors once, and still follows whatever the script moves or replaces."""

import gc
import weakref
from unittest import mock

import pytest
import torch
from small_regression import OPTIMIZERS, batch, build_model, flat, loss

from hvd_gossip import torch as hvd
from hvd_gossip.ddp.state import watch_optimizers
from hvd_gossip.mixing.kernels import tensor_lists

pytestmark = pytest.mark.usefixtures("initialized")


def build(name):
    # The compiled kernels, which write to addresses, need float32.
    model = build_model(torch.float32)
    return model, hvd.DistributedOptimizer(OPTIMIZERS[name](model.parameters()), graph="ring:weights=lazy")


def backward(model, optimizer, step):
    optimizer.zero_grad()
    loss(model, *(part[hvd.rank()] for part in batch(step, hvd.size(), torch.float32))).backward()


def train(model, optimizer, steps):
    for step in steps:
        backward(model, optimizer, step)
        optimizer.step()


def replace_state(optimizer):
    for state in optimizer.state.values():
        state.update({name: tensor.clone() for name, tensor in state.items()})


def transpose_state(optimizer):
    for state in optimizer.state.values():
        for tensor in state.values():
            tensor.data = tensor.t().clone(memory_format=torch.contiguous_format).t()


def move_parameters(optimizer):
    for parameter in optimizer.param_groups[0]["params"]:
        parameter.data = parameter.data.clone()


@pytest.mark.sampled(11)
@pytest.mark.parametrize("move", [replace_state, transpose_state, move_parameters])
@pytest.mark.parametrize("place", ["between steps", "closure", "pre-hook", "post-hook"])
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_moving_tensors_does_not_change_the_result(name, place, move):
    expected, optimizer = build(name)
    train(expected, optimizer, range(7))
    model, optimizer = build(name)
    train(model, optimizer, range(4))
    if place.endswith("hook"):
        register = optimizer.register_step_pre_hook if place == "pre-hook" else optimizer.register_step_post_hook
        register(lambda optimizer, *_: move(optimizer))
    for step in range(4, 7):
        backward(model, optimizer, step)
        if place == "between steps":
            move(optimizer)
        optimizer.step((lambda: move(optimizer)) if place == "closure" else None)
    torch.testing.assert_close(flat(model), flat(expected))


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_a_plan_keeps_no_state_alive(name):
    model, optimizer = build(name)
    train(model, optimizer, range(5))
    references = [weakref.ref(tensor) for state in optimizer.state.values() for tensor in state.values()]
    replace_state(optimizer)
    gc.collect()
    assert references
    assert [reference() for reference in references] == [None] * len(references)


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_a_plain_step_plans_no_list_again(name, monkeypatch):
    # The DDP hook of another model watches all optimizers.
    watch_optimizers()
    model, optimizer = build(name)
    train(model, optimizer, range(12))
    forms_of = mock.Mock(wraps=tensor_lists.forms_of)
    monkeypatch.setattr(tensor_lists, "forms_of", forms_of)
    monkeypatch.setattr(tensor_lists.TensorList, "current", mock.Mock(side_effect=AssertionError("checked again")))
    train(model, optimizer, [12])
    assert forms_of.call_count == 0


@pytest.mark.parametrize("way", ["no_grad", "data", "new data"])
@pytest.mark.parametrize("overlap", [False, True])
def test_the_write_of_one_rank_enters_the_mean_model_of_dpsgd(way, overlap):
    model = build_model()
    sgd = torch.optim.SGD(model.parameters(), lr=1e-9, momentum=0.9)
    optimizer = hvd.DistributedOptimizer(sgd, graph="ring", algorithm="dpsgd", overlap=model if overlap else None)
    bias = model[2].bias
    expected = bias.detach() + (8 - bias.detach()) / hvd.size()
    for step in range(6):
        if step == 3 and hvd.rank() == 0 and way == "new data":
            bias.data = torch.full_like(bias, 8)
        elif step == 3 and hvd.rank() == 0:
            (bias.data if way == "data" else bias.detach()).fill_(8)
        optimizer.zero_grad()
        loss(model, *(part[hvd.rank()] for part in batch(step, hvd.size()))).backward()
        optimizer.step()
    with hvd.averaged(model):
        torch.testing.assert_close(bias.detach(), expected, rtol=0, atol=1e-4)
