"""Evaluation of every replica and of their mean on the test set, on ranks and stacked in the simulator."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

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
    length = max(1, CHUNK_SAMPLES // min(BATCH_SIZE, len(task.test)))
    replicas: list[tuple[float, float]] = []
    for start in range(0, stack.n, length) if each else ():
        chunk = stacked_totals(stack, slice(start, start + length), task, device)
        replicas.extend(means(task, sums) for sums in chunk.tolist())
    loss, score = means(task, totals(averaged_model(stack, inputs), task, device).tolist())
    return Evaluation(loss, score, [loss for loss, _ in replicas], [score for _, score in replicas])


def stacked_totals(stack: Stack, rows: slice, task: Task, device: torch.device) -> Tensor:
    """Return sums of loss and metric of some replicas over the test set, and the samples; float64 `[rows, 3]`."""
    batches = []
    for indices in test_batches(len(task.test)):
        inputs, targets = (tensor.to(device) for tensor in task.test.__getitems__(indices))
        outputs = outputs_of(stack, rows, inputs)
        batches.append(torch.stack([batch_totals(task, output, targets) for output in outputs]))
    return torch.stack(batches).sum(dim=0)


def outputs_of(stack: Stack, rows: slice, inputs: Tensor) -> Iterable[Any]:
    """Return the outputs of some replicas; one by one where they are no single tensor, or vmap refuses the model."""
    with contextlib.suppress(RuntimeError, TypeError, ValueError):
        if isinstance(outputs := stack.outputs(rows, inputs), Tensor):
            return outputs
    return [stack.call(stack.point(i), stack.module_buffers_of(i), inputs) for i in range(stack.n)[rows]]


def averaged_model(stack: Stack, inputs: Iterable[Iterable[Tensor]]) -> nn.Module:
    """Return the mean of the replicas, with BatchNorm's statistics recomputed from the data of all."""
    model = stack.averaged()
    if layers := batch_norm.layers(model):
        moments = [batch_norm.moments(model, layers, list(batches)) for batches in inputs]
        by_layer = zip(*(sums for _, sums in moments), strict=True)
        sums = [torch.stack(list(replicas)).sum(dim=0) for replicas in by_layer]
        batch_norm.assign(layers, sum(count for count, _ in moments), sums)
    return model
