"""The task of classifying the phone in each frame of recordings with label files."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from functools import partial
from pathlib import Path

import numpy as np
import torch
from rich.console import Console
from rich.progress import track
from torch import Tensor

from hvd_gossip.tasks.base import Recipe, Task
from hvd_gossip.tasks.cache import Arrays, cached, file_stamps
from hvd_gossip.tasks.filterbank import FRAME_SHIFT, frame_centers, read_features, read_header
from hvd_gossip.tasks.folder import warn_of
from hvd_gossip.tasks.kaldi import Utterance, normalize_speakers
from hvd_gossip.tasks.phone_labels import TOLERANCE, Segment, read_segments
from hvd_gossip.tasks.recordings import Recording, split_recordings
from hvd_gossip.tasks.speech import PADDING, Windows, cut_windows, speech_task
from hvd_gossip.tasks.splits import TEST, TRAIN, VALIDATION
from hvd_gossip.utils.terminal import is_terminal

__all__ = ["recorded_speech"]

CACHE_FORMAT = 1
"""Increase this whenever the same files would give other arrays, so that old cache entries are not used."""
RECIPE = Recipe(epochs=10, batch_size=32, lr=0.1)


def recorded_speech(folder: Path, recordings: list[Recording]) -> Task:
    """Return the task for the recordings in a folder. Its classes are the phones in alphabetical order.

    Raises:
        ValueError: a file is damaged, labels do not fit their recording, or a library is not installed.

    Warns:
        UserWarning: recordings are partly unlabeled, or the training set lacks some phones.
    """
    splits = split_recordings(folder, recordings)
    key: list[object] = [CACHE_FORMAT]
    for name, members in splits.items():
        files = [path for recording in members for path in (recording.audio, recording.labels)]
        key.append((name, file_stamps(folder, files)))
    arrays = cached(folder, key, partial(compute_arrays, folder, splits))
    warn_of(folder, "skipping unlabeled frames in recordings", arrays["partly_labeled"].tolist())
    warn_of(folder, "phones that do not occur in the training set", arrays["untrained_phones"].tolist())

    windows = {
        name: Windows(torch.from_numpy(arrays[f"{name}_inputs"]), torch.from_numpy(arrays[f"{name}_labels"]))
        for name in splits
    }
    utterances = torch.from_numpy(arrays[f"{TRAIN}_utterances"])
    names, speakers = np.unique([str(recording.speaker) for recording in splits[TRAIN]], return_inverse=True)
    if len(names) > 1:
        groups = torch.from_numpy(speakers)[utterances]
        labels = groups
    else:
        groups = utterances
        labels = main_phones(windows[TRAIN].labels)
    return speech_task(
        "acoustic",
        windows[TRAIN],
        windows[TEST],
        "blstm_small",
        "recordings with phone labels; recipe: our own",
        classes=len(arrays["phones"]),
        labels=labels,
        groups=groups,
        recipe=RECIPE,
        validation=windows.get(VALIDATION),
        digest=str(arrays["digest"]),
    )


def main_phones(labels: Tensor) -> Tensor:
    """Return the most frequent phone of each window, or the first in the alphabet if there is a tie.

    Example:
        >>> main_phones(torch.tensor([[3, 1, 1], [2, PADDING, PADDING], [4, 0, PADDING]])).tolist()
        [1, 2, 0]
    """
    counts = torch.zeros(len(labels), int(labels.max()) + 1, dtype=torch.uint8)
    counts.scatter_add_(1, labels.clamp(min=0), (labels != PADDING).to(torch.uint8))
    return counts.argmax(dim=1)


def compute_arrays(folder: Path, splits: dict[str, list[Recording]]) -> Arrays:
    """Read all files, and return the windows of each split and what else the task needs to know about them."""
    recordings = [recording for members in splits.values() for recording in members]
    # Labels are read first, so that a mistake in them is reported before the slow part starts.
    segments = {}
    for recording in recordings:
        segments[recording] = read_segments(folder / recording.labels, read_header(folder / recording.audio))
    phones = sorted({segment.phone for found in segments.values() for segment in found})
    classes = {phone: number for number, phone in enumerate(phones)}

    utterances = []
    for recording in with_progress(recordings):
        features = read_features(folder / recording.audio)
        labels = label_frames(segments[recording], len(features), classes)
        if (labels == PADDING).all():
            raise ValueError(f"{folder / recording.labels} labels no frame of its recording. Check its times.")
        utterances.append(Utterance(features, labels, str(recording.speaker)))
    normalized = dict(zip(recordings, normalize_speakers(utterances), strict=True))

    arrays = {"phones": np.array(phones), "digest": np.array(checksum(folder, splits, normalized))}
    for name, members in splits.items():
        arrays.update(split_arrays(name, [normalized[recording] for recording in members]))
    partly_labeled = [str(recording.audio) for recording in recordings if has_gaps(normalized[recording])]
    arrays["partly_labeled"] = np.array(partly_labeled, str)
    trained = {segment.phone for recording in splits[TRAIN] for segment in segments[recording]}
    arrays["untrained_phones"] = np.array([phone for phone in phones if phone not in trained], str)
    return arrays


def with_progress(recordings: list[Recording]) -> Iterable[Recording]:
    """Show a progress bar on a terminal, and a single line in a log file."""
    description = f"Computing features of {len(recordings):,} recordings"
    if is_terminal():
        # Under Open MPI, only standard output is a terminal.
        return track(recordings, description, console=Console())
    # Any rank may be the one that computes, so this bypasses the logger of the first rank.
    Console(stderr=True, highlight=False).print(description)
    return recordings


def label_frames(segments: list[Segment], frames: int, classes: dict[str, int]) -> np.ndarray:
    """Return the class of the phone at the center of each frame, or `PADDING` where there is none."""
    centers = frame_centers(frames)
    labels = np.full(frames, PADDING, np.int64)
    for segment in segments:
        first, stop = np.searchsorted(centers, [segment.start, segment.end])
        labels[first:stop] = classes[segment.phone]
    return labels


def has_gaps(utterance: Utterance) -> bool:
    """Return whether more frames are unlabeled than rounding by an aligner explains."""
    return int(np.count_nonzero(utterance.labels == PADDING)) > round(TOLERANCE / FRAME_SHIFT)


def split_arrays(name: str, utterances: list[Utterance]) -> Arrays:
    """Return the windows of a split, and the number of the utterance that each one comes from."""
    parts = [cut_windows(utterance.features, utterance.labels) for utterance in utterances]
    inputs = torch.cat([part.inputs for part in parts]).numpy()
    labels = torch.cat([part.labels for part in parts]).numpy()
    numbers = np.repeat(np.arange(len(parts)), [len(part) for part in parts])
    # The loss of a batch without any labeled frame would be NaN.
    kept = (labels != PADDING).any(axis=1)
    return {f"{name}_inputs": inputs[kept], f"{name}_labels": labels[kept], f"{name}_utterances": numbers[kept]}


def checksum(folder: Path, splits: dict[str, list[Recording]], utterances: dict[Recording, Utterance]) -> str:
    """Return `Task.digest`. It covers the audio files rather than the features, whose last bits vary by machine."""
    total = hashlib.sha256()
    speakers: dict[Path, int] = {}
    for name in sorted(splits):
        for recording in splits[name]:
            speaker = speakers.setdefault(recording.speaker, len(speakers))
            total.update(f"{name} {speaker}".encode())
            total.update((folder / recording.audio).read_bytes())
            total.update(utterances[recording].labels.astype("<i8").tobytes())
    return total.hexdigest()[:16]
