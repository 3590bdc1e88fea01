"""Algorithms, graphs and compressors from outside of the package: as the manual shows them, on ranks and simulated."""

from __future__ import annotations

import pytest
import torch
from extending import run

from hvd_gossip import torch as hvd
from hvd_gossip.graphs import GRAPHS
from hvd_gossip.sim import Simulator


@pytest.fixture(scope="module", params=["An algorithm", "A graph", "A schedule", "A compressor"])
def example(request):
    """The variables of an example that has run on all ranks."""
    yield run(request.param)
    GRAPHS.pop("chordal_ring", None)


def test_the_optimizer_of_the_example_equals_the_simulator(here, example):
    method = example["HalfGossip"]() if "HalfGossip" in example else example.get("method", "dpsgd")
    graph = example.get("schedule", example.get("spec", "ring"))
    data = torch.randn(6, here.size, 5, 8, generator=torch.Generator().manual_seed(1), dtype=torch.float64)

    def sgd(parameters):
        return torch.optim.SGD(parameters, lr=0.1)

    def loss(model, inputs):
        return (model(inputs) - 1).square().mean()

    torch.manual_seed(2)
    model = torch.nn.Linear(8, 1, dtype=torch.float64)
    simulator = Simulator(model, here.size, sgd, loss, graph=graph, algorithm=method)
    optimizer = hvd.DistributedOptimizer(
        sgd(model.parameters()), model.named_parameters(), graph=graph, algorithm=method
    )
    for step in range(6):
        simulator.step((data[step],))
        optimizer.zero_grad()
        loss(model, data[step][here.rank]).backward()
        optimizer.step()
    for own, expected in zip(model.parameters(), simulator.stack.replica(here.rank).parameters(), strict=True):
        torch.testing.assert_close(own, expected, rtol=1e-9, atol=1e-9)
