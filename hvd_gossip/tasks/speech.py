"""Frame classification: models name the sound in each frame of a window of speech."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.models import SPEECH_MODELS
from hvd_gossip.tasks.base import LabeledSamples, Metric, Samples, Task
from hvd_gossip.tasks.text import cross_entropy

__all__ = ["PADDING", "WINDOW_LENGTH", "Windows", "cut_windows", "frame_accuracy", "speech_task"]

WINDOW_LENGTH = 21
"""Frames that a model sees at once."""
PADDING = -100
"""The label of frames that fill the last window of an utterance; the metric and `cross_entropy` leave them out."""
CHUNK_WINDOWS = 1024
"""Windows whose labels are counted at once; a whole set may not fit in memory."""


@dataclass(frozen=True)
class Windows(LabeledSamples):
    """Speech as windows of the same length.

    Attributes:
        inputs: float32 of shape [windows, frames, features].
        labels: int64 of shape [windows, frames], `PADDING` for frames behind the end of an utterance.
    """


def cut_windows(features: np.ndarray, labels: np.ndarray, length: int = WINDOW_LENGTH) -> Windows:
    """Cut an utterance into windows that do not overlap, and fill the last one with zeros.

    Args:
        features: of shape [frames, features].
        labels: integers of shape [frames].
        length: frames of a window.

    Returns:
        ceil(frames/length) windows; each frame is in exactly one of them.

    Example:
        >>> cut_windows(np.ones((5, 1)), np.arange(5), length=3).labels.tolist()
        [[0, 1, 2], [3, 4, -100]]
    """
    missing = -len(labels) % length
    inputs = np.pad(np.asarray(features, np.float32), ((0, missing), (0, 0)))
    targets = np.pad(np.asarray(labels, np.int64), (0, missing), constant_values=PADDING)
    return Windows(
        torch.from_numpy(inputs.reshape(-1, length, inputs.shape[1])), torch.from_numpy(targets.reshape(-1, length))
    )


def correct_frames(outputs: Tensor, labels: Tensor, frames: float) -> Tensor:
    """Return the number of correct frames of each window, divided by `frames`; arguments as in `cross_entropy`."""
    return (outputs.argmax(dim=2) == labels).sum(dim=1) / frames


def frame_accuracy(labels: Tensor) -> Metric:
    """Return the metric of a test set: the fraction of its frames that are classified correctly.

    A window counts in proportion to its frames.

    Args:
        labels: of the test set, as in `Windows`.
    """
    return accuracy_for(labels.split(CHUNK_WINDOWS))


def frame_accuracy_of(samples: Samples) -> Metric:
    """Return `frame_accuracy` for other windows than those of the test set."""
    indices = range(len(samples))
    chunks = (list(indices[start : start + CHUNK_WINDOWS]) for start in indices[::CHUNK_WINDOWS])
    return accuracy_for(samples.__getitems__(chunk)[1] for chunk in chunks)


def accuracy_for(chunks: Iterable[Tensor]) -> Metric:
    """Return `frame_accuracy` for labels that come in chunks."""
    counts = torch.cat([(labels != PADDING).sum(dim=1) for labels in chunks])
    # An evaluation leaves out the windows without any label.
    frames = int(counts.sum()) / max(1, int(counts.count_nonzero()))
    return Metric("accuracy", partial(correct_frames, frames=frames), unit="%", adapt=frame_accuracy_of)


def speech_task(train: Windows, test: Windows, model: str, source: str, classes: int, **more: Any) -> Task:
    """Build the task `acoustic`, given the name of its default model and other attributes of `Task`."""
    names = sorted(SPEECH_MODELS, key=lambda name: name != model)
    models = {name: partial(SPEECH_MODELS[name], train.inputs.shape[2], classes) for name in names}
    return Task("acoustic", train, test, models, source, cross_entropy, frame_accuracy(test.labels), **more)
