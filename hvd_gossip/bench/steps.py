"""Whole training steps: without communication, with gossip, with Horovod, and with other packages."""

from __future__ import annotations

import importlib.util
import os
import socket
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed import TCPStore

from hvd_gossip import torch as hvd
from hvd_gossip.bench.measure import Candidate
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport import horovod as horovod_transport
from hvd_gossip.models import IMAGE_MODELS

__all__ = ["training_steps"]

IMAGE_SHAPE, CLASSES = (3, 32, 32), 10


def training_steps(world: World, model: str, batch_size: int, graphs: Sequence[str]) -> Iterator[Candidate]:
    """Yield the training step of every optimizer that is available in this job.

    Args:
        world: the ranks.
        model: a name of `IMAGE_MODELS`.
        batch_size: samples for each rank.
        graphs: spec strings of graphs.
    """
    yield single_process(model, batch_size)
    for graph in graphs:
        for order, overlap in (("atc", False), ("atc", True), ("awc", False), ("awc", True)):
            yield gossip(model, batch_size, graph, order, overlap)
    if horovod_transport.installed():
        yield horovod(world, model, batch_size)
    if world.size > 1:
        yield data_parallel(world, model, batch_size)
    if world.size > 1 and importlib.util.find_spec("decent_dp"):
        yield decent_dp(world, model, batch_size)


class Step:
    """Forward pass, backward pass and update on one batch of random images, the same in every step.

    Args:
        model: a name of `IMAGE_MODELS`.
        batch_size: number of images.
    """

    def __init__(self, model: str, batch_size: int) -> None:
        torch.manual_seed(0)
        self.model = IMAGE_MODELS[model](IMAGE_SHAPE, CLASSES)
        self.inputs = torch.randn(batch_size, *IMAGE_SHAPE)
        self.labels = torch.randint(0, CLASSES, (batch_size,))

    def backward(self, forward: Callable[[Tensor], Tensor]) -> None:
        """Compute the gradients of the batch."""
        nn.functional.cross_entropy(forward(self.inputs), self.labels).backward()

    def sgd(self, parameters: Any) -> torch.optim.Optimizer:
        """Return the local optimizer that all candidates use."""
        return torch.optim.SGD(parameters, lr=1e-3, momentum=0.9)

    def candidate(self, name: str, optimizer: Any, forward: Callable[[Tensor], Tensor] | None = None) -> Candidate:
        """Return the training step of an optimizer.

        Args:
            name: name of the candidate.
            optimizer: the optimizer of the model's parameters.
            forward: the model as a package wraps it (default: the model itself).
        """
        model = self.model if forward is None else forward

        def run() -> None:
            optimizer.zero_grad()
            self.backward(model)
            optimizer.step()

        return Candidate(name, run)


def single_process(model: str, batch_size: int) -> Candidate:
    """Return a training step without communication."""
    step = Step(model, batch_size)
    return step.candidate("no communication", step.sgd(step.model.parameters()))


def gossip(model: str, batch_size: int, graph: str, order: str, overlap: bool) -> Candidate:
    """Return a training step of this package's D-PSGD."""
    step = Step(model, batch_size)
    optimizer = hvd.DistributedOptimizer(
        step.sgd(step.model.parameters()),
        step.model.named_parameters(),
        graph=graph,
        algorithm=f"dpsgd:order={order}",
        overlap=step.model if overlap else None,
    )
    return step.candidate(f"gossip {graph}, {order}{', overlap' if overlap else ''}", optimizer)


def horovod(world: World, model: str, batch_size: int) -> Candidate:
    """Return a training step of Horovod's optimizer."""
    step, horovod_torch = Step(model, batch_size), horovod_transport.start(world)
    optimizer = horovod_torch.DistributedOptimizer(step.sgd(step.model.parameters()), step.model.named_parameters())
    return step.candidate("Horovod", optimizer)


def data_parallel(world: World, model: str, batch_size: int) -> Candidate:
    """Return a training step of PyTorch's DistributedDataParallel over gloo."""
    start_gloo(world)
    step = Step(model, batch_size)
    wrapped = nn.parallel.DistributedDataParallel(step.model)
    return step.candidate("DistributedDataParallel", step.sgd(step.model.parameters()), wrapped)


def decent_dp(world: World, model: str, batch_size: int) -> Candidate:
    """Return a training step of decent-dp on its ring, where a rank exchanges with one neighbor in each round."""
    start_gloo(world)
    from decent_dp.ddp import DecentralizedDataParallel

    step = Step(model, batch_size)
    wrapped = DecentralizedDataParallel(
        step.model,
        lambda named: step.sgd([parameter for _, parameter in named]),
        topology="ring",
        _local_world_size=world.node.Get_size(),
    )
    # decent-dp updates the parameters in the backward pass.
    return Candidate("decent-dp ring", lambda: step.backward(wrapped))


def start_gloo(world: World) -> None:
    """Start torch.distributed on the ranks of the job, if it has not been started."""
    if torch.distributed.is_initialized():
        return
    on_one_node = world.node.Get_size() == world.size
    host = "127.0.0.1" if on_one_node else socket.gethostbyname(socket.gethostname())
    store = None
    if world.rank == 0:
        # Listening before the port is named, and on this address alone, keeps others away from it.
        server = socket.create_server((host, 0))
        port = server.getsockname()[1]
        store = TCPStore(host, port, is_master=True, wait_for_workers=False, master_listen_fd=server.detach())
    host, port = world.bcast((host, store.port) if store else None)
    if on_one_node:
        os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
    store = store or TCPStore(host, port, is_master=False)
    torch.distributed.init_process_group("gloo", store=store, rank=world.rank, world_size=world.size)
