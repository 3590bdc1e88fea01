"""Evaluation of every replica and of their mean on the test set."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from hvd_gossip import torch as hvd
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport import allreduce
from hvd_gossip.tasks import Metric, Task
from hvd_gossip.tasks.base import SampleError

__all__ = ["BATCH_SIZE", "Evaluation", "batch_totals", "evaluate", "loss_name", "means", "test_batches", "totals"]

BATCH_SIZE = 128


@dataclass(frozen=True)
class Evaluation:
    """Loss and metric of a task.

    Attributes:
        loss: of the averaged model, with BatchNorm's statistics recomputed.
        score: the metric of the averaged model.
        losses: of each replica.
        scores: the metric of each replica.
    """

    loss: float
    score: float
    losses: list[float]
    scores: list[float]

    def record(self, metric: Metric) -> dict[str, Any]:
        """Return the entries of a record, named after the metric."""
        name = metric.name
        return {
            "metric": name,
            name: self.score,
            f"{name}_mean": float(np.mean(self.scores)),
            f"{name}_worst": float((np.min if metric.higher_is_better else np.max)(self.scores)),
            f"{name}_replicas": self.scores,
            loss_name(metric): self.loss,
            f"{loss_name(metric)}_replicas": self.losses,
        }


def loss_name(metric: Metric) -> str:
    """Return the entry of the loss on the test set, which gives way to a metric of the same name."""
    return "test_loss" if metric.name == "loss" else "loss"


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


def evaluate(
    model: nn.Module, task: Task, ranks: World, device: torch.device, batches: Iterable[Tensor] | None = None
) -> Evaluation:
    """Evaluate each rank's own replica on the whole test set, and the averaged model in parts on all ranks.

    Args:
        model: this rank's replica.
        task: whose test set and metric.
        ranks: the world.
        device: of the model.
        batches: inputs of this rank's training data, for BatchNorm's statistics of the averaged model.
    """
    training = model.training
    try:
        own, message = means(task, totals(model, task, device).tolist()), None
    except SampleError as error:
        message = str(error)
    # All ranks read all test samples, and each of them would tell of a damaged one.
    ranks.raise_collectively(message)
    with hvd.averaged(model, batches):
        mean = allreduce.sum_(ranks, totals(model, task, device, ranks.size, ranks.rank))
    model.train(training)
    replicas = ranks.allgather(own)
    loss, score = means(task, mean.tolist())
    return Evaluation(loss, score, [loss for loss, _ in replicas], [score for _, score in replicas])
