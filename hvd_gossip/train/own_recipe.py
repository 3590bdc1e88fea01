"""The optimizer and the learning rate scheduler that a task builds with its own functions."""

from __future__ import annotations

import math
import warnings
from array import array
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import numpy as np
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from hvd_gossip.algorithms.compatibility import requires_closure
from hvd_gossip.algorithms.notices import missing_rule
from hvd_gossip.sim.optimizers import OptimizerFactory
from hvd_gossip.sim.template import Template
from hvd_gossip.tasks import Recipe, Task
from hvd_gossip.tasks.base import SampleError
from hvd_gossip.tasks.user_module import explained
from hvd_gossip.train.optimizers import create_optimizer, has_modes
from hvd_gossip.train.options import OWN, LRScheduleConfig, TrainConfig
from hvd_gossip.train.schedule_checks import check_rates, find_wrong_length
from hvd_gossip.utils.torch_internals import mark_step_as_called, tensor_hooks

__all__ = [
    "OwnScheduler",
    "check_options",
    "evaluation_weights",
    "hyperparameters",
    "local_optimizer",
    "parameters_of",
    "prepare",
    "simulated_optimizers",
]


def check_options(config: TrainConfig, task: Task) -> None:
    """Check that no option, and no field of the recipe, sets what a function of the task decides.

    Args:
        config: The options of the run, with the recipe filled in.
        task: The task with its own recipe.
    """
    for name, is_used in (("optimizer", config.optimizer.name == OWN), ("scheduler", config.lr.decay == OWN)):
        if is_used and getattr(task, name) is None:
            raise ValueError(f"The options ask for the {name} of task {config.task}, but it has none.")
    plain = Recipe()
    unused = {}
    if config.optimizer.name == OWN:
        unused["--optimizer.weight_decay"] = ("optimizer", config.optimizer.weight_decay)
        unused["Recipe.weight_decay"] = ("optimizer", task.recipe.weight_decay not in (0, plain.weight_decay))
        unused["Recipe.optimizer"] = ("optimizer", task.recipe.optimizer != plain.optimizer)
    if config.lr.decay == OWN:
        steps = LRScheduleConfig(milestones=config.lr.milestones, factor=config.lr.factor)
        unused["--lr.warmup_epochs"] = ("scheduler", config.lr.warmup_epochs)
        unused["--lr.milestones or --lr.factor"] = ("scheduler", steps != LRScheduleConfig())
        unused["Recipe.warmup_epochs"] = ("scheduler", task.recipe.warmup_epochs not in (0, plain.warmup_epochs))
    for setting, (name, is_set) in unused.items():
        if is_set:
            raise ValueError(
                f"{setting} has no effect, because task {config.task} builds its own {name}. Set this in Task.{name}."
            )


def local_optimizer(config: TrainConfig, task: Task, model: nn.Module, lr: float) -> Optimizer:
    """Return the optimizer of a model: the task's own, or the one that the options name."""
    if config.optimizer.name != OWN:
        return create_optimizer(config.optimizer, model.parameters(), lr)
    assert task.optimizer is not None
    hooks = count_hooks(model)
    with explained(f"task {config.task}: optimizer(model, lr) failed"):
        optimizer = task.optimizer(model, lr)
        if not isinstance(optimizer, Optimizer):
            raise SampleError(f"expected a torch.optim.Optimizer, but got {type(optimizer).__name__}.")
        if requires_closure(type(optimizer)):
            raise SampleError(f"{type(optimizer).__name__} needs a closure, which only your own script can give it.")
        if "step" in vars(optimizer):
            raise SampleError("the method step was replaced. Use a subclass, or register_step_pre_hook.")
        if count_hooks(model) != hooks:
            raise SampleError("it is called several times, so register hooks on parameters when the model is built.")
        if not set(model.parameters()).issuperset(parameters_of(optimizer)):
            raise SampleError("it must optimize only parameters of the model that it is given.")
    use_plain_numbers(optimizer)
    if has_modes(optimizer):
        optimizer.train()  # type: ignore[attr-defined]
    return optimizer


@contextmanager
def evaluation_weights(optimizers: Sequence[Any]) -> Iterator[None]:
    """Let optimizers that have modes put the weights that they are judged by into their parameters."""
    parameters = [parameter for optimizer in optimizers for parameter in parameters_of(optimizer)]
    trained = [parameter for parameter in parameters if parameter.requires_grad]
    # Switching back rounds, so the training would depend on how often it is evaluated.
    copies = [parameter.detach().clone() for parameter in trained]
    for optimizer in optimizers:
        optimizer.eval()
    try:
        yield
    finally:
        for optimizer in optimizers:
            optimizer.train()
        for parameter, values in zip(trained, copies, strict=True):
            parameter.detach().copy_(values)


def count_hooks(model: nn.Module) -> int:
    """Return the number of hooks on the gradients of a model's parameters."""
    return sum(len(tensor_hooks(parameter)) for parameter in model.parameters())


def simulated_optimizers(config: TrainConfig, task: Task, model: nn.Module, lr: float) -> OptimizerFactory:
    """Return the function that builds the `local_optimizer` of a simulated replica from its trained parameters."""
    if config.optimizer.name != OWN:
        return partial(create_optimizer, config.optimizer, lr=lr)
    template = Template(model, {name: value for name, value in model.named_parameters() if value.requires_grad})

    def build(parameters: list[nn.Parameter]) -> Optimizer:
        with template.holding(parameters):
            return local_optimizer(config, task, model, lr)

    return build


def scheduler_of(config: TrainConfig, task: Task, optimizer: Optimizer, steps: int) -> LRScheduler:
    """Return the scheduler that a task builds for an optimizer."""
    assert task.scheduler is not None
    with explained(f"task {config.task}: scheduler(optimizer, steps) failed"):
        scheduler = task.scheduler(optimizer, steps)
        if not isinstance(scheduler, LRScheduler) or scheduler.optimizer is not optimizer:
            raise SampleError(f"expected an LRScheduler of the given optimizer, but got {type(scheduler).__name__}.")
    use_plain_numbers(optimizer)
    return scheduler


def parameters_of(optimizer: Optimizer) -> set[Tensor]:
    """Return the parameters in all groups."""
    return {parameter for group in optimizer.param_groups for parameter in group["params"]}


def use_plain_numbers(optimizer: Optimizer) -> None:
    """Replace NumPy's numbers among the options, which `torch.load` would refuse, and learning rates in tensors."""
    for options in (optimizer.defaults, *optimizer.param_groups):
        for name, value in options.items():
            if isinstance(value, np.generic) or (name == "lr" and isinstance(value, Tensor)):
                options[name] = value.item()


def prepare(
    config: TrainConfig,
    task: Task,
    model: nn.Module,
    steps: int,
    *,
    uses_gain: bool,
    checks_schedule: bool,
    has_begun: bool,
) -> list[str]:
    """Try the task's functions. Freeze the parameters that its optimizer leaves out, and return their names.

    Raises:
        ValueError: A function fails, or ignores the learning rate, so that a search for one would compare equal runs.
            Or the method is to take allreduce's step sizes (`uses_gain`), but has no rule for the optimizer.
            Or the schedule does not fit the length of the run (`checks_schedule`; see `check_schedule`).
    """
    assert config.lr.base
    first = local_optimizer(config, task, model, config.lr.base)
    second = local_optimizer(config, task, model, 2 * config.lr.base)
    if rates_of(first) == rates_of(second):
        raise ValueError(f"task {config.task}: optimizer(model, lr) ignores lr. Use it, and set it in Recipe.lr.")
    if uses_gain and config.optimizer.name == OWN and (problem := missing_rule(first)):
        raise ValueError(f"task {config.task}: {problem}")
    if config.lr.decay == OWN:
        scheduler = scheduler_of(config, task, first, steps)
        scheduler_of(config, task, second, steps)
    if rates_of(first) == rates_of(second):
        raise ValueError(
            f"task {config.task}: scheduler(optimizer, steps) ignores the optimizer's learning rate. Take the peak "
            "from its param_groups, and set it in Recipe.lr."
        )
    if config.lr.decay == OWN and checks_schedule:
        check_schedule(config.task, scheduler, steps, has_begun)
    optimized = parameters_of(first)
    omitted = {name: p for name, p in model.named_parameters() if p.requires_grad and p not in optimized}
    for parameter in omitted.values():
        parameter.requires_grad_(False)
    return list(omitted)


def check_schedule(name: str, scheduler: LRScheduler, steps: int, has_begun: bool) -> None:
    """Check that a new scheduler fits the length of the run.

    Raises:
        ValueError: It does not. A wrong length is only a warning in a run that has begun, which must be able to resume.
    """
    if problem := find_wrong_length(scheduler, steps):
        if not has_begun:
            raise ValueError(f"task {name}: {problem}")
        warnings.warn(f"task {name}: {problem}", stacklevel=1)
    check_rates(name, scheduler, steps)


def rates_of(optimizer: Optimizer) -> list[Any]:
    """Return the learning rates of all groups, with the peaks that PyTorch's schedulers keep there."""
    return [group.get(name) for group in optimizer.param_groups for name in ("lr", "initial_lr", "max_lr")]


def hyperparameters(optimizer: Optimizer) -> dict[str, Any]:
    """Return the class of an optimizer and the options of its groups, by dotted names."""
    values: dict[str, Any] = {"optimizer.class": type(optimizer).__name__}
    for index, group in enumerate(optimizer.param_groups):
        # A scheduler has changed "lr".
        names = [name for name in ("initial_lr", *optimizer.defaults) if name != "lr" and group.get(name) is not None]
        values |= {f"optimizer.group{index}.{name}": group[name] for name in names}
    return values


class OwnScheduler:
    """Runs the scheduler of a task after each step, or `ReduceLROnPlateau` after each evaluation.

    Checkpoints hold nothing of it, since its state may be any Python object. A new one catches up with a resumed run by
    repeating its steps.

    Args:
        config: The options of the run.
        task: The task with the function.
        optimizer: A new optimizer.
        steps: The length of the run.
        factor: Returns the part of the optimizer's learning rate that the graph and the replicas allow in a step.
        validates_plateaus: Whether `ReduceLROnPlateau` needs validation data, and finite scores.

    Attributes:
        follows_scores: Whether the scheduler steps after evaluations.
        validates: Whether these need the task's validation set besides the set on which the run is scored.
    """

    def __init__(
        self,
        config: TrainConfig,
        task: Task,
        optimizer: Optimizer,
        steps: int,
        factor: Callable[[int], float],
        validates_plateaus: bool,
    ) -> None:
        self._optimizer = optimizer
        self._task = config.task
        self._steps = steps
        self._factor = factor
        self._first_factor = factor(0)
        self._needs_finite_scores = validates_plateaus
        self._is_limit = config.lr.scaling == "effective"
        self._higher_is_better = task.metric.higher_is_better
        self._peaks = [self._first_factor * rate for rate in self._read()]
        self._write(self._peaks)
        self._scheduler: Any = scheduler_of(config, task, optimizer, steps)
        self.follows_scores = isinstance(self._scheduler, ReduceLROnPlateau)
        if (
            isinstance(self._scheduler, ReduceLROnPlateau)
            and self._scheduler.mode == "max"
            and not self._higher_is_better
        ):
            raise ValueError(f'task {config.task}: its scheduler has mode="max", but a lower metric is better.')
        if self.follows_scores and not self._follows_metric and task.test_loss is None:
            raise ValueError(
                f"task {config.task}: ReduceLROnPlateau would follow the loss, but the model has none in evaluation. "
                'Pass mode="max" to follow the metric.'
            )
        self.validates = self.follows_scores and config.data.validation is None and validates_plateaus
        if self.validates and task.validation is None:
            raise ValueError(
                f"task {config.task}: ReduceLROnPlateau must not follow the test set. Set Task.validation, or hold out "
                "training samples with --data.validation 0.1."
            )
        # PyTorch would warn if a scheduler steps before its optimizer, as it does when it catches up.
        mark_step_as_called(optimizer)
        self._rates = self._read()
        self._history = array("d", self._rates[:1])

    @property
    def _follows_metric(self) -> bool:
        return (self._scheduler.mode == "max") == self._higher_is_better

    def _read(self) -> list[float]:
        return [group["lr"] for group in self._optimizer.param_groups]

    def _write(self, rates: Iterable[float]) -> None:
        for group, rate in zip(self._optimizer.param_groups, rates, strict=True):
            group["lr"] = rate

    def _step(self, *score: float) -> None:
        # Many schedulers derive a learning rate from the last one, which must be theirs, without our factor.
        self._write(self._rates)
        with explained(f"the scheduler of task {self._task} failed after {len(self._history)} of {self._steps} steps"):
            self._scheduler.step(*score)
        use_plain_numbers(self._optimizer)
        self._rates = self._read()

    def advance(self, position: int) -> None:
        """Set the learning rates of the step that follows this many steps."""
        while len(self._history) <= min(position, self._steps):
            if not self.follows_scores:
                self._step()
            self._history.append(self._rates[0])
        factor = self._factor(position) / self._first_factor
        if self._is_limit and factor < 1:
            self._write(min(rate, factor * peak) for rate, peak in zip(self._rates, self._peaks, strict=True))
        else:
            self._write(factor * rate for rate in self._rates)

    def score_of(self, record: Mapping[str, Any]) -> float | None:
        """Return the metric in an epoch's record if the scheduler's mode fits it, and otherwise the loss."""
        if not self.follows_scores or "metric" not in record:
            return None
        scores = record.get("validation", record)
        score = scores.get(record["metric"] if self._follows_metric else "loss")
        # metrics.jsonl has None for NaN.
        if score is None or not math.isfinite(score):
            return None if self._needs_finite_scores else math.nan
        return float(score)

    def follow(self, scores: Iterable[float | None]) -> None:
        """Step with each result of `score_of`."""
        for score in scores:
            if score is not None:
                self._step(score)
                self.advance(len(self._history) - 1)

    def state_dict(self) -> dict[str, Any]:
        """Return nothing to save."""
        return {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Do nothing: the optimizer has the learning rates of the next step, after which `advance` catches up."""

    def rate_of(self, step: int) -> float:
        """Return the scheduler's learning rate of the first group in a step that has been taken."""
        return self._history[min(step, len(self._history) - 1)]
