"""A task of the user: a Python file with a function `task`."""

from __future__ import annotations

import contextlib
import dataclasses
import math
import os
import pickle
from collections.abc import Iterator, Mapping
from functools import partial
from numbers import Real
from pathlib import Path
from typing import Any, get_args, get_type_hints

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset

from hvd_gossip.tasks.base import Recipe, SampleError, Task
from hvd_gossip.tasks.datasets import (
    Augment,
    Collate,
    ConvertedSamples,
    augmented,
    check_dataset,
    fetch,
    fetch_augmented,
    is_dict_batch,
)
from hvd_gossip.tasks.labels import BatchWeight
from hvd_gossip.tasks.losses import explained_loss
from hvd_gossip.tasks.metrics import as_metric
from hvd_gossip.tasks.source_files import source_digests
from hvd_gossip.tasks.user_module import explained, import_file
from hvd_gossip.tasks.validation import SelectedSamples
from hvd_gossip.utils.seeding import seed_python

__all__ = ["check_file", "load", "may_draw_numbers"]

SUFFIX = ".py"
SETS = {"train": "training set", "test": "test set", "plain": "plain training set", "validation": "validation set"}


def load(name: str, folder: str | None = None) -> Task:
    """Call the function `task(folder)` of a Python file and return its `Task`.

    Args:
        name: path of the file, which ends in .py.
        folder: argument of the function.

    Raises:
        ValueError: the file is missing or has no function `task`, the function fails or does not return a `Task`, or
            a part of the task is empty or of the wrong kind.
    """
    path = check_file(name).resolve()
    files = source_digests(path)
    task = call_file(name, path, folder)
    with explained(f"task {name}"):
        check_kinds(task)
        task = with_plain_values(task)
    # The default depends on the model, and is chosen with it.
    if task.loss is not F.cross_entropy:
        task = dataclasses.replace(task, loss=partial(explained_loss, name, task.loss))
    parts = [part for part in SETS if getattr(task, part) is not None or part in ("train", "test")]
    for part in parts:
        with explained(f"task {name}, {SETS[part]}"):
            check_dataset(getattr(task, part))
    sets: dict[str, Any] = {}
    for part in parts:
        title = f"task {name}, {SETS[part]}"
        sets[part] = UserSamples(Origin(path, folder, part), title, (getattr(task, part), task.collate_fn))
        # Two samples could pass for the inputs and targets of a batch.
        _, targets = sets[part].__getitems__(list(range(min(3, len(sets[part])))))
        if part == "test" and is_dict_batch(targets) and task.test_batch_size is None:
            # The logits of a language model for 128 sequences would fill a GPU.
            task = dataclasses.replace(task, test_batch_size=task.recipe.batch_size)
    if task.augment is not None and task.recipe.seed_batches and not can_pickle(task.augment):
        task = dataclasses.replace(task, augment=UserAugment(Origin(path, folder, "augment"), task.augment))
    return dataclasses.replace(task, files=files, **sets)


def may_draw_numbers(samples: Any) -> bool:
    """Return whether reading samples runs the user's code, which may draw random numbers."""
    while isinstance(samples, SelectedSamples | ConvertedSamples):
        samples = samples.samples
    return isinstance(samples, UserSamples) and not samples.is_in_tensors


@contextlib.contextmanager
def same_random_numbers() -> Iterator[None]:
    """Let `random_split` and the like give the same samples to all processes, and to a run that is resumed."""
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(0)
        seed_python(0)
        yield


def call_file(name: str, path: Path, folder: str | None) -> Task:
    """Run a task file, and return the task as its function makes it."""
    with same_random_numbers():
        with explained(f"task {name} cannot be imported"):
            module = import_file(path)
        if not callable(function := getattr(module, "task", None)):
            raise ValueError(f"task {name} must define a function task(folder) that returns an hvd_gossip.tasks.Task.")
        with explained(f"task {name}: task(folder) failed"):
            task = function(folder)
    if not isinstance(task, Task):
        raise ValueError(
            f"task {name}: task(folder) must return an hvd_gossip.tasks.Task, but got {type(task).__name__}."
        )
    return task


def check_kinds(task: Task) -> None:
    """Check that models and recipe are what a `Task` holds."""
    models = list(task.models.values()) if isinstance(task.models, Mapping) else []
    if not models or any(isinstance(model, nn.Module) or not callable(model) for model in models):
        raise SampleError("models must map names to functions that build a model: {'linear': lambda: nn.Linear(1, 1)}")
    if not isinstance(task.recipe, Recipe):
        raise SampleError(f"recipe must be an hvd_gossip.tasks.Recipe, but got {type(task.recipe).__name__}.")
    for name in ("collate_fn", "optimizer", "scheduler", "log"):
        if (value := getattr(task, name)) is not None and not callable(value):
            raise SampleError(f"{name} must be a function or None, but got {type(value).__name__}.")
    if not isinstance(task.batch_weight, BatchWeight):
        raise SampleError(f"batch_weight must be an hvd_gossip.tasks.BatchWeight, but got {task.batch_weight!r}.")
    if not callable(task.test_loss) and task.test_loss not in (None, "same"):
        raise SampleError(f"test_loss must be a function or None, but got {task.test_loss!r}.")
    counts = {"test_batch_size": task.test_batch_size, "recipe.max_global_batch": task.recipe.max_global_batch}
    counts = {name: value for name, value in counts.items() if value is not None}
    counts |= {f"recipe.{name}": getattr(task.recipe, name) for name in ("epochs", "batch_size", "accumulation")}
    for name, value in counts.items():
        if not isinstance(value, int | np.integer) or value < 1:
            raise SampleError(f"{name} must be a positive integer, but got {value!r}.")
    check_settings(task.recipe)
    check_by_model(task.recipe)


def check_by_model(recipe: Recipe) -> None:
    """Check that a recipe gives its models nothing but positive learning rates."""
    models = recipe.by_model.values() if isinstance(recipe.by_model, Mapping) else [None]
    for fields in models:
        has_names = isinstance(fields, Mapping) and fields.keys() <= {"lr", "max_lr"}
        if not has_names or not all(isinstance(rate, int | float) and 0 < rate < math.inf for rate in fields.values()):
            raise SampleError(
                "recipe.by_model must map model names to a positive lr or max_lr, as in {'gpt': {'lr': 0.1}}, but got "
                f"{recipe.by_model!r}."
            )


def check_settings(recipe: Recipe) -> None:
    """Check the defaults of options in a recipe, which the parser of the command line never sees."""
    hints = get_type_hints(Recipe)
    choices = {name: get_args(hints[name]) for name in ("precision", "evaluate")}
    choices |= dict.fromkeys(("channels_last", "compile", "seed_batches", "vmap_on_gpu"), (True, False))
    for name, allowed in choices.items():
        if (value := getattr(recipe, name)) not in allowed:
            raise SampleError(f"recipe.{name} must be one of {', '.join(map(repr, allowed))}, but got {value!r}.")
    for name in ("clip_norm", "checkpoint_gap"):
        if not isinstance(value := getattr(recipe, name), Real) or not 0 <= float(value) < math.inf:
            raise SampleError(f"recipe.{name} must be a finite number of at least 0, but got {value!r}.")
    for name in ("workers", "steps_per_epoch"):
        if not isinstance(value := getattr(recipe, name), int | np.integer) or value < 0:
            raise SampleError(f"recipe.{name} must be an integer of at least 0, but got {value!r}.")


def with_plain_values(task: Task) -> Task:
    """Return a task whose labels are tensors, and whose settings JSON and checkpoints can hold."""
    numbers: dict[str, Any] = {
        name: value.item() for name, value in vars(task.recipe).items() if isinstance(value, np.generic | Tensor)
    }
    return dataclasses.replace(
        task,
        name=str(task.name),
        source=str(task.source),
        metric=as_metric(task.metric),
        target=None if task.target is None else float(task.target),
        recipe=dataclasses.replace(task.recipe, **numbers),
        labels=numbered(task.labels),
        groups=numbered(task.groups),
    )


def numbered(values: Any) -> Tensor | None:
    """Return a tensor with the same number for equal values of a list or an array, which may be names."""
    if values is None or isinstance(values, Tensor):
        return values
    return torch.from_numpy(np.unique(values, return_inverse=True)[1].reshape(np.shape(values)))


@dataclasses.dataclass
class Origin:
    """Where a set of samples comes from. A process that unpickles it imports the file, and so knows its classes.

    Attributes:
        path: of the task file.
        folder: argument of its function.
        part: the attribute of the task.
        process: the one that has imported the file.
    """

    path: Path
    folder: str | None
    part: str
    process: int = dataclasses.field(default_factory=os.getpid)

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state, process=os.getpid())
        if state["process"] != self.process:
            with same_random_numbers():
                import_file(self.path)

    def rebuild(self) -> Task:
        """Run the task file again, and return its task."""
        return call_file(str(self.path), self.path, self.folder)


class UserAugment:
    """An `augment` that cannot be pickled, such as a lambda. A worker takes it from the task file."""

    def __init__(self, origin: Origin, function: Augment | None = None) -> None:
        self._origin = origin
        self._function = getattr(origin.rebuild(), origin.part) if function is None else function

    def __call__(self, inputs: Any, generator: torch.Generator) -> Any:
        return self._function(inputs, generator)

    def __reduce__(self) -> tuple[Any, ...]:
        return UserAugment, (self._origin,)


class UserSamples:
    """A dataset of a task file as `Samples`, which can be sent to the processes of a data loader.

    Args:
        origin: of the dataset.
        title: its name in messages.
        parts: the dataset and the task's `collate_fn`, or None to let the task file make them again.
    """

    def __init__(self, origin: Origin, title: str, parts: tuple[Any, Collate | None] | None) -> None:
        if parts is None:
            task = origin.rebuild()
            parts = (getattr(task, origin.part), task.collate_fn)
        self._dataset, self._collate_fn = parts
        self._origin = origin
        self._title = title
        self.is_in_tensors = type(self._dataset) is TensorDataset and self._collate_fn is None

    def __len__(self) -> int:
        return len(self._dataset)

    def __getitems__(self, indices: list[int]) -> tuple[Any, Any]:
        with explained(self._title):
            return fetch(self._dataset, indices, self._collate_fn)

    def fetch_augmented(
        self, indices: list[int], augment: Augment | None, generator: torch.Generator
    ) -> tuple[Any, Any]:
        if self._collate_fn is None:
            with explained(self._title):
                return fetch_augmented(self._dataset, indices, augment, generator)
        inputs, targets = self.__getitems__(indices)
        with explained(self._title):
            return augmented(inputs, augment, generator), targets

    def __getitem__(self, index: Any) -> Any:
        return self._dataset[index]

    def __getattr__(self, name: str) -> Any:
        return getattr(self._dataset, name)

    def __reduce__(self) -> tuple[Any, ...]:
        # Lambdas and open files are common in datasets, because torch forks its workers; beside MPI we cannot.
        parts = (self._dataset, self._collate_fn)
        return UserSamples, (self._origin, self._title, parts if can_pickle(parts) else None)


class TrialPickler(pickle.Pickler):
    """A pickler that passes over tensors, which it would have to copy."""

    def persistent_id(self, value: Any) -> int | None:
        return 0 if isinstance(value, Tensor) else None


def can_pickle(value: object) -> bool:
    """Return whether a value can be sent to another process."""
    try:
        with Path(os.devnull).open("wb") as file:
            TrialPickler(file, pickle.HIGHEST_PROTOCOL).dump(value)
    except Exception:
        return False
    return True


def check_file(name: str) -> Path:
    """Check that the file of a task exists, and return its path."""
    if not (path := Path(name).expanduser()).is_file():
        raise ValueError(f"task {name}: there is no such file")
    return path
