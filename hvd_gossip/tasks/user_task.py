"""A task of the user: a Python file with a function `task`."""

from __future__ import annotations

import contextlib
import dataclasses
import math
import os
import pickle
import random
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from numbers import Real
from pathlib import Path
from typing import Any, get_args, get_type_hints

import numpy as np
import torch
from torch import Tensor, nn

from hvd_gossip.tasks.base import Metric, Recipe, SampleError, Task
from hvd_gossip.tasks.datasets import Augment, check_dataset, fetch, fetch_augmented
from hvd_gossip.tasks.user_module import explained, import_file

__all__ = ["check_file", "load"]

SUFFIX = ".py"
SETS = {"train": "training set", "test": "test set", "plain": "plain training set"}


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
    task = call_file(name, path, folder)
    with explained(f"task {name}"):
        check_kinds(task)
        task = with_plain_values(task)
    sets: dict[str, Any] = {}
    for part, words in SETS.items():
        if (dataset := getattr(task, part)) is not None or part != "plain":
            with explained(title := f"task {name}, {words}"):
                check_dataset(dataset)
            sets[part] = UserSamples(Origin(path, folder, part), title, dataset)
    if task.validation is not None:
        origin = Origin(path, folder, "validation")
        sets["validation"] = UserSamples(origin, f"task {name}, validation set", task.validation)
    if task.augment is not None and task.recipe.seed_batches and not can_pickle(task.augment):
        task = dataclasses.replace(task, augment=UserAugment(Origin(path, folder, "augment"), task.augment))
    return dataclasses.replace(task, loss=partial(explained_loss, name, task.loss), **sets)


def explained_loss(name: str, loss: Callable[[Tensor, Tensor], Tensor], outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the loss of a task file, which is where a wrong label shows."""
    with explained(f"the loss function of task {name} failed"):
        return loss(outputs, targets)


@contextlib.contextmanager
def same_random_numbers() -> Iterator[None]:
    """Let `random_split` and the like give the same samples to all processes, and to a run that is resumed."""
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(0)
        # These two are not set back: the file may seed them itself, for what its datasets draw later.
        random.seed(0)
        np.random.seed(0)  # noqa: NPY002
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
    """Check that models, metric and recipe are what a `Task` holds."""
    models = list(task.models.values()) if isinstance(task.models, Mapping) else []
    if not models or any(isinstance(model, nn.Module) or not callable(model) for model in models):
        raise SampleError("models must map names to functions that build a model: {'linear': lambda: nn.Linear(1, 1)}")
    for name, kind in (("metric", Metric), ("recipe", Recipe)):
        if not isinstance(value := getattr(task, name), kind):
            raise SampleError(f"{name} must be an hvd_gossip.tasks.{kind.__name__}, but got {type(value).__name__}.")
    for name in ("epochs", "batch_size"):
        if not isinstance(value := getattr(task.recipe, name), int | np.integer) or value < 1:
            raise SampleError(f"recipe.{name} must be a positive integer, but got {value!r}.")
    check_settings(task.recipe)


def check_settings(recipe: Recipe) -> None:
    """Check the defaults of options in a recipe, which the parser of the command line never sees."""
    hints = get_type_hints(Recipe)
    choices = {name: get_args(hints[name]) for name in ("precision", "evaluate")}
    choices |= dict.fromkeys(("channels_last", "compile", "seed_batches"), (True, False))
    for name, allowed in choices.items():
        if (value := getattr(recipe, name)) not in allowed:
            raise SampleError(f"recipe.{name} must be one of {', '.join(map(repr, allowed))}, but got {value!r}.")
    for name in ("clip_norm", "checkpoint_gap"):
        if not isinstance(value := getattr(recipe, name), Real) or not 0 <= float(value) < math.inf:
            raise SampleError(f"recipe.{name} must be a finite number of at least 0, but got {value!r}.")
    if not isinstance(recipe.workers, int | np.integer) or recipe.workers < 0:
        raise SampleError(f"recipe.workers must be an integer of at least 0, but got {recipe.workers!r}.")
    limit = recipe.max_global_batch
    if limit is not None and (not isinstance(limit, int | np.integer) or limit < 1):
        raise SampleError(f"recipe.max_global_batch must be a positive integer or None, but got {limit!r}.")


def with_plain_values(task: Task) -> Task:
    """Return a task whose labels are tensors, and whose settings JSON and checkpoints can hold."""
    numbers: dict[str, Any] = {
        name: value.item() for name, value in vars(task.recipe).items() if isinstance(value, np.generic | Tensor)
    }
    return dataclasses.replace(
        task,
        name=str(task.name),
        source=str(task.source),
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

    def rebuild(self) -> Any:
        """Run the task file again, and return this part of its task."""
        return getattr(call_file(str(self.path), self.path, self.folder), self.part)


class UserAugment:
    """An `augment` that cannot be pickled, such as a lambda. A worker takes it from the task file."""

    def __init__(self, origin: Origin, function: Augment | None = None) -> None:
        self._origin = origin
        self._function = origin.rebuild() if function is None else function

    def __call__(self, inputs: Tensor, generator: torch.Generator) -> Tensor:
        return self._function(inputs, generator)

    def __reduce__(self) -> tuple[Any, ...]:
        return UserAugment, (self._origin,)


class UserSamples:
    """A dataset of a task file as `Samples`, which can be sent to the processes of a data loader.

    Args:
        origin: of the dataset.
        title: its name in messages.
        dataset: None to let the task file make it again.
    """

    def __init__(self, origin: Origin, title: str, dataset: Any) -> None:
        if dataset is None:
            dataset = origin.rebuild()
        self._origin, self._title, self._dataset = origin, title, dataset

    def __len__(self) -> int:
        return len(self._dataset)

    def __getitems__(self, indices: list[int]) -> tuple[Tensor, Tensor]:
        with explained(self._title):
            return fetch(self._dataset, indices)

    def fetch_augmented(
        self, indices: list[int], augment: Augment | None, generator: torch.Generator
    ) -> tuple[Tensor, Tensor]:
        with explained(self._title):
            return fetch_augmented(self._dataset, indices, augment, generator)

    def __getitem__(self, index: Any) -> Any:
        return self._dataset[index]

    def __getattr__(self, name: str) -> Any:
        return getattr(self._dataset, name)

    def __reduce__(self) -> tuple[Any, ...]:
        # Lambdas and open files are common in datasets, because torch forks its workers; beside MPI we cannot.
        return UserSamples, (self._origin, self._title, self._dataset if can_pickle(self._dataset) else None)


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
