"""A task: data, models, loss, metric and the recipe that training follows by default."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Literal, Protocol

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from hvd_gossip.tasks.labels import BatchWeight, labels_of

__all__ = [
    "ACCURACY",
    "DataSummary",
    "LabeledSamples",
    "Metric",
    "Precision",
    "Recipe",
    "SampleError",
    "Samples",
    "Task",
    "check_one_for_each",
    "correct",
    "large_recipe",
    "logits_of",
    "numbered_classes",
    "skew_labels",
]

Precision = Literal["fp32", "tf32", "bf16", "fp16", "auto"]


class SampleError(ValueError):
    """Samples cannot be read. The message names file and cause, so the rank that meets it needs no traceback."""

    is_explained = True


class Samples(Protocol):
    """A task's training or test set: a dataset from which PyTorch's DataLoader fetches whole batches."""

    def __len__(self) -> int:
        """Return the number of samples."""
        ...

    def __getitems__(self, indices: list[int]) -> tuple[Any, Any]:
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
    """Default hyperparameters of a task, used for the options that the user does not set.

    Attributes:
        epochs: number of epochs.
        batch_size: batch size per replica.
        lr: learning rate for a single replica, before `--lr.scaling` applies.
        weight_decay: weight decay (L2 penalty).
        warmup_epochs: number of epochs over which the learning rate rises to its scaled value.
        max_lr: upper limit of the scaled learning rate. Setting it also adapts the recipe to the number of replicas,
            so that no epoch ends with a small batch and a run has at least 40 steps.
        optimizer: the optimizer that `lr` was chosen for, named as in `--optimizer.name`. sgd uses momentum 0.9.
            A run with another optimizer needs `--lr.base`.
        max_global_batch: with many replicas, `batch_size` shrinks until all batches together have about this size, but
            not below a sixteenth of itself. The batches of a short epoch also get similar sizes.
        clip_norm: the default of `--optimizer.clip_norm`.
        precision: the default of `--precision`.
        channels_last: the default of `--channels_last`.
        compile: the default of `--compile`.
        evaluate: the default of `--evaluate`.
        checkpoint_gap: the default of `--checkpoint_gap`, in minutes.
        workers: the largest useful number of data loader workers. A rank starts as many as it has spare cores for.
        seed_batches: whether `Task.augment` runs in the workers, with a seed for each batch. Otherwise, it runs in the
            training process, with one generator per replica.
        vmap_on_gpu: whether a simulation on a GPU computes as many replicas together as fit its memory, in any
            precision and memory format. This suits models that are too small to keep a GPU busy.
        by_model: the `lr` and `max_lr` of models that need their own, as in `{"gpt": {"lr": 0.1}}`.
        accumulation: number of batches whose gradients a replica accumulates for one step.
        steps_per_epoch: number of steps in an epoch, or 0 for one pass over the training set.
    """

    epochs: int = 10
    batch_size: int = 32
    lr: float = 0.02
    weight_decay: float = 1e-4
    warmup_epochs: float = 1.0
    max_lr: float | None = None
    optimizer: str = "sgd"
    max_global_batch: int | None = None
    clip_norm: float = 0.0
    precision: Precision = "fp32"
    channels_last: bool = False
    compile: bool = False
    evaluate: Literal["all", "sample", "averaged"] = "all"
    checkpoint_gap: float = 0.0
    workers: int = 0
    seed_batches: bool = False
    vmap_on_gpu: bool = False
    by_model: Mapping[str, Mapping[str, Any]] = field(default_factory=dict, hash=False)
    accumulation: int = 1
    steps_per_epoch: int = 0

    def for_model(self, name: str) -> Recipe:
        """Return the recipe with the learning rates that `by_model` gives for a model."""
        return replace(self, **self.by_model.get(name, {}))


large_recipe = partial(Recipe, precision="auto", evaluate="sample", checkpoint_gap=10.0, seed_batches=True)
"""Creates the recipe of a task that is meant for many GPUs."""


@dataclass(frozen=True)
class Metric:
    """An evaluation metric, computed by applying `finish` to the mean of `per_sample` over the test set.

    Samples whose labels are all ignored are left out.

    Attributes:
        name: the name used in logs and tables.
        per_sample: a function that maps outputs and targets to one float per sample, with shape [samples].
        finish: a function applied to the mean, for example the exponential for perplexity.
        higher_is_better: whether higher values are better.
        unit: "%" if the metric is a fraction between 0 and 1 that should be shown as a percentage.
        adapt: for a metric that depends on the evaluation data, a function that returns the metric for another dataset.
    """

    name: str
    per_sample: Callable[[Any, Any], Tensor]
    finish: Callable[[float], float] = float
    higher_is_better: bool = True
    unit: str = ""
    adapt: Callable[[Samples], Metric] | None = None

    def text(self, value: float) -> str:
        """Format a value of the metric for display.

        Example:
            >>> ACCURACY.text(0.97222)
            '97.22 %'
        """
        return f"{100 * value:.2f} %" if self.unit == "%" else f"{value:.4g}{self.unit and ' ' + self.unit}"


def logits_of(outputs: Any) -> Any:
    """Return the entry or attribute `logits` of a model's outputs, the logits beside a loss, or else the outputs."""
    if isinstance(outputs, Mapping):
        return outputs.get("logits")
    if type(outputs) is tuple and len(outputs) > 1 and all(isinstance(part, Tensor) for part in outputs[:2]):
        smaller, larger = sorted(outputs[:2], key=Tensor.dim)
        if smaller.dim() < larger.dim() and smaller.dim() <= 1:
            return larger
    return getattr(outputs, "logits", outputs)


def correct(outputs: Any, labels: Any) -> Tensor:
    """Return 1 for each sample whose largest output is that of its label, and 0 for the others.

    Args:
        outputs: logits of shape [samples, classes].
        labels: int64 of shape [samples].

    Example:
        >>> correct(torch.tensor([[0.1, 0.9], [0.8, 0.2]]), torch.tensor([1, 1]))
        tensor([1., 0.])
    """
    return (logits_of(outputs).argmax(dim=1) == labels_of(labels)).float()


ACCURACY = Metric("accuracy", correct, unit="%")
"""The fraction of samples that are classified correctly."""


@dataclass(frozen=True)
class DataSummary:
    """How a data folder was read. A run prints this summary and stores it as data.json.

    Attributes:
        classes: the name of each class, in the order of the model's outputs.
        test: the folders, speakers or files that form the test set, relative to the data folder.
        rule: how the test set was chosen, in words.
        validation: the folders or files that form the validation set, if the data includes one.
    """

    classes: tuple[str, ...]
    test: tuple[str, ...]
    rule: str = "defined by the dataset"
    validation: tuple[str, ...] = ()


@dataclass(frozen=True)
class Task:
    """A learning problem: datasets, models, a loss, a metric and default hyperparameters.

    Attributes:
        name: the name used in logs and tables.
        train: the training set. In a task file, this can be any PyTorch dataset of (input, target) pairs, longer
            tuples or dicts.
        test: the test set.
        models: model constructors by name. The first is the default. Each model is called with a batch of inputs.
        source: where the data and the recipe come from.
        loss: a function that maps outputs and targets to the mean loss of the batch. If the batch is a dict, it takes
            the place of the targets. In a task file, the default is the model's own loss, or else the cross entropy
            of a classifier.
        metric: the evaluation metric. In a task file, this can also be an object with the interface of torchmetrics,
            or a dict of names to metrics, of which the first judges the run. The default is then the loss unless the
            model is a classifier.
        target: the value of the metric that training should reach, or None.
        labels: int64 labels of shape [training samples], used to create non-IID shards. None for unlabeled data.
        augment: a function that takes a batch of training inputs and a generator and returns randomly augmented
            inputs, or None.
        recipe: the default hyperparameters.
        groups: int64 group IDs of shape [training samples]. Samples in the same group, such as those of one speaker,
            are held out for validation together. None if the samples are independent.
        plain: the training set with evaluation-time preprocessing, if that differs from `train`.
        min_batch_size: a final batch smaller than this is merged into the previous batch. The trainer raises it to 2
            if the model cannot train on a single sample, as with BatchNorm.
        validation: the validation set, if the data includes one. `data.validation` then uses it instead of holding out
            training samples, and `ReduceLROnPlateau` follows it.
        digest: a checksum of the data, which lets reports detect runs trained on different data, or None.
        summary: the classes and the test set of data that was read from a folder, or None.
        collate_fn: in a task file, a function that joins a list of samples to a batch, as in a `DataLoader`, or None.
        test_batch_size: the batch size of evaluations (default: 128, or the recipe's batch size for dicts).
        batch_weight: counts the labels of a batch, by which it is weighted in training and evaluation. In a task file,
            it follows from the arguments with which the loss calls `cross_entropy` or `nll_loss`.
        test_loss: the loss in evaluations, or None for no test loss. By default, this is `loss` if it applies to the
            outputs of the model in evaluation mode.
        files: checksums of the code in a task file and in the modules beside it that it imports. `load` sets them.
        optimizer: a function that takes the model and the peak learning rate, and returns an optimizer. It replaces
            the recipe's `optimizer` and `weight_decay`.
        scheduler: a function that takes the optimizer and the number of steps in the run, and returns an
            `LRScheduler`. It replaces the warmup and the decay.
        log: a function that process 0 calls with each record of the run, or None.
    """

    name: str
    train: Samples
    test: Samples
    models: Mapping[str, Callable[[], nn.Module]]
    source: str
    loss: Callable[[Any, Any], Tensor] = F.cross_entropy
    metric: Metric | Any = ACCURACY
    target: float | None = None
    labels: Tensor | None = None
    augment: Callable[[Any, torch.Generator], Any] | None = None
    recipe: Recipe = Recipe()
    groups: Tensor | None = None
    plain: Samples | None = None
    min_batch_size: int = 1
    validation: Samples | None = None
    digest: str | None = None
    summary: DataSummary | None = None
    collate_fn: Callable[[Any], Any] | None = None
    test_batch_size: int | None = None
    files: Mapping[str, str] | None = None
    optimizer: Callable[[Any, float], Optimizer] | None = None
    scheduler: Callable[[Optimizer, int], LRScheduler] | None = None
    log: Callable[[dict[str, Any]], object] | None = None
    batch_weight: BatchWeight = field(default_factory=BatchWeight)
    test_loss: Callable[[Any, Any], Tensor] | Literal["same"] | None = "same"

    @property
    def model(self) -> str:
        """The name of the default model."""
        return next(iter(self.models))


def numbered_classes(count: int) -> tuple[str, ...]:
    """Return the names of classes that the data only numbers."""
    return tuple(map(str, range(count)))


def check_one_for_each(task: Task, name: str) -> None:
    """Check that the `labels` or `groups` of a task, if it has them, are as many as its training samples."""
    if (values := getattr(task, name)) is not None and len(values) != len(task.train):
        raise ValueError(
            f"Task {task.name!r} has {len(values):,} {name} for {len(task.train):,} training samples, but needs one "
            "per sample."
        )


def skew_labels(task: Task) -> Tensor:
    """Return the labels by which shards are skewed.

    Raises:
        ValueError: the task has not one for each training sample.
    """
    if task.labels is None or task.labels.numel() != len(task.labels):
        raise ValueError(
            f"--data.dirichlet requires labels, but task {task.name!r} has none. Remove the option, or set Task.labels "
            "to one number per training sample."
        )
    check_one_for_each(task, "labels")
    return task.labels
