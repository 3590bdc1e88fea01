"""Evaluation of every replica and of their mean on the test set, on ranks and stacked in the simulator."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import vmap

from hvd_gossip import torch as hvd
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport import allreduce
from hvd_gossip.sim import Stack
from hvd_gossip.tasks import Task
from hvd_gossip.tasks.base import SampleError
from hvd_gossip.torch import batch_norm
from hvd_gossip.train.records.entries import Evaluation

__all__ = ["averaged_model", "batch_totals", "evaluate_ranks", "evaluate_stack", "means", "test_batches", "totals"]

BATCH_SIZE = 128
CHUNK_SAMPLES = 1024
"""Replicas are evaluated together until they have so many samples."""
CHUNK_NUMBERS = 1 << 22
"""More of them are, until their modules have returned so many numbers."""


def test_batches(count: int, size: int = 1, rank: int = 0) -> Iterable[list[int]]:
    """Return the indices of the samples that a process evaluates of `count`, in batches."""
    # Whole batches are dealt: a loss with weights of classes depends on which samples share a batch.
    starts = range(0, count, BATCH_SIZE)[rank::size]
    return (list(range(start, min(start + BATCH_SIZE, count))) for start in starts)


@torch.no_grad()
def totals(model: nn.Module, task: Task, device: torch.device, size: int = 1, rank: int = 0) -> Tensor:
    """Return sums of loss and metric over the test set, or a process's part of it, and the samples; float64 `[3]`."""
    model.eval()
    sums = torch.zeros(3, dtype=torch.float64)
    for indices in test_batches(len(task.test), size, rank):
        inputs, targets = (tensor.to(device) for tensor in task.test.__getitems__(indices))
        sums += batch_totals(task, model(inputs), targets)
    return sums


def batch_totals(task: Task, outputs: Tensor, targets: Tensor) -> Tensor:
    """Return sums of loss and metric over a batch, and its samples; float64 `[3]`."""
    count = len(targets)
    loss, scores = task.loss(outputs, targets), task.metric.per_sample(outputs, targets)
    return torch.tensor([float(loss) * count, float(scores.double().sum()), count], dtype=torch.float64)


def means(task: Task, sums: Sequence[float]) -> tuple[float, float]:
    """Return loss and metric from `totals`."""
    loss, score, samples = sums
    return loss / samples, float(task.metric.finish(score / samples))


def evaluate_ranks(
    model: nn.Module,
    task: Task,
    ranks: World,
    device: torch.device,
    batches: Iterable[Tensor] | None = None,
    each: bool = True,
) -> Evaluation:
    """Evaluate each rank's own replica on the whole test set, and the averaged model in parts on all ranks.

    Args:
        model: this rank's replica.
        task: whose test set and metric.
        ranks: the world.
        device: of the model.
        batches: inputs of this rank's training data, for BatchNorm's statistics of the averaged model.
        each: False for the averaged model alone.
    """

    def totals_of_part(size: int, rank: int) -> Tensor:
        try:
            sums, message = totals(model, task, device, size, rank), None
        except SampleError as error:
            message = str(error)
        # Each rank that reads a damaged sample would tell of it, and the others would wait.
        ranks.raise_collectively(message)
        return sums

    training = model.training
    replicas = ranks.allgather(means(task, totals_of_part(1, 0).tolist())) if each else []
    with hvd.averaged(model, batches):
        mean = allreduce.sum_(ranks, totals_of_part(ranks.size, ranks.rank))
    model.train(training)
    loss, score = means(task, mean.tolist())
    return Evaluation(loss, score, [loss for loss, _ in replicas], [score for _, score in replicas])


@torch.no_grad()
def evaluate_stack(
    stack: Stack, task: Task, device: torch.device, inputs: Iterable[Iterable[Tensor]], each: bool = True
) -> Evaluation:
    """Evaluate every replica, and their mean, on the whole test set.

    Args:
        stack: the replicas.
        task: whose test set and metric.
        device: of the replicas.
        inputs: of each replica's training data, for BatchNorm's statistics of the mean.
        each: False for the mean alone.
    """
    stack.model.eval()
    replicas = [means(task, sums) for sums in stacked_totals(stack, task, device).tolist()] if each else []
    loss, score = means(task, totals(averaged_model(stack, inputs), task, device).tolist())
    return Evaluation(loss, score, [loss for loss, _ in replicas], [score for _, score in replicas])


def stacked_totals(stack: Stack, task: Task, device: torch.device) -> Tensor:
    """Return sums of loss and metric of each replica over the test set, and the samples; float64 `[n, 3]`."""
    sums, length = torch.zeros(stack.n, 3, dtype=torch.float64), 0
    for indices in test_batches(len(task.test)):
        inputs, targets = (tensor.to(device) for tensor in task.test.__getitems__(indices))
        length = length or chunk_length(stack, inputs)
        for rows in (slice(start, start + length) for start in range(0, stack.n, length)):
            sums[rows] += totals_of_rows(task, outputs_of(stack, rows, inputs), targets)
    return sums


def chunk_length(stack: Stack, inputs: Tensor) -> int:
    """Return how many replicas are evaluated together: more of a model whose modules return few numbers."""
    sizes = [inputs.numel()]

    def count(_: nn.Module, __: Any, output: Any) -> None:
        sizes.append(output.numel() if isinstance(output, Tensor) else CHUNK_NUMBERS)

    with contextlib.ExitStack() as hooks:
        # A module of TorchScript takes no hooks.
        if any(isinstance(module, torch.jit.ScriptModule) for module in stack.model.modules()):
            sizes.append(CHUNK_NUMBERS)
        else:
            for module in stack.model.modules():
                hooks.enter_context(module.register_forward_hook(count))
            stack.call(stack.point(0), stack.module_buffers_of(0), inputs)
    least = max(1, CHUNK_SAMPLES // len(inputs))
    # What a model computes outside of modules is not counted, hence the upper limit.
    return min(max(least, CHUNK_NUMBERS // sum(sizes)), 8 * least)


def outputs_of(stack: Stack, rows: slice, inputs: Tensor) -> Iterable[Any]:
    """Return the outputs of some replicas; one by one where they are no single tensor, or vmap refuses the model."""
    with contextlib.suppress(RuntimeError, TypeError, ValueError):
        if isinstance(outputs := stack.outputs(rows, inputs), Tensor):
            return outputs
    return [stack.call(stack.point(i), stack.module_buffers_of(i), inputs) for i in range(stack.n)[rows]]


def totals_of_rows(task: Task, outputs: Iterable[Any], targets: Tensor) -> Tensor:
    """Return `batch_totals` of several replicas; one by one where they are few, or vmap refuses loss or metric."""
    if isinstance(outputs, Tensor) and len(outputs) > CHUNK_SAMPLES // BATCH_SIZE:
        with contextlib.suppress(RuntimeError, TypeError, ValueError):
            losses, scores = vmap(lambda own: (task.loss(own, targets), task.metric.per_sample(own, targets)))(outputs)
            counts = torch.full((len(outputs),), len(targets), dtype=torch.float64)
            return torch.stack([losses.cpu().flatten() * counts, scores.cpu().double().flatten(1).sum(1), counts], 1)
    return torch.stack([batch_totals(task, output, targets) for output in outputs])


def averaged_model(stack: Stack, inputs: Iterable[Iterable[Tensor]]) -> nn.Module:
    """Return the mean of the replicas, with BatchNorm's statistics recomputed from the data of all."""
    model = stack.averaged()
    if layers := batch_norm.layers(model):
        moments = [batch_norm.moments(model, layers, list(batches)) for batches in inputs]
        by_layer = zip(*(sums for _, sums in moments), strict=True)
        sums = [torch.stack(list(replicas)).sum(dim=0) for replicas in by_layer]
        batch_norm.assign(layers, sum(count for count, _ in moments), sums)
    return model
