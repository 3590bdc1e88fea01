"""The model of a run; that of a task file is tried on a batch, so that its mistakes are told before the run."""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import warnings

import torch
from torch import Tensor, nn

from hvd_gossip.sim.gradients import Gradients
from hvd_gossip.sim.stack import Stack
from hvd_gossip.tasks import Task, is_user_task
from hvd_gossip.tasks.base import SampleError
from hvd_gossip.tasks.user_module import explained
from hvd_gossip.torch import batch_norm
from hvd_gossip.train.backends.device import kept_random_state
from hvd_gossip.train.backends.evaluation import batch_totals, test_batches
from hvd_gossip.train.options import TrainConfig
from hvd_gossip.train.setup import Setup

__all__ = ["build_model", "choose_chunk", "fit_batches", "model_of", "overlapping_parts"]


def build_model(setup: Setup, device: torch.device) -> nn.Module:
    """Build the model from the seed of the run.

    Raises:
        ValueError: model, samples, loss and metric of a task file do not fit each other.
    """
    model = model_of(setup.config, setup.task, device)
    tables = (module for module in model.modules() if isinstance(module, nn.Embedding | nn.EmbeddingBag))
    if setup.config.optimizer.clip_norm and any(table.sparse for table in tables):
        raise ValueError("PyTorch cannot clip sparse gradients. Use --optimizer.clip_norm 0, or dense embeddings.")
    return model


def model_of(config: TrainConfig, task: Task, device: torch.device) -> nn.Module:
    """Do `build_model` without the other parts of a run."""
    assert config.model is not None
    torch.manual_seed(config.seed)
    if not is_user_task(config.task):
        return task.models[config.model]().to(device)
    with explained(title := f"task {config.task}, model {config.model!r}"):
        model = task.models[config.model]()
        if not isinstance(model, nn.Module) or not any(parameter.requires_grad for parameter in model.parameters()):
            raise SampleError(f"expected a torch.nn.Module with trainable parameters, but got {type(model).__name__}.")
    with kept_random_state(device):
        try_model(model.to(device), task, device, title)
    return model


@torch.no_grad()
def try_model(model: nn.Module, task: Task, device: torch.device, title: str) -> None:
    """Evaluate the first batch of the test set; this also gives lazy modules their parameters."""
    batch = task.test.__getitems__(next(iter(test_batches(len(task.test)))))
    model.eval()
    with explained(f"{title}: the model, loss or metric fails on the first test samples"):
        inputs, targets = (tensor.to(device) for tensor in batch)
        outputs = model(inputs)
        if not isinstance(scores := task.metric.per_sample(outputs, targets), Tensor):
            raise SampleError(f"the metric must return a tensor of shape [samples], but got {type(scores).__name__}.")
        batch_totals(task, outputs, targets)
    model.train()
    if scores.numel() != len(targets):
        warnings.warn(
            f"{title}: the metric returned shape {tuple(scores.shape)} for {len(targets)} samples instead of one "
            "number per sample. The logged value is the sum of its output divided by the number of samples.",
            stacklevel=2,
        )


@torch.no_grad()
def fit_batches(setup: Setup, model: nn.Module, device: torch.device) -> Setup:
    """Return the parts of a run, without batches of a single sample if the model's BatchNorm refuses these.

    Raises:
        ValueError: all batches are too small.
    """
    task, values = setup.task, []
    if is_user_task(setup.config.task) and (layers := batch_norm.layers(model)):
        with kept_random_state(device), contextlib.ExitStack() as hooks:
            for layer in layers:
                hooks.enter_context(layer.register_forward_hook(lambda _, x, y: values.append(y[:, 0].numel())))
            inputs, _ = task.test.__getitems__(next(iter(test_batches(len(task.test)))))
            model.eval()(inputs.to(device))
            model.train()
        if len(inputs) in values:
            task = dataclasses.replace(task, min_batch_size=max(2, task.min_batch_size))
    if (size := setup.config.data.batch_size or 1) < task.min_batch_size:
        raise ValueError(
            f"--data.batch_size must be at least {task.min_batch_size} for this task and model, but got {size}."
        )
    return setup._replace(task=task)


def overlapping_parts(model: nn.Module, setup: Setup) -> list[nn.Module]:
    """Return the modules that may wait for their average until they are called.

    A user's model may use the parameters of a child without calling it, as it does with a `ModuleList`.
    """
    return list(model.children()) if type(model) is nn.Sequential or not is_user_task(setup.config.task) else []


def choose_chunk(model: nn.Module, setup: Setup, device: torch.device) -> int | None:
    """Return 1 if simulated replicas must be computed one by one, or else None.

    `torch.func.vmap` refuses much that is common in people's models: `F.dropout`, `item()`, masks, `if` on a tensor.
    """
    task = setup.task
    if not is_user_task(setup.config.task):
        return None
    with kept_random_state(device):
        inputs, targets = task.train.__getitems__(list(range(min(len(task.train), setup.config.data.batch_size or 1))))
        with explained(f"task {setup.config.task} fails on the first training samples"):
            inputs = inputs if task.augment is None else task.augment(inputs, torch.Generator())
            pair = Gradients(Stack(copy.deepcopy(model), 2), lambda f, x, y: task.loss(f(x), y), 2, "ranks", 0)
            try:
                pair.compute([(inputs.to(device), targets.to(device))] * 2)
            except (ValueError, RuntimeError):
                return 1
    return None
