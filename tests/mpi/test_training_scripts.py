"""Ordinary scripts with constants in their models, uneven data, compilation or sharding."""

import copy
import warnings

import pytest
import torch
from linear_scripts import PLAIN_DILOCO, distribute, line, mean, train
from torch import nn

from hvd_gossip import torch as hvd
from hvd_gossip.comm.transport import allreduce

pytestmark = [pytest.mark.usefixtures("initialized"), pytest.mark.some_on_four_ranks]

# What `averaged` and `merge` leave alone


def test_equal_frozen_weights_masks_and_caches_are_neither_sent_nor_changed(here, monkeypatch):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(70, 70).requires_grad_(False), line(float(here.rank)), line(float(here.rank)))
    model[2].requires_grad_(False)
    model.register_buffer("mask", torch.full((3,), torch.finfo(torch.float32).min))
    model.register_buffer("cache", torch.ones(here.rank), persistent=False)
    model.register_buffer("edges", torch.eye(3).to_sparse())
    constants = [model[0].weight, model[0].bias, model.mask, model.cache]
    expected = copy.deepcopy(constants)
    sent, means_ = [], allreduce.means_
    monkeypatch.setattr(allreduce, "means_", lambda world, tensors: means_(world, sent.extend(tensors) or tensors))
    with hvd.averaged(model):
        assert all(map(torch.equal, constants, expected))
    hvd.merge(model)
    assert all(map(torch.equal, constants, expected))
    assert model[1].weight.mean() == model[2].weight.mean() == (here.size - 1) / 2
    assert all(tensor.shape == (1, 4) for tensor in sent)


def test_frozen_weights_that_differ_only_in_their_order_are_averaged(here):
    model = line(length=3000).requires_grad_(False)
    model.weight[0, here.rank] = here.size
    assert hvd.merge(model).weight[0, 0] == 1


def test_a_frozen_weight_that_is_changed_inside_averaged_is_named(here):
    model = line().requires_grad_(False)
    with pytest.warns(UserWarning, match="'weight' was changed inside"), hvd.averaged(model):
        model.weight.data += 1
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        mean(model)


def test_a_buffer_whose_shape_differs_is_named_with_a_remedy(here):
    if here.size == 1:
        pytest.skip("needs two ranks")
    model = line()
    model.register_buffer("table", torch.ones(1 + here.rank))
    with pytest.raises(ValueError, match=r"'table'.*persistent=False"):
        mean(model)


# Uneven data, compilation and sharding


@pytest.mark.parametrize("way", ["auto", "gossip", "overlap", "gradient_tracking", PLAIN_DILOCO])
def test_join_leaves_gradients_of_an_incomplete_step_as_they_are(here, way):
    model = line()
    optimizer = distribute(torch.optim.SGD(model.parameters(), 1.0), way, model, backward_passes_per_step=2)
    for batch in range(1, 9 if here.rank else 6):
        model(torch.ones(4, dtype=torch.float64)).sum().backward()
        if batch % 2 == 0:
            optimizer.step()
            optimizer.zero_grad(set_to_none=False)
    hvd.join()
    assert model.weight.grad.tolist() == [[float(here.rank == 0)] * 4]
    assert mean(model) == pytest.approx(-(4 + 8 * (here.size - 1)) / here.size)


@pytest.mark.parametrize("way", ["auto", "dpsgd", PLAIN_DILOCO])
def test_a_rank_that_has_joined_takes_the_steps_of_two_optimizers_in_their_order(here, way, monkeypatch):
    """The others notice late that it has joined, and the second optimizer takes a step first."""
    monkeypatch.setattr("hvd_gossip.comm.collectives.step_requests.LOOK_SECONDS", 1000)
    models = [line(), line()]
    optimizers = [distribute(torch.optim.SGD(model.parameters(), 1.0), way) for model in models]
    order = [0, 1, *[1, 1, 0] * 7]
    for index in order if here.rank else order[:2]:
        train(models[index], optimizers[index], 1)
    hvd.join()
    for index, model in enumerate(models):
        total = 1 + order.count(index) * sum(range(2, here.size + 1))
        assert mean(model) == pytest.approx(-total / here.size)


@pytest.mark.ranks(2, reason="two ranks show it, and compiling takes long")
@pytest.mark.parametrize("form", ["module", "function"])
def test_a_full_graph_trains_with_overlap_or_says_that_it_waits(here, form, recwarn):
    class Net(nn.Module):
        def __init__(self):
            super().__init__()
            self.weight = nn.Parameter(torch.zeros(1, 4, dtype=torch.float64))

        def forward(self, x):
            return self.weight @ x

    torch._dynamo.reset()
    model = Net()
    optimizer = distribute(torch.optim.SGD(model.parameters(), 1.0), "overlap", model, algorithm="dpsgd")
    compiled = torch.compile(model if form == "module" else lambda x: model(x), backend="eager", fullgraph=True)
    for _ in range(4):
        optimizer.zero_grad()
        compiled(torch.full((4,), 1.0 + here.rank, dtype=torch.float64)).sum().backward()
        optimizer.step()
    assert optimizer.gossip.engine.pending.count == (form == "module")
    assert model.weight.tolist() == [[-6.0] * 4]
    assert any("fullgraph" in str(warning.message) for warning in recwarn) == (form == "function" and here.rank == 0)


@pytest.mark.ranks(2, reason="two ranks show it, and compiling takes long")
def test_a_full_graph_trains_with_the_default(here):
    torch._dynamo.reset()
    model = line()
    optimizer = distribute(torch.optim.SGD(model.parameters(), 1.0), "auto")
    train(torch.compile(model, backend="aot_eager", fullgraph=True), optimizer, 4)
    assert model.weight.tolist() == [[-6.0] * 4]


@pytest.mark.ranks(2, reason="two ranks show it, and the imports take long")
def test_sharded_optimizers_cannot_gossip(here):
    from torch.distributed import HashStore, destroy_process_group, init_process_group, is_initialized
    from torch.distributed.optim import ZeroRedundancyOptimizer

    is_new = not is_initialized()
    if is_new:
        init_process_group("gloo", store=HashStore(), rank=0, world_size=1)
    try:
        optimizer = ZeroRedundancyOptimizer(line().parameters(), torch.optim.SGD, lr=0.1)
        with pytest.raises(ValueError, match="ZeroRedundancyOptimizer updates each shard"):
            hvd.DistributedOptimizer(optimizer, graph="ring")
        hvd.DistributedOptimizer(optimizer)
        with pytest.raises(ValueError, match="ZeroRedundancyOptimizer updates each shard"):
            optimizer.set_graph("ring")
    finally:
        if is_new:
            destroy_process_group()
