"""Tasks that classify images."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from hvd_gossip.models import IMAGE_MODELS
from hvd_gossip.tasks.base import LabeledSamples, Task, take_rows
from hvd_gossip.tasks.datasets import Augment
from hvd_gossip.tasks.resident import Draws, ResidentReader
from hvd_gossip.utils.accelerator import to_device

__all__ = ["ByteImages", "Images", "image_models", "image_task", "look_up", "normalize_pair", "normalized_bytes"]

CACHED_IMAGES = 32
"""Images that are processed at once, so that temporary arrays stay in the processor's cache."""


@dataclass(frozen=True)
class Images(LabeledSamples):
    """Labeled images in memory.

    Attributes:
        inputs: normalized float32 pixels of shape [samples, channels, height, width].
        labels: int64 of shape [samples].
    """


class ByteImages(Images):
    """Images that are kept as bytes, in a quarter of the memory, and are normalized batch by batch.

    Attributes:
        pixels: uint8 of shape [samples, channels, height, width].
        values: the normalized value of each byte, float32 of shape [channels, 256].
    """

    pixels: Tensor
    values: np.ndarray

    @classmethod
    def of(cls, pixels: np.ndarray, labels: np.ndarray, values: np.ndarray) -> ByteImages:
        """Create the images. The constructor stays that of `Images`, because `dataclasses.replace` calls it."""
        images = cls.__new__(cls)
        vars(images).update(pixels=torch.from_numpy(pixels), labels=torch.from_numpy(labels), values=values)
        return images

    @cached_property
    def inputs(self) -> Tensor:
        """All normalized images. Once a script has asked for them, batches come from them, since it may change them."""
        return self._normalize(self.pixels.numpy())

    def __getitems__(self, indices: list[int]) -> tuple[Tensor, Tensor]:
        if "inputs" in vars(self):
            return super().__getitems__(indices)
        return self._normalize(self.pixels.numpy()[indices]), take_rows(self.labels, indices)

    def resident_reader(self, augment: Augment | None, device: torch.device) -> ResidentReader | None:
        """Return a reader on a GPU, unless the images are augmented, or a script may have changed them."""
        if augment is not None or "inputs" in vars(self):
            return None
        pixels = self.pixels.permute(0, 2, 3, 1).to(device)
        labels = self.labels.to(device)
        values = torch.from_numpy(self.values).to(device)

        def read(indices: Tensor, _: Draws) -> tuple[Tensor, Tensor]:
            rows = to_device(indices, device)
            return look_up(values, pixels[rows]), labels[rows]

        return read

    def _normalize(self, pixels: np.ndarray) -> Tensor:
        inputs = np.empty(pixels.shape, np.float32)
        for start in range(0, len(pixels), CACHED_IMAGES):
            rows = slice(start, start + CACHED_IMAGES)
            for channel, values in enumerate(self.values):
                inputs[rows, channel] = values.take(pixels[rows, channel], mode="wrap")
        return torch.from_numpy(inputs)


def look_up(values: Tensor, pixels: Tensor) -> Tensor:
    """Return the normalized images of bytes that have the shape [samples, height, width, channels]."""
    starts = torch.arange(0, values.numel(), values.shape[1], dtype=torch.int32, device=values.device)
    found = values.flatten().index_select(0, (pixels + starts).flatten())
    return found.view(pixels.shape).permute(0, 3, 1, 2)


def normalized_bytes(pixels: np.ndarray) -> np.ndarray:
    """Return the `values` of `ByteImages` that equal the result of `normalize_pair` for training `pixels / 255`."""
    levels = (np.arange(256, dtype=np.float32) / np.float32(255)).astype(np.float64)
    values = np.empty((pixels.shape[1], 256), np.float32)
    for channel in range(len(values)):
        pieces = torch.from_numpy(pixels)[:, channel].split(CACHED_IMAGES)
        counts = np.asarray(sum(piece.flatten().bincount(minlength=256) for piece in pieces))
        centered = levels - levels @ (counts / counts.sum())
        deviation = np.sqrt(np.average(centered**2, weights=counts))
        values[channel] = centered / (deviation or 1)
    return values


def image_task(name: str, train: Images, test: Images, classes: int, model: str, source: str, **more: Any) -> Task:
    """Build a task of images in memory, given the name of its default model and other attributes of `Task`."""
    channels, height, width = train.__getitems__([0])[0].shape[1:]
    models = image_models((channels, height, width), classes, model)
    return Task(name, train, test, models, source, labels=train.labels, **more)


def image_models(shape: tuple[int, int, int], classes: int, default: str) -> Mapping[str, Callable[[], nn.Module]]:
    """Return constructors of all image models for images of shape (channels, height, width), the default first."""
    names = sorted(IMAGE_MODELS, key=lambda name: name != default)
    return {name: partial(IMAGE_MODELS[name], shape, classes) for name in names}


def normalize(pixels: np.ndarray, labels: np.ndarray, mean: np.ndarray, deviation: np.ndarray) -> Images:
    """Return the images `(pixels - mean)/deviation`, given statistics of shape [1, channels, 1, 1]."""
    inputs = pixels.astype(np.float32)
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
    mean = train[0].mean(axis=(0, 2, 3), dtype=np.float64, keepdims=True)
    deviation = train[0].std(axis=(0, 2, 3), dtype=np.float64, keepdims=True)
    # A channel that is the same everywhere would become NaN.
    deviation[deviation == 0] = 1
    return normalize(*train, mean, deviation), normalize(*test, mean, deviation)
