"""The task of classifying the phone in each frame of recordings with label files."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from rich.console import Console
from rich.progress import track
from torch import Tensor

from hvd_gossip.models import SPEECH_MODELS
from hvd_gossip.tasks.base import DataSummary, Recipe, Task
from hvd_gossip.tasks.cache import cached, file_stamps
from hvd_gossip.tasks.filterbank import FRAME_SHIFT, MEL_BINS, frame_centers, read_features, read_header
from hvd_gossip.tasks.folder import warn_of
from hvd_gossip.tasks.mapped_arrays import ArrayStore
from hvd_gossip.tasks.phone_labels import TOLERANCE, Segment, check_sample_rates, read_segments
from hvd_gossip.tasks.recordings import Recording
from hvd_gossip.tasks.speakers import Splits, find_speakers, split_recordings
from hvd_gossip.tasks.speech import PADDING, speech_task
from hvd_gossip.tasks.splits import TEST, TRAIN, VALIDATION, SplitContents, outermost
from hvd_gossip.tasks.stored_speech import CACHE_FORMAT, Moments, Utterance, WindowWriter, stored_windows
from hvd_gossip.utils.terminal import is_terminal

__all__ = ["recorded_speech"]

RECIPE = Recipe(epochs=10, batch_size=32, lr=0.1, by_model={name: {"max_lr": 0.8} for name in SPEECH_MODELS})
FRAME_BYTES = 4 * MEL_BINS + 8
"""The size of a frame's features and label on disk."""
UNLABELED = "recordings in which unlabeled frames, or those of another tier's speaker, are skipped"


def recorded_speech(
    folder: Path, recordings: list[Recording], labels: str | None, tier: str | None, test: Sequence[str]
) -> Task:
    """Return the task for the recordings in a folder. Its classes are the phones in alphabetical order.

    Args:
        folder: the data folder.
        recordings: its labeled recordings.
        labels: the folder of labels that the user chose, if any.
        tier: the TextGrid tier that the user chose, if any.
        test: the test set that the user chose, if any.

    Raises:
        ValueError: a file is damaged, labels do not fit their recording, test data would be trained on, or a library
            is not installed.

    Warns:
        UserWarning: recordings are partly unlabeled, or the training set lacks some phones.
    """
    if tier and not any(recording.labels.suffix.lower() == ".textgrid" for recording in recordings):
        raise ValueError(f"--data.tier applies to TextGrid files, but the labels in {folder} are in another format.")
    splits, rule = split_recordings(folder, recordings, test)
    key: list[object] = [CACHE_FORMAT]
    for name, members in splits.items():
        files = (path for recording in members for path in (recording.audio, recording.labels))
        key.append((name, file_stamps(folder, files)))
    options = [repr((labels, tier, list(test)))] if labels or tier or test else []
    entry = cached(folder, key, partial(store_splits, folder, splits, tier), options)
    warn_of(folder, UNLABELED, entry.values["partly_labeled"])
    warn_of(folder, "phones that do not occur in the training set", entry.values["untrained_phones"])

    def places_of(split: str) -> tuple[str, ...]:
        return outermost((member.place for member in splits.get(split, ())), (other.place for other in recordings))

    phones = tuple(entry.values["phones"])
    return speech_task(
        stored_windows(entry, TRAIN),
        stored_windows(entry, TEST),
        "blstm_small",
        "recordings with phone labels; recipe: our own",
        classes=len(phones),
        labels=entry.arrays["skew"].tensor(),
        groups=entry.arrays["groups"].tensor(),
        recipe=RECIPE,
        validation=stored_windows(entry, VALIDATION) if VALIDATION in splits else None,
        digest=entry.values["digest"],
        summary=DataSummary(phones, places_of(TEST), rule, places_of(VALIDATION)),
    )


def survey(folder: Path, splits: Splits, tier: str | None) -> tuple[dict[str, set[str]], float]:
    """Check all label files before the slow part starts. Return the phones of each split, and the seconds of audio."""
    phones: dict[str, set[str]] = {name: set() for name in splits}
    seconds = 0.0
    ends = {}
    for name, members in splits.items():
        for recording in members:
            path = folder / recording.labels
            header = read_header(folder / recording.audio)
            segments = read_segments(path, header, tier)
            phones[name].update(segment.phone for segment in segments)
            seconds += header.duration
            if path.suffix.lower() == ".phn":
                ends[path] = (segments[-1].end, header)
    check_sample_rates(ends)
    return phones, seconds


def store_splits(folder: Path, splits: Splits, tier: str | None, store: ArrayStore) -> dict[str, Any]:
    """Write the windows of each split, one recording at a time, and return what else the task needs to know."""
    found, seconds = survey(folder, splits, tier)
    store.check_space(round(seconds / FRAME_SHIFT) * FRAME_BYTES)
    phones = sorted(set().union(*found.values()))
    classes = {phone: number for number, phone in enumerate(phones)}
    # A speaker whose recordings are in several splits is normalized alike in all of them.
    moments: dict[str, Moments] = {}
    writers = {name: WindowWriter(store, name, moments) for name in splits}
    partly_labeled = []
    contents = SplitContents()
    # The digest covers the audio files rather than the features, whose last bits vary by machine.
    checksum = hashlib.sha256()
    groups: dict[Path, int] = {}
    ordered = [(split, member) for split in sorted(splits) for member in splits[split]]
    for name, recording in with_progress(ordered):
        utterance = read_utterance(folder, recording, tier, classes)
        writers[name].add(utterance)
        contents.add(name, recording.audio, utterance.features.tobytes())
        if has_gaps(utterance):
            partly_labeled.append(str(recording.audio))
        checksum.update(f"{name} {groups.setdefault(recording.group, len(groups))}".encode())
        checksum.update((folder / recording.audio).read_bytes())
        checksum.update(utterance.labels.astype("<i8").tobytes())
    contents.check(folder)
    for writer in writers.values():
        writer.normalize_speakers()
    store_groups(store, writers[TRAIN], splits[TRAIN])
    return {
        "phones": phones,
        "untrained_phones": [phone for phone in phones if phone not in found[TRAIN]],
        "partly_labeled": partly_labeled,
        "digest": checksum.hexdigest()[:16],
    }


def read_utterance(folder: Path, recording: Recording, tier: str | None, classes: dict[str, int]) -> Utterance:
    """Return the features of a recording and the class of each frame."""
    path = folder / recording.labels
    # The segments of a whole corpus would take gigabytes, so they are read a second time.
    segments = read_segments(path, read_header(folder / recording.audio), tier)
    features = read_features(folder / recording.audio)
    labels = label_frames(segments, len(features), classes)
    if (labels == PADDING).all():
        raise ValueError(f"{path} labels no frame of its recording. Check its times.")
    return Utterance(features, labels, str(recording.group))


def store_groups(store: ArrayStore, writer: WindowWriter, recordings: list[Recording]) -> None:
    """Write `Task.groups` and `Task.labels` for the training windows."""
    speakers = find_speakers(recordings)
    if len(speakers) > 1:
        writer.store_ids("groups", [str(speakers[recording.group]) for recording in recordings])
        writer.store_ids("skew", writer.speakers)
        return
    writer.store_ids("groups", range(len(recordings)))
    skew = store.create("skew", "int64")
    for labels in writer.labels():
        skew.append(main_phones(torch.from_numpy(labels)).numpy())


def main_phones(labels: Tensor) -> Tensor:
    """Return the most frequent phone of each window, or the first in the alphabet if there is a tie.

    Example:
        >>> main_phones(torch.tensor([[3, 1, 1], [2, PADDING, PADDING], [4, 0, PADDING]])).tolist()
        [1, 2, 0]
    """
    counts = torch.zeros(len(labels), int(labels.max()) + 1, dtype=torch.uint8)
    counts.scatter_add_(1, labels.clamp(min=0), (labels != PADDING).to(torch.uint8))
    return counts.argmax(dim=1)


def with_progress(recordings: list[tuple[str, Recording]]) -> Iterable[tuple[str, Recording]]:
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
