"""The model of a run. That of a task file is a black box, which is tried on a few samples before the run."""

from __future__ import annotations

import contextlib
import dataclasses
import warnings
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from hvd_gossip.compression.fingerprints import checksums
from hvd_gossip.migrations.runs import Conventions
from hvd_gossip.sim.gradients import Gradients
from hvd_gossip.sim.stack import Stack
from hvd_gossip.tasks import Task, is_user_task
from hvd_gossip.tasks.base import SampleError
from hvd_gossip.tasks.user_module import explained
from hvd_gossip.torch.sync_batch_norm import local_statistics
from hvd_gossip.train.backends.computation import autocast, batch_loss, choose_precision
from hvd_gossip.train.backends.device import kept_random_state
from hvd_gossip.train.backends.evaluation import is_close
from hvd_gossip.train.backends.fitted_task import (
    converted,
    describe_call,
    evaluation_title,
    fit_task,
    other_form,
    title_of,
    training_title,
)
from hvd_gossip.train.backends.loading import Batch
from hvd_gossip.train.backends.trial_passes import Observer, first_test_batch, full_batch, training_batch, trial
from hvd_gossip.train.options import TrainConfig
from hvd_gossip.train.setup import Setup
from hvd_gossip.utils.batches import call_model, copy_batch, map_tensors, tensors_of
from hvd_gossip.utils.model_state import Snapshot, apply
from hvd_gossip.utils.saved_state import decode_changes, encode_changes
from hvd_gossip.utils.seeding import seed_python, seeded
from hvd_gossip.utils.torch_internals import BatchNorm

__all__ = ["build_model", "check_simulated_model", "model_of", "overlapping_parts", "warn_of_lost_state"]

TRIAL_SAMPLES = 3
NARROW = (torch.float16, torch.bfloat16)


def build_model(
    setup: Setup, device: torch.device, capability: int = 0, is_simulated: bool = False
) -> tuple[nn.Module, Setup]:
    """Build the model from the seed of the run, and return it with the precision and the task fitted to it.

    See `choose_precision` for the last two arguments.

    Raises:
        ValueError: model, samples, loss and metric of a task file do not fit each other.
    """
    model = new_model(setup.config, setup.task, seeds_python=setup.conventions.seeds_user_code)
    precision = choose_precision(setup.config.precision or "fp32", capability, model, is_simulated)
    config = dataclasses.replace(setup.config, precision=precision)
    setup = setup._replace(config=config)
    task = complete_model(model, config, setup.task, device, setup.conventions)
    tables = (module for module in model.modules() if isinstance(module, nn.Embedding | nn.EmbeddingBag))
    if config.optimizer.clip_norm and any(table.sparse for table in tables):
        raise ValueError("PyTorch cannot clip sparse gradients. Use --optimizer.clip_norm 0, or dense embeddings.")
    if is_user_task(config.task):
        task, trial_size = fit_task(model, setup._replace(task=task), device)
        check_all_trained(model, task, config, device, trial_size)
        if setup.conventions.checks_recipes:
            check_resumable(model, task, config, device, trial_size)
        task = dataclasses.replace(task, min_batch_size=smallest_batch(setup._replace(task=task), model, device))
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
    """Return a new model that is complete, and the task with batches for it."""
    model = new_model(config, task, seeds_python=conventions.seeds_user_code)
    return model, complete_model(model, config, task, device, conventions)


def complete_model(
    model: nn.Module, config: TrainConfig, task: Task, device: torch.device, conventions: Conventions
) -> Task:
    """Give a model all its parameters, of which none is trained in 16 bits. Return the task with batches for it."""
    if not is_user_task(config.task):
        model.to(device)
        return task
    if not conventions.widens_only_if_needed:
        config = dataclasses.replace(config, precision="fp32")
    is_widened = conventions.trains_in_float32 and widen_trained(model)
    try:
        task = first_pass(model.to(device), task, device, config)
    except SampleError:
        if not is_widened:
            raise
        # Frozen layers and inputs in 16 bits save memory, but only some models can mix them with float32.
        widen((*model.parameters(), *model.buffers()))
        task = first_pass(model, converted(task, in_float32), device, config)
    initialize_lazy_modules(model, task, device, config)
    return task


def widen_trained(model: nn.Module) -> bool:
    """Convert trained 16-bit parameters, which would lose small updates, and the buffers of their layers to float32.

    Returns:
        Whether there were any.
    """
    trained = {parameter for parameter in model.parameters() if parameter.requires_grad and parameter.dtype in NARROW}
    for module in model.modules():
        if trained.intersection(module.parameters(recurse=False)):
            widen(module.buffers(recurse=False))
    widen(trained)
    return bool(trained)


def widen(tensors: Iterable[Tensor]) -> None:
    """Convert 16-bit tensors to float32 in place, so that tied weights stay tied."""
    for tensor in tensors:
        if tensor.dtype in NARROW:
            tensor.data = tensor.data.float()


def in_float32(inputs: Any, targets: Any) -> Batch:
    """Return a batch with float32 in place of 16-bit floats."""
    inputs, targets = map_tensors(lambda x: x.float() if getattr(x, "dtype", None) in NARROW else x, (inputs, targets))
    return inputs, targets


@torch.no_grad()
def first_pass(model: nn.Module, task: Task, device: torch.device, config: TrainConfig) -> Task:
    """Call a model on the first test batch, and return the task with the form of batches that it has taken."""
    inputs, targets, _ = first_test_batch(task, device)
    model.eval()
    snapshot = Snapshot(model)
    parameters = list(model.parameters())
    is_lazy = any(map(nn.parameter.is_lazy, (*parameters, *model.buffers())))
    try:
        title = evaluation_title(config) + describe_call(inputs)
        with kept_random_state(device), explained(title), autocast(device, config.precision):
            call_model(model, model, inputs)
    except SampleError:
        if not is_lazy:
            snapshot.restore()
        if (convert := other_form(model, inputs, targets)) is None:
            raise
        return first_pass(model, converted(task, convert), device, config)
    has_new_values = any(isinstance(change.target, nn.Parameter) for change in snapshot.changes())
    # A model that creates or initializes parameters in its first pass thus does so alike on all ranks.
    if not (is_lazy or has_new_values or list(map(id, parameters)) != list(map(id, model.parameters()))):
        snapshot.restore()
    model.train()
    return task


@torch.no_grad()
def initialize_lazy_modules(model: nn.Module, task: Task, device: torch.device, config: TrainConfig) -> None:
    """Give parameters to the lazy modules that run only in training."""
    if any(map(nn.parameter.is_lazy, model.parameters())):
        with (
            kept_random_state(device),
            local_statistics(),
            explained(training_title(config)),
            autocast(device, config.precision),
        ):
            call_model(model, model, training_batch(task, TRIAL_SAMPLES, device)[0])


@contextlib.contextmanager
def quiet_trial(model: nn.Module, config: TrainConfig, device: torch.device) -> Iterator[None]:
    """Try training passes inside. Errors name the task, and warnings are left to the run itself."""
    title = training_title(config)
    with explained(title), trial(model, device, config.precision), warnings.catch_warnings(action="ignore"):
        yield


def is_same_loss(first: Tensor, second: Tensor, device: torch.device) -> bool:
    """Return whether two passes have given the same loss. A GPU may sum in another order each time."""
    return is_close(first, second, 1e-3 if device.type == "cuda" else 1e-6)


def smallest_batch(setup: Setup, model: nn.Module, device: torch.device) -> int:
    """Return the size below which the last batch of an epoch joins the one before it."""
    task = setup.task
    if task.min_batch_size > 1:
        return task.min_batch_size
    norms = [module for module in model.modules() if isinstance(module, BatchNorm)]
    values: dict[BatchNorm, int] = {}

    def count(norm: Any, _: Any, outputs: Tensor) -> None:
        values[norm] = min(outputs[:, 0].numel(), values.get(norm, outputs.numel()))

    try:
        with quiet_trial(model, setup.config, device), contextlib.ExitStack() as hooks:
            for norm in norms:
                hooks.enter_context(norm.register_forward_hook(count))
            batch_loss(task, model, model, *training_batch(task, 1, device))
    except SampleError:
        return 2
    # A conditional layer may run later.
    may_run_later = len(values) < len(norms) and setup.conventions.expects_conditional_layers
    is_doubtful = may_run_later or any(size == 1 and norm.track_running_stats for norm, size in values.items())
    return min(2, setup.config.data.batch_size or 1) if is_doubtful else 1


def check_all_trained(model: nn.Module, task: Task, config: TrainConfig, device: torch.device, size: int) -> None:
    """Check that the loss depends on no learnable tensor outside the model, such as a parameter of a loss module."""
    own = set(model.parameters())
    batch = training_batch(task, size, device)
    observer = Observer()
    leaves = []
    for _ in range(2):
        inputs, targets = copy_batch(map_tensors(lambda x: x.detach() if isinstance(x, Tensor) else x, batch))
        with quiet_trial(model, config, device), observer.watching():
            leaves.append(leaves_of(batch_loss(task, model, model, inputs, targets)) - own)
    # A model may take gradients with respect to tensors that it creates in each pass, or to fixed points.
    lasting = set() if observer.takes_gradients else leaves[0] & leaves[1]
    if others := lasting | {leaf for leaf in leaves[0] if isinstance(leaf, nn.Parameter)}:
        raise ValueError(
            f"{title_of(config)}: the loss depends on {len(others)} tensors that require a gradient but are not "
            "parameters of the model, so they would not be trained. Move them into the model, or freeze them with "
            "requires_grad_(False)."
        )


def check_resumable(model: nn.Module, task: Task, config: TrainConfig, device: torch.device, size: int) -> None:
    """Check that the second step does not depend on an attribute from the first one that checkpoints cannot hold."""
    batch = training_batch(task, size, device)

    def loss() -> Tensor:
        with seeded(0, device=device):
            return batch_loss(task, model, model, *copy_batch(batch)).detach()

    with quiet_trial(model, config, device):
        snapshot = Snapshot(model)
        loss()
        lost: list[str] = []
        saved = encode_changes(snapshot.changes(), snapshot, lost.append)
        if not lost:
            return
        uninterrupted = loss()
        snapshot.restore()
        apply(decode_changes(saved, snapshot, device))
        resumed = loss()
    if not is_same_loss(resumed, uninterrupted, device):
        raise ValueError(
            f"{title_of(config)}: the loss depends on the attribute {lost[0]}, which checkpoints cannot hold. Keep it "
            "in tensors, numbers, lists or dicts."
        )


def leaves_of(loss: Tensor) -> set[Tensor]:
    """Return the tensors that would get a gradient from a loss."""
    seen = set()
    pending = [loss.grad_fn]
    while pending:
        if (node := pending.pop()) is not None and node not in seen:
            seen.add(node)
            pending += [following for following, _ in node.next_functions]
    return {node.variable for node in seen if hasattr(node, "variable")}


def warn_of_own_generator(task: Task, config: TrainConfig) -> None:
    """Warn if the same seeds give two different training batches."""
    size = min(len(task.train), max(TRIAL_SAMPLES, config.data.batch_size or 1))
    batches = [tensors_of(training_batch(task, size, torch.device("cpu"))) for _ in range(2)]
    first, second = (checksums(tensor for tensor in batch if not tensor.is_nested) for batch in batches)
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
        batch = full_batch(setup, device)
        results = []
        for _ in range(2):
            with trial(model, device, config.precision):
                results.append(loss(model, *copy_batch(batch)).detach())
        with trial(model, device, config.precision):
            pair = Gradients(Stack(model, 2), loss, None, "ranks", 0)
            pair.compute([batch] * 2)
    if not is_same_loss(results[0], results[1], device):
        raise ValueError(
            f"{title_of(config)} cannot be simulated: the same batch gave two different losses, so there is state "
            "outside the model, such as in the loss or a global variable. Move it into the model, or train on ranks."
        )
    return pair.obstacle


@torch.no_grad()
def warn_of_lost_state(setup: Setup, model: nn.Module, device: torch.device) -> None:
    """Warn if a new model with this model's `state_dict` has other outputs."""
    task = setup.task
    inputs = first_test_batch(task, device).inputs
    with kept_random_state(device), warnings.catch_warnings(action="ignore"):
        new, _ = model_of(setup.config, task, device, setup.conventions)
    try:
        new.load_state_dict(model.state_dict())
    except RuntimeError as error:
        problem = f"cannot load the saved model ({' '.join(str(error).split())[:300]})"
    else:
        outputs = []
        for each in (model, new):
            with trial(each, device, setup.config.precision):
                outputs.append(tensors_of(call_model(each.eval(), each, copy_batch(inputs))))
        if len(outputs[0]) == len(outputs[1]) and all(map(is_close, *(map(as_values, each) for each in outputs))):
            return
        problem = "lacks state that it does not get from load_state_dict, and will not reach the saved model's score"
    warnings.warn(
        f"{title_of(setup.config)}: a new instance {problem}. Keep such state in buffers of a fixed shape, or define "
        "get_extra_state.",
        stacklevel=1,
    )


def as_values(tensor: Tensor) -> Tensor:
    """Return the numbers in an output of a model as a dense tensor of floats."""
    dense = tensor.values() if tensor.is_nested else tensor.to_dense()
    return dense if dense.is_floating_point() or dense.is_complex() else dense.double()
