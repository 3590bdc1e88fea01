"""Algorithms that draw random numbers, on ranks."""

from __future__ import annotations

import copy

import pytest
import torch
from own_steps import Drawing, GlobalNoise

from hvd_gossip import torch as hvd
from hvd_gossip.sim import Simulator

from .test_extending import batches, loss, new_model, sgd


def build(algorithm, seed):
    model = new_model()
    optimizer = hvd.DistributedOptimizer(sgd(model.parameters()), graph="ring", algorithm=algorithm)
    optimizer.gossip.seed = seed
    return model, optimizer


def train(model, optimizer, steps):
    for batch in batches(steps)[:, hvd.rank()]:
        optimizer.zero_grad()
        loss(model, batch).backward()
        optimizer.step()


@pytest.mark.parametrize("seed", [None, 7])
def test_ranks_draw_the_numbers_of_the_simulator(here, seed):
    simulator = Simulator(new_model(), here.size, sgd, loss, graph="ring", algorithm=Drawing(), seed=seed or 0)
    for batch in batches(3):
        simulator.step((batch,))
    model, optimizer = build(Drawing(), seed)
    train(model, optimizer, 3)
    for own, expected in zip(model.parameters(), simulator.stack.replica(here.rank).parameters(), strict=True):
        torch.testing.assert_close(own, expected, rtol=1e-9, atol=1e-9)


@pytest.mark.parametrize(("algorithm", "seed"), [(Drawing, None), (GlobalNoise, 7)])
def test_an_algorithm_that_draws_resumes_exactly(here, algorithm, seed):
    model, optimizer = build(algorithm(), seed)
    train(model, optimizer, 2)
    saved = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
    train(model, optimizer, 2)
    resumed, second = build(algorithm(), seed)
    resumed.load_state_dict(saved[0])
    second.load_state_dict(saved[1])
    torch.manual_seed(5)
    train(resumed, second, 2)
    assert torch.equal(resumed.weight, model.weight)
