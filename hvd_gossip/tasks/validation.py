"""Parts of the training set: one that is trained on, and validation samples, by which hyper-parameters are chosen."""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.tasks.base import Samples, Task, check_one_for_each, take_rows
from hvd_gossip.tasks.datasets import Augment, fetch, fetch_augmented
from hvd_gossip.tasks.metrics import adapted
from hvd_gossip.tasks.resident import ResidentReader, resident_reader

__all__ = ["SelectedSamples", "choose_validation", "fixed_subset", "hold_out", "take_part"]


@dataclass(frozen=True)
class SelectedSamples:
    """Some of the samples of a set.

    Attributes:
        samples: the whole set.
        indices: int64 of shape [selected samples].
    """

    samples: Samples
    indices: Tensor

    def __len__(self) -> int:
        return len(self.indices)

    def __getitems__(self, indices: list[int]) -> tuple[Tensor, Tensor]:
        return fetch(self.samples, take_rows(self.indices, indices).tolist())

    def fetch_augmented(
        self, indices: list[int], augment: Augment | None, generator: torch.Generator
    ) -> tuple[Tensor, Tensor]:
        return fetch_augmented(self.samples, take_rows(self.indices, indices).tolist(), augment, generator)

    def resident_reader(self, augment: Augment | None, device: torch.device) -> ResidentReader | None:
        read = resident_reader(self.samples, augment, device)
        if read is None:
            return None
        return lambda indices, draws: read(self.indices[indices], draws)


def hold_out(task: Task, part: float, seed: int) -> Task:
    """Split off a validation set, and return a task that is evaluated on it and trains on the remaining samples.

    A task that already has a validation set is evaluated on that set and keeps all its training samples.

    Args:
        task: the task to split.
        part: the fraction of the training samples to hold out, between 0 and 1.
        seed: the seed of the split. All ranks hold out the same samples for a given task and seed.

    Raises:
        ValueError: all samples are in one group, or there is not exactly one label or group ID per sample.

    Example:
        >>> from hvd_gossip.tasks import load
        >>> held_out = hold_out(load("digits"), 0.1, seed=1)
        >>> len(held_out.train), len(held_out.test)
        (1293, 144)
    """
    if task.validation is not None:
        return evaluated_on(task, task.validation)
    check_one_for_each(task, "groups")
    is_held_out = choose_validation(task, part, seed)
    training, validation = (torch.from_numpy(np.flatnonzero(mask)) for mask in (~is_held_out, is_held_out))
    test = SelectedSamples(task.train if task.plain is None else task.plain, validation)
    return evaluated_on(trained_on(task, training), test)


def evaluated_on(task: Task, test: Samples) -> Task:
    """Return the task with other samples as its test set."""
    return dataclasses.replace(task, test=test, metric=adapted(task.metric, test))


def take_part(task: Task, fraction: float) -> Task:
    """Return the task with a random part of its training samples, always the same one, and the whole test set.

    Example:
        >>> from hvd_gossip.tasks import load
        >>> len(take_part(load("digits"), 0.1).train)
        144
    """
    count = max(1, round(fraction * len(task.train)))
    return trained_on(task, torch.from_numpy(fixed_subset(len(task.train), count)))


def fixed_subset(total: int, count: int) -> np.ndarray:
    """Return `count` random indices below `total` in ascending order, the same ones in every run."""
    order = np.random.Generator(np.random.PCG64(0)).permutation(total)
    return np.sort(order[:count])


def trained_on(task: Task, indices: Tensor) -> Task:
    """Return the task with some of its training samples."""
    check_one_for_each(task, "labels")
    check_one_for_each(task, "groups")
    return dataclasses.replace(
        task,
        train=SelectedSamples(task.train, indices),
        labels=None if task.labels is None else task.labels[indices],
        groups=None if task.groups is None else task.groups[indices],
        plain=None if task.plain is None else SelectedSamples(task.plain, indices),
    )


def choose_validation(task: Task, part: float, seed: int) -> np.ndarray:
    """Return which training samples are held out, of shape [samples]; `groups` of them stay together.

    Groups are taken in random order until they have the requested part of the samples. One group at least is left.
    """
    groups = np.arange(len(task.train)) if task.groups is None else task.groups.numpy()
    _, numbers, sizes = np.unique(groups, return_inverse=True, return_counts=True)
    if len(sizes) < 2:
        raise ValueError(
            f"--data.validation {part} cannot split task {task.name!r}, because all its training samples are in one "
            "group. Remove the option, or give the task more groups."
        )
    order = np.random.Generator(np.random.PCG64([seed, 3])).permutation(len(sizes))
    count = 1 + int(np.searchsorted(sizes[order].cumsum(), part * len(groups)))
    return np.isin(numbers, order[: min(count, len(sizes) - 1)])
