"""Tasks: real data with its models, loss, metric and recipe."""

from __future__ import annotations

from collections.abc import Callable

from hvd_gossip.compat.aliases import keep_old_names
from hvd_gossip.tasks import user_task
from hvd_gossip.tasks.acoustic import acoustic
from hvd_gossip.tasks.base import ACCURACY, Metric, Recipe, Samples, Task
from hvd_gossip.tasks.characters import RECIPE as CHARACTERS_RECIPE, characters
from hvd_gossip.tasks.cifar10 import cifar10
from hvd_gossip.tasks.digits import digits
from hvd_gossip.tasks.fashion_mnist import fashion_mnist
from hvd_gossip.tasks.imagenet import imagenet
from hvd_gossip.tasks.images import Images
from hvd_gossip.tasks.python_topics import python_topics
from hvd_gossip.tasks.validation import hold_out
from hvd_gossip.tasks.wikitext2 import wikitext2
from hvd_gossip.utils import spec_string

__all__ = [
    "ACCURACY",
    "TASKS",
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

TASKS: dict[str, Callable[[str | None], Task]] = {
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


def load(name: str, folder: str | None = None) -> Task:
    """Load a task and its data.

    Args:
        name: one of `TASKS`, or the path of a Python file whose function `task(folder)` returns a `Task`.
        folder: the folder with the task's data. Bundled tasks do not need one.

    Raises:
        ValueError: the name is unknown, or data is missing or damaged.

    Example:
        >>> len(load("digits").test)
        360
    """
    check_name(name)
    return user_task.load(name, folder) if is_user_task(name) else TASKS[name](folder)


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


keep_old_names(__name__)
