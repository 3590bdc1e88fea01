"""The model of a run. That of a task file is a black box, which is tried on a few samples before the run."""

from __future__ import annotations

import contextlib
import dataclasses
import warnings
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from hvd_gossip.migrations.runs import Conventions
from hvd_gossip.sim.gradients import Gradients
from hvd_gossip.sim.stack import Stack
from hvd_gossip.tasks import ACCURACY, Metric, Task, is_user_task
from hvd_gossip.tasks.base import SampleError, default_loss, logits_of
from hvd_gossip.tasks.datasets import augmented, is_dict_batch, targets_of
from hvd_gossip.tasks.labels import labels_of
from hvd_gossip.tasks.user_module import explained
from hvd_gossip.torch.sync_batch_norm import local_statistics
from hvd_gossip.train.backends.computation import batch_loss
from hvd_gossip.train.backends.device import kept_random_state
from hvd_gossip.train.backends.evaluation import batch_totals, is_close, test_batches
from hvd_gossip.train.backends.loading import Batch
from hvd_gossip.train.options import TrainConfig
from hvd_gossip.train.setup import Setup
from hvd_gossip.utils.batches import (
    Arguments,
    call_model,
    copy_batch,
    count_samples,
    keywords_for,
    on_device,
    tensors_of,
)
from hvd_gossip.utils.checksums import checksum
from hvd_gossip.utils.model_state import Snapshot, preserved
from hvd_gossip.utils.seeding import seed_python, seeded
from hvd_gossip.utils.torch_internals import BatchNorm

__all__ = ["build_model", "check_simulated_model", "model_of", "overlapping_parts", "warn_of_lost_state"]

TRIAL_SAMPLES = 3


def build_model(setup: Setup, device: torch.device) -> tuple[nn.Module, Setup]:
    """Build the model from the seed of the run, and return it with a task whose defaults are fitted to it.

    Raises:
        ValueError: model, samples, loss and metric of a task file do not fit each other.
    """
    config = setup.config
    model, task = model_of(config, setup.task, device, setup.conventions)
    tables = (module for module in model.modules() if isinstance(module, nn.Embedding | nn.EmbeddingBag))
    if config.optimizer.clip_norm and any(table.sparse for table in tables):
        raise ValueError("PyTorch cannot clip sparse gradients. Use --optimizer.clip_norm 0, or dense embeddings.")
    if is_user_task(config.task):
        check_metric(model, task, device, title_of(config))
        task = dataclasses.replace(task, min_batch_size=smallest_batch(setup, model, device))
        warn_of_own_generator(task, config)
    if (size := config.data.batch_size or 1) < task.min_batch_size:
        raise ValueError(
            f"--data.batch_size must be at least {task.min_batch_size} for this task and model, but got {size}."
        )
    return model, setup._replace(task=task)


def new_model(config: TrainConfig, task: Task, seeds_python: bool) -> nn.Module:
    """Call the constructor of the model with the seed of the run."""
    assert config.model is not None
    torch.manual_seed(config.seed)
    if not is_user_task(config.task):
        return task.models[config.model]()
    if seeds_python:
        seed_python(config.seed)
    with explained(title_of(config)):
        model = task.models[config.model]()
        if not isinstance(model, nn.Module) or not any(parameter.requires_grad for parameter in model.parameters()):
            raise SampleError(f"expected a torch.nn.Module with trainable parameters, but got {type(model).__name__}.")
    return model


def model_of(config: TrainConfig, task: Task, device: torch.device, conventions: Conventions) -> tuple[nn.Module, Task]:
    """Return a model whose lazy modules have their parameters, and the task with a metric that fits it."""
    model = new_model(config, task, seeds_python=conventions.seeds_user_code).to(device)
    if is_user_task(config.task):
        task = try_evaluation(model, task, device, title_of(config), fits_metric=conventions.fits_metric)
        initialize_lazy_modules(model, task, device, config)
    return model, task


def title_of(config: TrainConfig) -> str:
    """Return the name of a model in messages."""
    return f"task {config.task}, model {config.model!r}"


def first_test_batch(task: Task, device: torch.device) -> Batch:
    """Return the first batch of an evaluation."""
    with seeded(0):
        return on_device(task.test.__getitems__(next(iter(test_batches(task)))), device)


def training_batch(task: Task, size: int, device: torch.device) -> Batch:
    """Return the first training samples as the model sees them."""
    with seeded(0):
        inputs, targets = task.train.__getitems__([index % len(task.train) for index in range(size)])
        return on_device((augmented(inputs, task.augment, torch.Generator()), targets), device)


@contextlib.contextmanager
def trial(model: nn.Module, device: torch.device) -> Iterator[None]:
    """Run a model inside with fixed random numbers, without leaving a trace and without waiting for other ranks."""
    with kept_random_state(device), seeded(0), local_statistics(), preserved(model, with_structure=True):
        yield


@torch.no_grad()
def try_evaluation(model: nn.Module, task: Task, device: torch.device, title: str, fits_metric: bool) -> Task:
    """Evaluate the first test batch, and return the task with a default metric that applies to the outputs."""
    inputs, given = first_test_batch(task, device)
    targets = targets_of(inputs, given)
    model.eval()
    snapshot = Snapshot(model)
    parameters = list(model.parameters())
    is_lazy = any(map(nn.parameter.is_lazy, (*parameters, *model.buffers())))
    what = f"{title}: the model, loss or metric fails on the first test samples"
    with kept_random_state(device), explained(what + describe_call(model, inputs)):
        outputs = call_model(model, model, inputs)
        if task.metric is ACCURACY and fits_metric and not is_classification(outputs, targets):
            task = dataclasses.replace(task, metric=Metric("loss", partial(loss_of_each, task), higher_is_better=False))
        if not isinstance(scores := task.metric.per_sample(outputs, targets), Tensor):
            raise SampleError(f"the metric must return a tensor of shape [samples], but got {type(scores).__name__}.")
        batch_totals(task, outputs, targets)
    has_new_values = any(isinstance(change.target, nn.Parameter) for change in snapshot.changes())
    # A model that creates or initializes parameters in its first pass thus does so alike on all ranks.
    if not (is_lazy or has_new_values or list(map(id, parameters)) != list(map(id, model.parameters()))):
        snapshot.restore()
    model.train()
    if is_dict_batch(given):
        warn_of_unused_entries(model, task, inputs, title)
    return task


def describe_call(model: nn.Module, inputs: Any) -> str:
    """Return the rule by which the model is called, unless the inputs are a single tensor."""
    if isinstance(inputs, Arguments):
        return " (all items of a tuple but the last are the model's arguments, and the last is the target)"
    if isinstance(inputs, Mapping):
        keys = ", ".join(map(str, inputs))
        return f" (a dict is passed as model(**batch) if forward takes its keys, here {keys}; else as model(batch))"
    return "" if isinstance(inputs, Tensor) else " (the first item of a pair is the model's only argument)"


def is_classification(outputs: Any, targets: Any) -> bool:
    """Return whether each sample has one logit for each of several classes, and one class as its label."""
    logits = logits_of(outputs)
    labels = labels_of(targets)
    if not isinstance(logits, Tensor) or not isinstance(labels, Tensor) or logits.is_nested or logits.dim() < 2:
        return False
    has_one_label = labels.shape == logits[:, 0].shape and labels.numel() == len(logits)
    return logits.shape[1] > 1 and has_one_label and not labels.is_complex() and bool((labels.long() == labels).all())


def loss_of_each(task: Task, outputs: Any, targets: Any) -> Tensor:
    """Return the mean loss of a batch once for each of its samples."""
    return task.loss(outputs, targets).reshape(1).expand(count_samples(targets))


@torch.no_grad()
def check_metric(model: nn.Module, task: Task, device: torch.device, title: str) -> None:
    """Check that the metric gives one number per sample, since a score is their sum over the number of samples."""
    inputs, given = first_test_batch(task, device)
    targets = targets_of(inputs, given)
    with trial(model, device):
        scores = task.metric.per_sample(call_model(model.eval(), model, inputs), targets)
    model.train()
    if scores.numel() != (count := count_samples(targets)):
        raise ValueError(
            f"{title}: the metric must return one number per sample, but returned shape {tuple(scores.shape)} for "
            f"{count} samples."
        )


def warn_of_unused_entries(model: nn.Module, task: Task, batch: Mapping[str, Any], title: str) -> None:
    """Warn of tensors in a dict that neither the model nor the default loss takes, such as a misspelled mask."""
    used = {id(value) for value in (*keywords_for(model, batch).values(), labels_of(batch))}
    unused = [key for key, value in batch.items() if isinstance(value, Tensor) and id(value) not in used]
    has_default_loss = default_loss in getattr(task.loss, "args", ())
    if unused and has_default_loss and keywords_for(model, batch):
        warnings.warn(f"{title}: forward does not take {', '.join(map(repr, unused))}, which is unused.", stacklevel=1)


@torch.no_grad()
def initialize_lazy_modules(model: nn.Module, task: Task, device: torch.device, config: TrainConfig) -> None:
    """Give parameters to the lazy modules that run only in training."""
    if any(map(nn.parameter.is_lazy, model.parameters())):
        with kept_random_state(device), local_statistics(), explained(training_title(config)):
            call_model(model, model, training_batch(task, TRIAL_SAMPLES, device)[0])


def training_title(config: TrainConfig) -> str:
    """Return how the message about a failed trial in training mode begins."""
    return f"task {config.task} fails on the first training samples"


def smallest_batch(setup: Setup, model: nn.Module, device: torch.device) -> int:
    """Return the size below which the last batch of an epoch joins the one before it.

    Raises:
        ValueError: the model fails on a whole training batch too, or the loss has parameters of its own.
    """
    task = setup.task
    if task.min_batch_size > 1:
        return task.min_batch_size
    norms = [module for module in model.modules() if isinstance(module, BatchNorm)]
    values: dict[BatchNorm, int] = {}

    def count(norm: Any, _: Any, outputs: Tensor) -> None:
        values[norm] = min(outputs[:, 0].numel(), values.get(norm, outputs.numel()))

    def run(size: int) -> int:
        with explained(title := training_title(setup.config)):
            batch = training_batch(task, size, device)
        with trial(model, device), contextlib.ExitStack() as hooks, warnings.catch_warnings():
            warnings.simplefilter("ignore")
            for norm in norms:
                hooks.enter_context(norm.register_forward_hook(count))
            with explained(title + describe_call(model, batch[0])):
                return count_other_parameters(model, batch_loss(task, model, model, *batch))

    smallest = 1
    try:
        others = run(1)
    except SampleError:
        others = run(max(2, setup.config.data.batch_size or 1))
        smallest = 2
    if others:
        raise ValueError(
            f"{title_of(setup.config)}: the loss depends on {others} tensors that require a gradient but are not "
            "parameters of the model, so they would not be trained. Move them into the model, or freeze them with "
            "requires_grad_(False)."
        )
    if smallest > 1:
        return smallest
    # A conditional layer may run later.
    may_run_later = len(values) < len(norms) and setup.conventions.expects_conditional_layers
    is_doubtful = may_run_later or any(size == 1 and norm.track_running_stats for norm, size in values.items())
    return min(2, setup.config.data.batch_size or 1) if is_doubtful else 1


def count_other_parameters(model: nn.Module, loss: Tensor) -> int:
    """Return on how many parameters outside the model a loss depends, such as those of a loss module."""
    own = set(map(id, model.parameters()))
    seen = set()
    pending = [loss.grad_fn]
    while pending:
        if (node := pending.pop()) is not None and node not in seen:
            seen.add(node)
            pending += [following for following, _ in node.next_functions]
    leaves = (getattr(node, "variable", None) for node in seen)
    return sum(isinstance(leaf, nn.Parameter) and id(leaf) not in own for leaf in leaves)


def warn_of_own_generator(task: Task, config: TrainConfig) -> None:
    """Warn if the same seeds give two different training batches."""
    size = min(len(task.train), max(TRIAL_SAMPLES, config.data.batch_size or 1))
    batches = [tensors_of(training_batch(task, size, torch.device("cpu"))) for _ in range(2)]
    first, second = ([checksum(tensor) for tensor in batch if not tensor.is_nested] for batch in batches)
    if first != second:
        warnings.warn(
            f"task {config.task}: the dataset, collate_fn or augment has a random generator or other state of its own. "
            "It does not follow --seed, and ranks, simulations and resumed runs will differ. Draw from the global "
            "generators of torch, numpy.random or random instead.",
            stacklevel=1,
        )


def overlapping_parts(model: nn.Module, setup: Setup) -> list[nn.Module]:
    """Return the modules that may wait for their average until they are called.

    A user's model may use the parameters of a child without calling it, as it does with a `ModuleList`.
    """
    return list(model.children()) if type(model) is nn.Sequential or not is_user_task(setup.config.task) else []


def check_simulated_model(model: nn.Module, setup: Setup, device: torch.device) -> str | None:
    """Try the model of a task file on two simulated replicas, and return why `vmap` cannot compute them, or None.

    Raises:
        ValueError: the model or the loss has state that the replicas would share.
    """
    config = setup.config
    if not is_user_task(config.task) or config.n == 1:
        return None
    loss = partial(batch_loss, setup.task, model)
    with explained(training_title(config)):
        batch = training_batch(setup.task, max(setup.task.min_batch_size, config.data.batch_size or 1), device)
        results = []
        for _ in range(2):
            with trial(model, device):
                results.append(loss(model, *copy_batch(batch)).detach())
        with trial(model, device):
            pair = Gradients(Stack(model, 2), loss, None, "ranks", 0)
            pair.compute([batch] * 2)
    # A GPU may sum in another order each time.
    if not is_close(results[0], results[1], 1e-3 if device.type == "cuda" else 1e-6):
        raise ValueError(
            f"{title_of(config)} cannot be simulated: the same batch gave two different losses, so there is state "
            "outside the model, such as in the loss or a global variable. Move it into the model, or train on ranks."
        )
    return pair.obstacle


@torch.no_grad()
def warn_of_lost_state(setup: Setup, model: nn.Module, device: torch.device) -> None:
    """Warn if a new model with this model's `state_dict` computes another loss."""
    task = setup.task
    batch = first_test_batch(task, device)
    with kept_random_state(device), warnings.catch_warnings():
        warnings.simplefilter("ignore")
        new, _ = model_of(setup.config, task, device, setup.conventions)
    try:
        new.load_state_dict(model.state_dict())
    except RuntimeError as error:
        problem = f"cannot load the saved model ({' '.join(str(error).split())[:300]})"
    else:
        losses = []
        for each in (model, new):
            with trial(each, device):
                losses.append(batch_loss(task, each.eval(), each, *copy_batch(batch)))
        if is_close(losses[0], losses[1]):
            return
        problem = "lacks state that it does not get from load_state_dict, and will not reach the saved model's score"
    warnings.warn(
        f"{title_of(setup.config)}: a new instance {problem}. Keep such state in buffers of a fixed shape, or define "
        "get_extra_state.",
        stacklevel=1,
    )
