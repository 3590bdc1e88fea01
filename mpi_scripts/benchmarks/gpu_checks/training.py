"""A small training that checks repeat on different devices and transports."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

import hvd_gossip.torch as hvd
from gpu_checks.ranks import Setup, Verdict

STEPS = 4
SGD = partial(torch.optim.SGD, lr=0.01, momentum=0.9)
MAX_BITS = 6
"""The scales and the padding add to the 4 bits of a value. The next larger format has 16."""


def on_cpu(setup: Setup) -> Setup:
    """Return the setup of a reference, which the test suite holds to dense products."""
    return setup._replace(device=torch.device("cpu"), transport="mpi")


def create_model(device: torch.device) -> nn.Sequential:
    """Return a model that is the same on all ranks and devices. Its last layer fills a bucket of its own in 4 bits."""
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(64, 256), nn.Tanh(), nn.Linear(256, 256)).to(device)


def create_training(setup: Setup, overlap: bool = False, **options: Any) -> tuple[nn.Module, Any]:
    """Return a model, and a distributed optimizer with these options."""
    model = create_model(setup.device)
    if overlap:
        options["overlap"] = model
        options["parts"] = list(model) if options["algorithm"] == "dpsgd" else []
    return model, hvd.DistributedOptimizer(SGD(model.parameters()), transport=setup.transport, **options)


def take_steps(model: nn.Module, optimizer: torch.optim.Optimizer, steps: Iterable[int]) -> None:
    """Take steps on batches that differ between ranks."""
    device = next(model.parameters()).device
    for step in steps:
        generator = torch.Generator().manual_seed(hvd.rank() + hvd.size() * step)
        inputs = torch.randn(32, 64, generator=generator).to(device)
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        optimizer.step()


def train(model: nn.Module, optimizer: Any) -> Tensor:
    """Take the next steps of a distributed optimizer, and return the parameters."""
    first = optimizer.gossip.step_count
    take_steps(model, optimizer, range(first, first + STEPS))
    optimizer.gossip.cancel_pending()
    return parameters_of(model)


def parameters_of(model: nn.Module) -> Tensor:
    """Return all parameters as a vector in main memory. All ranks call this for a sharded model."""
    wholes = [p.full_tensor() if hasattr(p, "full_tensor") else p for p in model.parameters()]
    return torch.cat([whole.detach().flatten() for whole in wholes]).cpu()


def distance(first: Tensor, second: Tensor) -> float:
    """Return the largest difference between two vectors."""
    return float((first - second).abs().max())


def judge_replicas(setup: Setup, name: str, parameters: Tensor) -> Verdict:
    """Judge whether all ranks have the same bits."""
    spread = distance(parameters, setup.world.bcast(parameters))
    return Verdict(f"equal replicas with {name}", spread == 0, f"differs by {spread:.1e}")


def judge_bits(setup: Setup, claim: str, sent_bytes: int, values: int, members: int) -> Verdict:
    """Judge the bytes that this rank has sent for means of this many values, among this many ranks or nodes."""
    # A reduce-scatter and an allgather each move a value between all members but one.
    bits = 8 * sum(setup.world.allgather(sent_bytes)) / (2 * (members - 1) * values)
    return Verdict(claim, 4 <= bits < MAX_BITS, f"{bits:.2f} bits per value")
