"""Tasks: real data with its models, loss, metric and recipe."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

from hvd_gossip.tasks import user_task
from hvd_gossip.tasks.acoustic import acoustic
from hvd_gossip.tasks.base import ACCURACY, DataSummary, Metric, Recipe, Samples, Task
from hvd_gossip.tasks.characters import RECIPE as CHARACTERS_RECIPE, characters
from hvd_gossip.tasks.cifar10 import cifar10
from hvd_gossip.tasks.digits import digits
from hvd_gossip.tasks.fashion_mnist import fashion_mnist
from hvd_gossip.tasks.imagenet import imagenet
from hvd_gossip.tasks.images import Images
from hvd_gossip.tasks.labels import BatchWeight
from hvd_gossip.tasks.python_topics import python_topics
from hvd_gossip.tasks.validation import hold_out
from hvd_gossip.tasks.wikitext2 import wikitext2
from hvd_gossip.utils import spec_string

__all__ = [
    "ACCURACY",
    "TASKS",
    "BatchWeight",
    "DataSummary",
    "Images",
    "Metric",
    "Recipe",
    "Samples",
    "Task",
    "check_name",
    "hold_out",
    "is_user_task",
    "load",
]

TASKS: dict[str, Callable[..., Task]] = {
    "acoustic": acoustic,
    "characters": characters,
    "cifar10": cifar10,
    "digits": digits,
    "fashion_mnist": fashion_mnist,
    "imagenet": imagenet,
    "python_topics": python_topics,
    "wikitext2": wikitext2,
}
"""The tasks of this package by name; each is loaded from the folder of its data."""
OPTIMIZERS = {"characters": CHARACTERS_RECIPE.optimizer}
"""The optimizers of their recipes, where these are not sgd; options are checked before any data is loaded."""
LOADED_ONCE = ("imagenet", "wikitext2")
"""Tasks that are slow to load and small once they are loaded. One rank loads them, and sends them to the others."""
PADDED = ("acoustic",)
"""Tasks whose samples have different numbers of labels."""
FOLDER_OPTIONS = {"acoustic": ("labels", "tier", "test"), "characters": ("test",)}
"""The arguments of `load` that say how to read a folder, for the tasks that take any."""


def load(
    name: str,
    folder: str | None = None,
    *,
    labels: str | None = None,
    tier: str | None = None,
    test: str | Sequence[str] | None = None,
) -> Task:
    """Load a task and its data.

    Args:
        name: one of `TASKS`, or the path of a Python file whose function `task(folder)` returns a `Task`.
        folder: the folder with the task's data. Bundled tasks do not need one.
        labels: for recordings, the folder with the label files, relative to `folder` or to the working directory.
        tier: for recordings, the name of the TextGrid tier with the classes.
        test: for `acoustic` and `characters`, the folders, speakers or files in `folder` that form the test set, as a
            list or separated by commas. Names may contain wildcards.

    Raises:
        ValueError: the name is unknown, data is missing or damaged, or an option does not apply to the task.

    Example:
        >>> len(load("digits").test)
        360
    """
    check_name(name)
    given: dict[str, Any] = {"labels": labels, "tier": tier, "test": spec_string.split_names(test)}
    options = {option: value for option, value in given.items() if value}
    check_folder_options(name, folder, options)
    return user_task.load(name, folder) if is_user_task(name) else TASKS[name](folder, **options)


def check_folder_options(name: str, folder: str | None, options: Iterable[str]) -> None:
    """Check that a task takes these keyword arguments of `load`, without reading its data."""
    for option in options:
        if option not in FOLDER_OPTIONS.get(name, ()):
            raise ValueError(f"--data.{option} does not apply to task {name!r}. Remove the option.")
        if folder is None:
            raise ValueError(f"--data.{option} requires --data.folder. Set the folder, or remove the option.")


def is_user_task(name: str) -> bool:
    """Return whether a task's name is the path of a Python file rather than one of `TASKS`."""
    return name.endswith(user_task.SUFFIX)


def check_name(name: str) -> None:
    """Check that a task exists, without reading its data.

    Args:
        name: a task name or the path of a Python file, as in `load`.

    Raises:
        ValueError: the name is unknown, or the file does not exist.
    """
    if is_user_task(name):
        user_task.check_file(name)
    else:
        spec_string.check_choice("task", name, TASKS)
