"""A task: data, models, loss, metric and the recipe that training follows by default."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Protocol

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F

__all__ = [
    "ACCURACY",
    "LabeledSamples",
    "Metric",
    "Recipe",
    "SampleError",
    "Samples",
    "Task",
    "check_one_for_each",
    "correct",
    "skew_labels",
]


class SampleError(ValueError):
    """Samples cannot be read. The message names file and cause, so the rank that meets it needs no traceback."""

    is_explained = True


class Samples(Protocol):
    """The training set or the test set of a task, a dataset that torch's DataLoader reads in whole batches."""

    def __len__(self) -> int:
        """Return the number of samples."""
        ...

    def __getitems__(self, indices: list[int]) -> tuple[Tensor, Tensor]:
        """Return the inputs and targets of the samples at these indices, as one batch."""
        ...


@dataclass(frozen=True)
class LabeledSamples:
    """Inputs and their labels in memory, of which a batch is taken at once.

    Attributes:
        inputs: of shape [samples, ...].
        labels: of shape [samples, ...].
    """

    inputs: Tensor
    labels: Tensor

    def __len__(self) -> int:
        return len(self.labels)

    def __getitems__(self, indices: list[int]) -> tuple[Tensor, Tensor]:
        return take_rows(self.inputs, indices), take_rows(self.labels, indices)


def take_rows(tensor: Tensor, indices: list[int]) -> Tensor:
    """Return `tensor[indices]`, for a small batch in a third of the time; the simulator takes one for each replica.

    Example:
        >>> [take_rows(torch.arange(5), indices).tolist() for indices in ([3, 0], [-1], [])]
        [[3, 0], [4], []]
    """
    selected = torch.from_numpy(np.array(indices, dtype=np.int64))
    return tensor.index_select(0, selected) if tensor.is_cpu and min(indices, default=0) >= 0 else tensor[selected]


@dataclass(frozen=True)
class Recipe:
    """Hyper-parameters that training uses where the user gives none.

    Attributes:
        epochs: passes over the data.
        batch_size: samples for each replica and step.
        lr: learning rate of one replica, before it is scaled with the number of replicas.
        weight_decay: factor of the parameters that is added to the gradient.
        warmup_epochs: epochs in which the learning rate rises from that of one replica to the scaled one.
        max_lr: the highest scaled learning rate. With it the recipe is fitted to the number of replicas: beside this
            limit, the last batch of an epoch is no small one, and a run takes at least 40 steps.
        optimizer: the one that the learning rate is meant for, as `--optimizer.name` names it; sgd has momentum 0.9.
    """

    epochs: int = 10
    batch_size: int = 32
    lr: float = 0.02
    weight_decay: float = 1e-4
    warmup_epochs: float = 1.0
    max_lr: float | None = None
    optimizer: str = "sgd"


@dataclass(frozen=True)
class Metric:
    """The measure by which models are compared: `finish(mean over the test samples of per_sample)`.

    Attributes:
        name: its name in records and tables.
        per_sample: function of outputs and targets that returns one float for each sample, of shape [samples].
        finish: function of the mean, for example the exponential for a perplexity.
        higher_is_better: whether a model with a higher value is better.
        unit: "%" where the metric is a fraction of 1 that is shown in percent.
        adapt: return the metric for other samples than the test set, where it depends on them.
    """

    name: str
    per_sample: Callable[[Tensor, Tensor], Tensor]
    finish: Callable[[float], float] = float
    higher_is_better: bool = True
    unit: str = ""
    adapt: Callable[[Samples], Metric] | None = None

    def text(self, value: float) -> str:
        """Return a value as people read it.

        Example:
            >>> ACCURACY.text(0.97222)
            '97.22 %'
        """
        return f"{100 * value:.2f} %" if self.unit == "%" else f"{value:.4g}{self.unit and ' ' + self.unit}"


def correct(outputs: Tensor, labels: Tensor) -> Tensor:
    """Return 1 for each sample whose largest output is that of its label, and 0 for the others.

    Args:
        outputs: logits of shape [samples, classes].
        labels: int64 of shape [samples].

    Example:
        >>> correct(torch.tensor([[0.1, 0.9], [0.8, 0.2]]), torch.tensor([1, 1]))
        tensor([1., 0.])
    """
    return (outputs.argmax(dim=1) == labels).float()


ACCURACY = Metric("accuracy", correct, unit="%")
"""The fraction of samples that are classified correctly."""


@dataclass(frozen=True)
class Task:
    """A learning problem with everything that training needs to know about it.

    Attributes:
        name: its name in records and tables.
        train: the training set; in a task file also any dataset of torch whose items are pairs (input, target).
        test: the test set.
        models: constructors by name; the first is the default. The forward pass of a model takes a batch of inputs.
        source: where the data and the recipe come from.
        loss: function of outputs and targets that returns the mean loss of a batch.
        metric: the measure by which models are compared.
        target: value of the metric that training should reach, or None.
        labels: int64 of shape [training samples], from which skewed shards are drawn; None where samples have no label.
        augment: function of a batch of training inputs and a generator that returns the inputs changed at random, or
            None.
        recipe: hyper-parameters that training uses where the user gives none.
        groups: int64 of shape [training samples]; samples with the same number, such as those of one speaker, are held
            out for validation together. None where each sample stands for itself.
        plain: the training samples as the model sees them in an evaluation, where that is not as in `train`.
        min_batch_size: a last batch with fewer samples joins the one before it. Training raises it to 2 for a model
            whose BatchNorm has no statistics of a single sample.
        validation: the validation set, if the data comes with one. `data.validation` then uses it, and holds out no
            training samples.
        digest: a checksum of the data, by which reports notice runs whose data differ; None if there is none.
    """

    name: str
    train: Samples
    test: Samples
    models: Mapping[str, Callable[[], nn.Module]]
    source: str
    loss: Callable[[Tensor, Tensor], Tensor] = F.cross_entropy
    metric: Metric = ACCURACY
    target: float | None = None
    labels: Tensor | None = None
    augment: Callable[[Tensor, torch.Generator], Tensor] | None = None
    recipe: Recipe = Recipe()
    groups: Tensor | None = None
    plain: Samples | None = None
    min_batch_size: int = 1
    validation: Samples | None = None
    digest: str | None = None

    @property
    def model(self) -> str:
        """The name of the default model."""
        return next(iter(self.models))


def check_one_for_each(task: Task, name: str) -> None:
    """Check that the `labels` or `groups` of a task, if it has them, are as many as its training samples."""
    if (values := getattr(task, name)) is not None and len(values) != len(task.train):
        raise ValueError(
            f"task {task.name!r} has {len(values):,} {name} for {len(task.train):,} training samples: expected one for "
            "each"
        )


def skew_labels(task: Task) -> Tensor:
    """Return the labels by which shards are skewed.

    Raises:
        ValueError: the task has not one for each training sample.
    """
    if task.labels is None or task.labels.numel() != len(task.labels):
        raise ValueError(
            f"got data.dirichlet, but task {task.name!r} has no labels to skew shards by: leave it out, or give the "
            "Task labels, one number for each training sample"
        )
    check_one_for_each(task, "labels")
    return task.labels
