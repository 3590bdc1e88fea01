"""Tasks that classify images."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import nn

from hvd_gossip.models import IMAGE_MODELS
from hvd_gossip.tasks.base import LabeledSamples, Task

__all__ = ["Images", "image_models", "image_task", "labels_are_valid", "normalize", "normalize_pair"]


@dataclass(frozen=True)
class Images(LabeledSamples):
    """Labeled images in memory.

    Attributes:
        inputs: normalized float32 pixels of shape [samples, channels, height, width].
        labels: int64 of shape [samples].
    """


def image_task(name: str, train: Images, test: Images, classes: int, model: str, source: str, **more: Any) -> Task:
    """Build a task of images in memory, which every image model can learn.

    Args:
        name: as in `Task`.
        train: the training set.
        test: the test set.
        classes: number of classes.
        model: name of the default model.
        source: as in `Task`.
        more: other attributes of `Task`.
    """
    channels, height, width = train.inputs.shape[1:]
    models = image_models((channels, height, width), classes, model)
    return Task(name, train, test, models, source, labels=train.labels, **more)


def image_models(shape: tuple[int, int, int], classes: int, default: str) -> Mapping[str, Callable[[], nn.Module]]:
    """Return constructors of all image models for images of one shape, the default model first.

    Args:
        shape: (channels, height, width) of one image.
        classes: number of classes.
        default: name of the model that comes first.
    """
    names = sorted(IMAGE_MODELS, key=lambda name: name != default)
    return {name: partial(IMAGE_MODELS[name], shape, classes) for name in names}


def labels_are_valid(pixels: np.ndarray, labels: np.ndarray, classes: int) -> bool:
    """Return whether there is one label for each image, and each label is one of 0 … classes − 1."""
    return len(pixels) == len(labels) and labels.min(initial=0) >= 0 and labels.max(initial=0) < classes


def normalize(pixels: np.ndarray, labels: np.ndarray, mean: np.ndarray, deviation: np.ndarray) -> Images:
    """Normalize images channel by channel: `(pixels - mean)/deviation`.

    Args:
        pixels: of shape [samples, channels, height, width].
        labels: integers of shape [samples].
        mean: of shape [channels].
        deviation: of shape [channels].
    """
    inputs, (mean, deviation) = pixels.astype(np.float32), (v.reshape(1, -1, 1, 1) for v in (mean, deviation))
    # In pieces, or the values in float64 would take twice the memory of the images, several times.
    for piece in np.array_split(inputs, max(1, inputs.size >> 16)):
        piece[...] = (piece - mean) / deviation
    return Images(torch.from_numpy(inputs), torch.from_numpy(np.asarray(labels, dtype=np.int64)))


def normalize_pair(train: tuple[np.ndarray, np.ndarray], test: tuple[np.ndarray, np.ndarray]) -> tuple[Images, Images]:
    """Normalize both sets by the mean and standard deviation of each channel of the training set.

    Args:
        train: pixels of shape [samples, channels, height, width], and labels.
        test: likewise.
    """
    mean = train[0].mean(axis=(0, 2, 3), dtype=np.float64)
    deviation = train[0].std(axis=(0, 2, 3), dtype=np.float64)
    # A channel that is the same everywhere would become NaN.
    deviation[deviation == 0] = 1
    return normalize(*train, mean, deviation), normalize(*test, mean, deviation)
