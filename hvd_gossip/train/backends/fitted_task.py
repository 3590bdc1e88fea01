"""The loss and the metric of a task file, which are decided once, by trying its model in both modes."""

from __future__ import annotations

import contextlib
import dataclasses
import warnings
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from hvd_gossip.tasks import ACCURACY, Metric, Task
from hvd_gossip.tasks.base import SampleError, logits_of
from hvd_gossip.tasks.datasets import ConvertedSamples, is_dict_batch, targets_of
from hvd_gossip.tasks.labels import BatchWeight, integer_labels, labels_of
from hvd_gossip.tasks.losses import Loss, classifier_loss, explained_loss, has_classes, is_classifier, own_loss
from hvd_gossip.tasks.metrics import LOSS, MetricSet, parts_of
from hvd_gossip.tasks.user_module import explained
from hvd_gossip.train.backends.computation import AUTOCAST_DTYPES, autocast
from hvd_gossip.train.backends.evaluation import evaluate, widened
from hvd_gossip.train.backends.loading import Batch
from hvd_gossip.train.backends.metric_check import check_per_sample
from hvd_gossip.train.backends.totals import Totals
from hvd_gossip.train.backends.trial_passes import Observer, first_test_batch, training_batch, trial
from hvd_gossip.train.options import TrainConfig
from hvd_gossip.train.records.entries import Scores, check_metric
from hvd_gossip.train.setup import Setup
from hvd_gossip.utils.batches import LABEL_NAMES, Arguments, call_model, keywords_for, signature_of, tensors_of

__all__ = ["converted", "describe_call", "evaluation_title", "fit_task", "other_form", "title_of", "training_title"]

Convert = Callable[[Any, Any], Batch]


def title_of(config: TrainConfig) -> str:
    """Return the name of a model in messages."""
    return f"task {config.task}, model {config.model!r}"


def training_title(config: TrainConfig) -> str:
    """Return how the message about a failed trial in training mode begins."""
    return f"task {config.task} fails on the first training samples{describe_precision(config)}"


def evaluation_title(config: TrainConfig) -> str:
    """Return how the message about a failed trial in evaluation mode begins."""
    return f"{title_of(config)}: the model, loss or metric fails on the first test samples{describe_precision(config)}"


def describe_precision(config: TrainConfig) -> str:
    """Return the words for a precision that not every operator supports."""
    return f" with --precision {config.precision}" if config.precision in AUTOCAST_DTYPES else ""


def describe_call(inputs: Any) -> str:
    """Return the rule by which the model is called, unless the inputs are a single tensor."""
    if isinstance(inputs, Arguments):
        return " (all items of a tuple but the last are the model's arguments, and the last is the target)"
    if isinstance(inputs, Mapping):
        keys = ", ".join(map(str, inputs))
        return f" (a dict is passed as model(**batch) if forward takes its keys, here {keys}; else as model(batch))"
    return "" if isinstance(inputs, Tensor) else " (the first item of a pair is the model's only argument)"


def with_targets(inputs: Any, targets: Any) -> Batch:
    """Return a pair as the batch of `model(inputs, targets)`."""
    return Arguments((inputs, targets)), targets


def with_labels(inputs: dict[str, Any], _: Any) -> Batch:
    """Return a dict whose model gets its labels as `labels`. The loss and the metrics get the dict as it is."""
    return {"labels" if key in LABEL_NAMES else key: value for key, value in inputs.items()}, inputs


def other_form(model: nn.Module, inputs: Any, targets: Any) -> Convert | None:
    """Return another way to call a model, by which it gets the labels of a batch, or None if there is none."""
    names, _, takes_all = signature_of(model)
    if not is_dict_batch(targets):
        return with_targets if names[1:2] == ["targets"] and not isinstance(inputs, Arguments | Mapping) else None
    has_other_name = "labels" not in inputs and any(name in inputs for name in LABEL_NAMES)
    return with_labels if takes_all and has_other_name and not {"labels", *LABEL_NAMES} & set(names) else None


def converted(task: Task, convert: Convert) -> Task:
    """Return a task whose batches pass through a function."""
    train = ConvertedSamples(task.train, convert)
    validation = None if task.validation is None else ConvertedSamples(task.validation, convert)
    return dataclasses.replace(task, train=train, test=ConvertedSamples(task.test, convert), validation=validation)


class Pass(NamedTuple):
    """One forward pass of a model.

    Attributes:
        inputs: of the model.
        outputs: what it has returned.
        targets: what the loss gets besides.
        samples: the number of samples.
        observer: has watched the model, and goes on to watch loss and metrics.
        own_loss: takes the model's own loss from such outputs, or None.
    """

    inputs: Any
    outputs: Any
    targets: Any
    samples: int
    observer: Observer
    own_loss: Loss | None


@torch.no_grad()
def fit_task(model: nn.Module, setup: Setup, device: torch.device) -> tuple[Task, int]:
    """Return the task with the batches, losses and metric that apply to its model, and a batch size that works.

    Raises:
        ValueError: model, samples, loss and metric do not fit each other.
    """
    config = setup.config
    precision = config.precision or "fp32"
    task, training, test = choose_form(model, setup, device)
    with explained(evaluation_title(config) + describe_call(test.inputs)), trial(model, device, "fp32"):
        if task.metric is ACCURACY and setup.conventions.fits_metric:
            task = dataclasses.replace(task, metric=default_metric(task, test))
        if task.batch_weight.class_weights is None and task.batch_weight == BatchWeight():
            task = dataclasses.replace(task, batch_weight=fit_weight(task, training, test))
        scores = try_metrics(model, task, test, device, precision)
    if isinstance(task.metric, MetricSet) and scores.metrics:
        # Only now are the keys of a dict from `compute` known.
        task = dataclasses.replace(task, metric=dataclasses.replace(task.metric, name=next(iter(scores.metrics))))
    check_metric(config.task, task.metric, list(scores.metrics)[1:])
    if setup.conventions.checks_recipes:
        with explained(title_of(config)), trial(model, device, precision):
            check_per_sample(model, task, device, precision)
    model.train()
    warn_of_unused_entries(model, training, test, title_of(config))
    return task, training.samples


def choose_form(model: nn.Module, setup: Setup, device: torch.device) -> tuple[Task, Pass, Pass]:
    """Return `fit_losses` for the batches as they are, or for their other form if the model needs that."""
    inputs, targets, _ = first_test_batch(setup.task, device)
    convert = other_form(model, inputs, targets)
    fit = partial(fit_losses, model, setup.config, device)
    if convert is None:
        return fit(setup.task)
    try:
        fitted = fit(setup.task)
    except SampleError:
        return fit(converted(setup.task, convert))
    # A wrapper with **kwargs may hide a model that computes its loss only for the name `labels`.
    if convert is with_labels and setup.task.loss is F.cross_entropy and fitted[1].own_loss is None:
        with contextlib.suppress(SampleError):
            other = fit(converted(setup.task, convert))
            return other if other[1].own_loss else fitted
    return fitted


def fit_losses(model: nn.Module, config: TrainConfig, device: torch.device, task: Task) -> tuple[Task, Pass, Pass]:
    """Return the task with its losses for training and evaluation, and a pass in either mode."""
    is_default = task.loss is F.cross_entropy
    # One sample could not tell a loss from a prediction, and a whole batch may fit a GPU only with autocast.
    size = max(2, task.min_batch_size)
    try:
        task, training = fit_training(model, config, device, task, size)
    except SampleError:
        if config.data.batch_size in (None, size):
            raise
        task, training = fit_training(model, config, device, task, config.data.batch_size or 1)
    inputs, targets, indices = first_test_batch(task, device)
    with explained(evaluation_title(config)), trial(model, device, config.precision):
        test = run(model.eval(), (inputs, targets), len(indices))
        test = test._replace(outputs=widened(test.outputs, config.precision or "fp32"))
        if task.test_loss == "same":
            loss = default_test_loss(training, test) if is_default else own_test_loss(task.loss, training, test)
            task = dataclasses.replace(task, test_loss=loss)
    if callable(task.test_loss) and task.test_loss is not task.loss:
        task = dataclasses.replace(task, test_loss=partial(explained_loss, config.task, task.test_loss))
    return task, training, test


def fit_training(
    model: nn.Module, config: TrainConfig, device: torch.device, task: Task, size: int
) -> tuple[Task, Pass]:
    """Return the task with its training loss, and a pass over this many samples."""
    with explained(training_title(config)):
        batch = training_batch(task, size, device)
    with explained(training_title(config) + describe_call(batch[0])), trial(model, device, config.precision):
        training = run(model.train(), batch, size)
        if task.loss is F.cross_entropy:
            task = dataclasses.replace(task, loss=partial(explained_loss, config.task, default_loss(training)))
        with torch.enable_grad(), training.observer.watching():
            task.loss(training.outputs, training.targets)
    return task, training


def run(model: nn.Module, batch: Batch, samples: int) -> Pass:
    """Call a model, and observe it."""
    inputs, given = batch
    targets = targets_of(inputs, given)
    observer = Observer()
    # Some models take gradients in their forward pass.
    with torch.set_grad_enabled(model.training), warnings.catch_warnings(action="ignore"), observer.watching():
        outputs = call_model(model, model, inputs)
    labels = labels_of(targets)
    has_read_labels = None
    if isinstance(labels, Tensor):
        # In a longer tuple, the model's labels are a copy of the target.
        arguments = tensors_of(inputs.values[1:]) if isinstance(inputs, Arguments) else []
        copies = [tensor for tensor in arguments if tensor.dtype == labels.dtype and tensor.equal(labels)]
        has_read_labels = any(map(observer.has_read, (labels, *copies)))
    return Pass(inputs, outputs, targets, samples, observer, own_loss(outputs, samples, has_read_labels))


def default_loss(training: Pass) -> Loss:
    """Return the model's own loss, or else cross entropy for a classifier."""
    if training.own_loss:
        return training.own_loss
    entries = training.outputs if isinstance(training.outputs, Mapping) else {}
    if partial_losses := [key for key, value in entries.items() if "loss" in str(key) and value is not None]:
        raise SampleError(
            f"the model returns {partial_losses[0]!r} beside its predictions, but no 'loss'. Add that entry, or give "
            "the Task a loss(outputs, targets)."
        )
    if type(training.outputs) is tuple or not is_classifier(training.outputs, training.targets):
        raise SampleError(
            "the model returns no loss, and cross entropy needs logits of shape [samples, classes, ...] with labels "
            "that are classes or probabilities. Add the entry 'labels' to a dict, or give the Task a "
            "loss(outputs, targets)."
        )
    return classifier_loss


def default_test_loss(training: Pass, test: Pass) -> Loss | None:
    """Return the default loss in evaluation mode, or None for a model that returns its loss only in training."""
    return test.own_loss if training.own_loss else default_loss(test)


def own_test_loss(loss: Loss, training: Pass, test: Pass) -> Loss | None:
    """Return the loss of the task, or None if the model returns something else in evaluation that it does not take."""
    if training.own_loss and not test.own_loss and isinstance(training.outputs, Tensor):
        return None
    try:
        with test.observer.watching():
            loss(test.outputs, test.targets)
    except SampleError:
        if form_of(training.outputs) == form_of(test.outputs):
            raise
        return None
    return loss


def form_of(outputs: Any) -> tuple[type, Any]:
    """Return the type of a model's outputs, with the keys that have values."""
    entries = outputs if isinstance(outputs, Mapping) else getattr(outputs, "__dict__", {})
    return type(outputs), {key for key, value in entries.items() if value is not None}


def fit_weight(task: Task, training: Pass, test: Pass) -> BatchWeight:
    """Return which labels count, as the loss has told `cross_entropy` or `nll_loss`."""
    # A loss may mask labels by hand. Those that name no class cannot be predicted.
    has_accuracy = any(part is ACCURACY for part in parts_of(task.metric).values()) and has_classes(
        test.outputs, test.targets
    )
    classes = logits_of(test.outputs).shape[1] if has_accuracy else None
    for each in (test, training):
        if (labels := integer_labels(each.targets)) is None:
            continue
        for seen, ignore_index, class_weights in each.observer.classifications:
            count = int((seen != ignore_index).sum())
            weights = [BatchWeight(ignore_index, shift, classes) for shift in range(min(2, labels.dim()))]
            # An auxiliary loss has other labels.
            if fitting := [weight for weight in weights if weight(labels, each.samples) == count]:
                on_cpu = None if class_weights is None else class_weights.detach().to("cpu", torch.float64)
                return dataclasses.replace(fitting[0], class_weights=on_cpu)
    return BatchWeight(classes=classes)


def default_metric(task: Task, test: Pass) -> Metric:
    """Return accuracy if each sample has one class, and otherwise the loss."""
    labels = labels_of(test.targets)
    if has_classes(test.outputs, labels) and labels.numel() == len(labels) == test.samples:
        return ACCURACY
    if task.test_loss is None:
        raise SampleError("the model has no loss in evaluation mode and is no classifier. Give the Task a metric.")
    return LOSS


def try_metrics(model: nn.Module, task: Task, test: Pass, device: torch.device, precision: str) -> Scores:
    """Return the scores of the first test batch, or of the whole test set if a metric needs more samples."""
    found = Totals(task, device)
    with warnings.catch_warnings(action="ignore"):
        with test.observer.watching():
            with autocast(device, precision):
                found.update_sums(test.outputs, test.targets, test.samples)
            found.update_objects(test.outputs, test.targets)
        try:
            scores = found.compute()
        except SampleError:
            scores = evaluate(model, task, device, precision=precision).compute()
    if not isinstance(scores.score, float):
        raise SampleError(
            f"the run is judged by the metric {next(iter(scores.metrics), task.metric.name)!r}, which must be a single "
            "number. Let it average its values, or put another metric first."
        )
    return scores


def warn_of_unused_entries(model: nn.Module, training: Pass, test: Pass, title: str) -> None:
    """Warn of tensors in a dict that neither the model nor the loss or a metric reads, such as a misspelled mask."""
    is_hidden = any(isinstance(module, torch.jit.ScriptModule) for module in model.modules())
    names, _, takes_all = signature_of(model)
    if (
        not isinstance(training.inputs, Mapping)
        or not keywords_for(model, training.inputs)
        or (is_hidden and takes_all)
    ):
        return
    used = {*names, "labels", *LABEL_NAMES}
    for each in (training, test):
        used |= {key for key, value in each.inputs.items() if each.observer.has_read(value)}
    if unused := [key for key, value in training.inputs.items() if isinstance(value, Tensor) and key not in used]:
        warnings.warn(f"{title}: forward does not take {', '.join(map(repr, unused))}, which is unused.", stacklevel=1)
