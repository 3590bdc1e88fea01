"""Scripts with a linear loss, whose right result can be computed by hand."""

import io

import torch
from torch import nn

from hvd_gossip import torch as hvd

PLAIN_DILOCO = "diloco:period=5,outer_lr=1,outer_momentum=0"


def distribute(optimizer, way, model=None, **options):
    """A way is the spec string of an algorithm, or a name for other options."""
    ways = {
        "overlap": {"overlap": model},
        "fit_to_link": {"fit_to_link": True},
        "complete": {"graph": "complete"},
        "int4": {"compression": "int4"},
    }
    chosen = ways.get(way, {"algorithm": way})
    return hvd.DistributedOptimizer(optimizer, allreduce_backend="mpi", **chosen, **options)


def line(value=0.0, length=4, dtype=torch.float64):
    model = nn.Linear(length, 1, bias=False).to(dtype)
    nn.init.constant_(model.weight, value)
    return model


def train(model, optimizer, steps):
    """The gradient of each weight is 1 + rank."""
    for _ in range(steps):
        optimizer.zero_grad()
        model(torch.full_like(model.weight[0], 1.0 + hvd.rank())).sum().backward()
        optimizer.step()


def mean(model):
    with hvd.averaged(model):
        return model.weight.double().mean().item()


def through_a_file(state):
    torch.save(state, file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


def save_mean(model, optimizer, folder):
    with hvd.averaged(model):
        return hvd.broadcast_object(through_a_file((model.state_dict(), optimizer.state_dict())))


def load_everywhere(model, optimizer, saved):
    model.load_state_dict(saved[0])
    optimizer.load_state_dict(saved[1])
