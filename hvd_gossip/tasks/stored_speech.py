"""Windows of speech on disk: written one utterance at a time, normalized in place, and mapped for training."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from multiprocessing.reduction import ForkingPickler
from typing import Any, NamedTuple

import numpy as np

from hvd_gossip.tasks.cache import Entry
from hvd_gossip.tasks.mapped_arrays import ArrayFile, ArrayStore
from hvd_gossip.tasks.speech import PADDING, WINDOW_LENGTH, Windows, cut_windows

__all__ = ["CACHE_FORMAT", "Moments", "Utterance", "WindowWriter", "stored_windows"]

CACHE_FORMAT = 5
"""Increase this whenever the same files would give other arrays, so that old cache entries are not used."""


class Utterance(NamedTuple):
    """A recorded sentence.

    Attributes:
        features: floats of shape [frames, features].
        labels: integers of shape [frames].
        speaker: who speaks; the name of the utterance where the speaker is unknown.
        name: its key in Kaldi's files.
    """

    features: np.ndarray
    labels: np.ndarray
    speaker: str
    name: str = ""


class Span(NamedTuple):
    """The windows of an utterance in the file.

    Attributes:
        start: the index of the first window.
        windows: the number of windows.
        frames: the number of frames before the zeros that fill the last window.
    """

    start: int
    windows: int
    frames: int


class Moments:
    """The running mean and variance of each feature, by the pairwise update of Chan, Golub and LeVeque (1979)."""

    def __init__(self) -> None:
        self._count = 0
        self._mean = np.zeros(1)
        self._squares = np.zeros(1)

    def add(self, features: np.ndarray) -> None:
        """Include frames of shape [frames, features]."""
        values = features.astype(np.float64)
        mean = values.mean(axis=0)
        shift = mean - self._mean
        share = len(values) / (self._count + len(values))
        self._squares = self._squares + np.square(values - mean).sum(axis=0) + shift**2 * self._count * share
        self._mean = self._mean + shift * share
        self._count += len(values)

    def normalize(self, features: np.ndarray) -> np.ndarray:
        """Return `(features - mean)/deviation`. A constant feature becomes 0."""
        deviation = np.sqrt(self._squares / self._count)
        return (features - self._mean) / np.where(deviation > 0, deviation, 1)


class WindowWriter:
    """Writes the windows of one split.

    Args:
        store: where the arrays are created.
        split: the name under which `stored_windows` finds them.
        moments: the statistics of each speaker, if they are shared with the writers of other splits.

    Attributes:
        speakers: the speaker of each utterance that was added.
        features: the number of features per frame.
    """

    def __init__(self, store: ArrayStore, split: str, moments: dict[str, Moments] | None = None) -> None:
        self._store = store
        self._split = split
        self._labels = store.create(f"{split}_labels", "int64", (WINDOW_LENGTH,))
        self._spans: list[Span] = []
        self._moments = {} if moments is None else moments
        self.speakers: list[str] = []
        self.features = 0

    def add(self, utterance: Utterance) -> None:
        """Append the windows of an utterance."""
        features = np.asarray(utterance.features, np.float32)
        if not self._spans:
            self.features = features.shape[1]
            self._inputs = self._store.create(f"{self._split}_inputs", "float32", (WINDOW_LENGTH, self.features))
        windows = cut_windows(features, utterance.labels)
        labels = windows.labels.numpy()
        # The loss of a batch without any labeled frame would be NaN.
        kept = (labels != PADDING).any(axis=1)
        count = int(kept.sum())
        zeros = labels.size - len(features) if kept[-1] else 0
        self._spans.append(Span(len(self._labels), count, count * WINDOW_LENGTH - zeros))
        self._inputs.append(windows.inputs.numpy()[kept])
        self._labels.append(labels[kept])
        self._moments.setdefault(utterance.speaker, Moments()).add(features)
        self.speakers.append(utterance.speaker)

    def normalize_speakers(self) -> None:
        """Give the features of each speaker mean 0 and variance 1."""
        for span, speaker in zip(self._spans, self.speakers, strict=True):
            windows = self._inputs.read(span.start, span.windows)
            frames = windows.reshape(-1, self.features)[: span.frames]
            frames[:] = self._moments[speaker].normalize(frames)
            self._inputs.write(span.start, windows)

    def labels(self) -> Iterator[np.ndarray]:
        """Yield the labels of each utterance's windows."""
        return (self._labels.read(span.start, span.windows) for span in self._spans)

    def store_ids(self, name: str, keys: Sequence[Any]) -> None:
        """Write an array with an ID for each window. Utterances with equal keys get the same ID, in sorted order."""
        ids = {key: number for number, key in enumerate(sorted(set(keys)))}
        array = self._store.create(name, "int64")
        for span, key in zip(self._spans, keys, strict=True):
            array.append(np.full(span.windows, ids[key]))


class MappedWindows(Windows):
    """Windows that are mapped from files.

    Attributes:
        files: the inputs and the labels. A copy with other tensors has no files.
    """

    files: tuple[ArrayFile, ArrayFile] | None = None

    def __reduce__(self) -> tuple[Callable[..., Windows], tuple[Any, ...]]:
        return Windows, (self.inputs, self.labels)


def map_windows(inputs: ArrayFile, labels: ArrayFile) -> Windows:
    """Map the inputs and the labels of windows."""
    windows = MappedWindows(inputs.tensor(), labels.tensor())
    windows.files = (inputs, labels)
    return windows


def share_windows(windows: MappedWindows) -> tuple[Callable[..., Windows], tuple[Any, ...]]:
    """Send windows to a data loader worker as files. PyTorch would copy their tensors into shared memory."""
    return (map_windows, windows.files) if windows.files else windows.__reduce__()


ForkingPickler.register(MappedWindows, share_windows)


def stored_windows(entry: Entry, split: str) -> Windows:
    """Return the windows that a `WindowWriter` has written."""
    return map_windows(entry.arrays[f"{split}_inputs"], entry.arrays[f"{split}_labels"])
