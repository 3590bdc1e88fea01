"""A small script that trains with the mean gradient, and one process that does the same."""

import torch
from torch import nn
from torch.nn.utils import parameters_to_vector

from hvd_gossip import torch as hvd
from hvd_gossip.comm.runtime import world


def pretend_nodes(monkeypatch, nodes):
    """Let the ranks be on these nodes."""
    monkeypatch.setattr(world.World, "nodes", lambda self: list(nodes))
    monkeypatch.setattr(world.World, "spans_nodes", property(lambda self: len(set(nodes)) > 1))


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(12, 24), nn.Tanh(), nn.Linear(24, 24), nn.Tanh(), nn.Linear(24, 1))


def batch(step, rank):
    return torch.randn(8, 12, generator=torch.Generator().manual_seed(100 * step + rank))


def loss_of(model, inputs):
    return (model(inputs) - inputs.sum(dim=1, keepdim=True)).square().mean()


def sgd(parameters):
    return torch.optim.SGD(parameters, lr=0.01, momentum=0.5)


def assert_equal_on_all_ranks(tensor):
    first, *others = hvd.allgather_object(tensor.detach().cpu())
    for other in others:
        torch.testing.assert_close(other, first, rtol=0, atol=0, equal_nan=True)


class Script:
    """With `is_alone`, a plain optimizer that takes the batches of all ranks."""

    def __init__(self, is_alone=False, kind=sgd, device="cpu", **options):
        self.model = network().to(device)
        self.device = device
        self.optimizer = kind(self.model.parameters())
        self.ranks = range(hvd.size()) if is_alone else [hvd.rank()]
        if not is_alone:
            self.optimizer = hvd.DistributedOptimizer(self.optimizer, **options)

    def loss(self, step, weight=lambda rank: 1):
        losses = [weight(rank) * loss_of(self.model, batch(step, rank).to(self.device)) for rank in self.ranks]
        return sum(losses) / len(losses)

    def train(self, steps, before_step=lambda script, step: None):
        for step in steps:
            self.optimizer.zero_grad()
            self.loss(step).backward()
            before_step(self, step)
            self.optimizer.step()
        return self.values()

    def values(self):
        return parameters_to_vector(self.model.parameters()).detach().cpu()


def assert_trained_alike(script, alone, compression):
    """Check that the replicas are equal, and have moved as one process has."""
    assert_equal_on_all_ranks(script.values())
    path = (alone.values() - parameters_to_vector(network().parameters()).detach()).norm()
    error = (script.values() - alone.values()).norm() / path
    assert error < (0.1 if compression == "int4" else 1e-5), error
