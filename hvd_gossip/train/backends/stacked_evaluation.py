"""Evaluation and norms of a simulator's stacked replicas, as on ranks."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor, nn

from hvd_gossip.sim import Simulator, Stack
from hvd_gossip.tasks import Task
from hvd_gossip.torch import batch_norm
from hvd_gossip.train import norms
from hvd_gossip.train.evaluate import BATCH_SIZE, Evaluation, batch_totals, means, test_batches, totals

__all__ = ["averaged_model", "evaluate", "measure_norms"]

CHUNK_SAMPLES = 1024
"""Replicas are evaluated together until they have so many samples."""


@torch.no_grad()
def evaluate(stack: Stack, task: Task, device: torch.device, inputs: Iterable[list[Tensor] | None]) -> Evaluation:
    """Evaluate every replica, and their mean, on the whole test set.

    Args:
        stack: the replicas.
        task: whose test set and metric.
        device: of the replicas.
        inputs: of each replica's training data, for BatchNorm's statistics of the mean.
    """
    stack.model.eval()
    length = max(1, CHUNK_SAMPLES // min(BATCH_SIZE, len(task.test)))
    replicas: list[tuple[float, float]] = []
    for start in range(0, stack.n, length):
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


def averaged_model(stack: Stack, inputs: Iterable[list[Tensor] | None]) -> nn.Module:
    """Return the mean of the replicas, with BatchNorm's statistics recomputed from the data of all."""
    model = stack.averaged()
    if layers := batch_norm.layers(model):
        moments = [batch_norm.moments(model, layers, batches or []) for batches in inputs]
        by_layer = zip(*(sums for _, sums in moments), strict=True)
        sums = [torch.stack(list(replicas)).sum(dim=0) for replicas in by_layer]
        batch_norm.assign(layers, sum(count for count, _ in moments), sums)
    return model


def measure_norms(sim: Simulator) -> Tensor:
    """Return the L2 norms of parameters and gradients of all replicas, float32 `[2, n, tensors]`."""
    gradients = stacked_norms(sim.gradients.views)
    gradients[~sim.gradients.present] = torch.nan
    return torch.stack([stacked_norms(list(sim.stack.parameters.values())), gradients])


def stacked_norms(tensors: list[Tensor]) -> Tensor:
    """Return the L2 norm of each tensor `[n, *shape]` on each replica, float32 `[n, tensors]`."""
    vectors = (norms.as_dense(tensor).flatten(1) for tensor in tensors)
    return torch.stack([torch.linalg.vector_norm(vector, dim=1).float().cpu() for vector in vectors], dim=1)
