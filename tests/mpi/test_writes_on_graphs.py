"""Gossip on a graph reports a parameter that only some ranks overwrite, and accepts all other writes."""

import copy
from contextlib import nullcontext

import networkx as nx
import pytest
import torch
from small_regression import OPTIMIZERS, batch, build_model, loss

from hvd_gossip import graphs, torch as hvd

pytestmark = [pytest.mark.usefixtures("initialized"), pytest.mark.some_on_four_ranks]
WRITES = {
    "no_grad": lambda bias: bias.detach().fill_(8),
    "data": lambda bias: bias.data.fill_(8),
    "new data": lambda bias: setattr(bias, "data", torch.full_like(bias, 8)),
}


def build(name="sgd", overlap=False, dtype=torch.float32):
    model = build_model(dtype)
    optimizer = OPTIMIZERS[name](model.parameters())
    return model, hvd.DistributedOptimizer(
        optimizer, model.named_parameters(), graph="ring", overlap=model if overlap else None
    )


def train(model, optimizer, steps):
    for step in range(steps):
        optimizer.zero_grad()
        loss(model, *(part[hvd.rank()] for part in batch(step, hvd.size(), model[0].weight.dtype))).backward()
        optimizer.step()


@pytest.mark.parametrize(
    ("way", "name", "overlap", "dtype"),
    [
        ("data", "sgd", False, torch.float32),
        ("data", "adamw", True, torch.float32),
        ("new data", "adamw", False, torch.float64),
        ("no_grad", "sgd", False, torch.bfloat16),
    ],
)
def test_a_rank_that_overwrites_a_parameter_alone_gets_an_error(way, name, overlap, dtype):
    model, optimizer = build(name, overlap, dtype)
    train(model, optimizer, 3)
    is_alone = hvd.rank() == 1
    if is_alone or hvd.size() == 1:
        WRITES[way](model[2].bias)
    with pytest.raises(ValueError, match=r"Rank 1 has overwritten 2\.bias") if is_alone else nullcontext():
        train(model, optimizer, 3)
    train(model, optimizer, 2)


@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize("way", ["on all ranks", "broadcast"])
def test_a_write_that_reaches_all_ranks_stays(way, overlap):
    model, optimizer = build(overlap=overlap)
    train(model, optimizer, 3)
    if way == "broadcast" and hvd.rank() == 0:
        model[2].bias.data.fill_(8)
    if way == "broadcast":
        hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    else:
        model[2].bias.data.fill_(8)
    optimizer.param_groups[0]["lr"] = 0.0
    train(model, optimizer, 3)
    assert model[2].bias.tolist() == pytest.approx([8, 8])


def test_a_broadcast_may_replace_the_parameters_of_all_ranks_but_its_root():
    model = build_model(torch.float32)
    edges = nx.complete_graph(hvd.size())
    nx.set_edge_attributes(edges, 0.01, "weight")
    slow_graph = graphs.from_networkx(edges)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.0), graph=slow_graph)
    model[2].bias.data.fill_(hvd.rank())
    train(model, optimizer, 3)
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    train(model, optimizer, 3)


def test_one_rank_may_clamp_nudge_or_restore_its_parameters():
    model, optimizer = build()
    model[2].bias.data.zero_()
    for _ in range(6):
        train(model, optimizer, 1)
        if hvd.rank() == 0:
            model[2].bias.data.clamp_(-1e-4, 1e-4)
            model[0].weight.data.mul_(0.99)
            saved = copy.deepcopy(model.state_dict())
            model[0].bias.data.fill_(8)
            model.load_state_dict(saved)


def test_a_rank_that_has_joined_need_not_write():
    model, optimizer = build()
    train(model, optimizer, 3)
    if hvd.rank() == 0:
        model[2].bias.data.fill_(8)
        train(model, optimizer, 3)
    hvd.join()
