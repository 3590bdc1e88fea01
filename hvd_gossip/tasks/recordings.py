"""The recordings in a folder: their audio and label files, their speakers and their splits."""

from __future__ import annotations

import unicodedata
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from hvd_gossip.tasks.folder import files_below, warn_of
from hvd_gossip.tasks.phone_labels import LABEL_SUFFIXES
from hvd_gossip.tasks.splits import TEST, TRAIN, VALIDATION, name_splits

__all__ = ["Recording", "find_recordings", "split_recordings"]

AUDIO_SUFFIXES = (".wav", ".flac", ".sph")
"""In order of preference."""
FORMAT_FOLDERS = frozenset((
    "wav", "wavs", "flac", "sph", "audio", "lab", "labs", "label", "labels", "phn", "textgrid", "textgrids",
    "alignments",
))  # fmt: skip
"""Folders that separate audio from labels, and do not stand for a speaker."""
TEST_STRIDE = 10


class Recording(NamedTuple):
    """The files of an utterance.

    Attributes:
        audio: the audio file, relative to the data folder.
        labels: the label file, relative to the data folder.
        speaker: the folder of both files, without parts such as wav and lab.
    """

    audio: Path
    labels: Path
    speaker: Path


def find_recordings(folder: Path) -> list[Recording]:
    """Pair each audio file in a folder or below it with the label file of the same name.

    Returns:
        The recordings in alphabetical order, or an empty list if there is no audio file.

    Raises:
        ValueError: an audio file has no label file, or a folder cannot be read.

    Warns:
        UserWarning: audio or label files are skipped.
    """
    try:
        found = list(speech_files(folder))
    except OSError as error:
        raise ValueError(f"{error.filename} cannot be read: {error.strerror}") from error
    paths = without_voice_byproducts(folder, found)
    audio = by_utterance(folder, paths, AUDIO_SUFFIXES)
    if not audio:
        return []
    labels = by_utterance(folder, paths, LABEL_SUFFIXES)
    if missing := [path for name, path in audio.items() if name not in labels]:
        others = f" The same holds for {len(missing) - 1:,} more." if len(missing) > 1 else ""
        raise ValueError(
            f"{folder / missing[0]} has no label file. Add {missing[0].stem}.lab, .phn or .TextGrid, or remove the "
            f"recording.{others}"
        )
    unused = [path for name, path in labels.items() if name not in audio]
    warn_of(folder, "skipping label files without a WAV, FLAC or SPHERE file", unused)
    return [Recording(audio[name], labels[name], Path(*name[:-1])) for name in sorted(audio)]


def speech_files(folder: Path) -> Iterator[Path]:
    """Yield the relative paths of all audio and label files."""
    depth = len(folder.parts)
    for path in files_below(folder):
        if path.suffix.lower() in (*AUDIO_SUFFIXES, *LABEL_SUFFIXES):
            yield Path(*path.parts[depth:])


def without_voice_byproducts(folder: Path, paths: list[Path]) -> list[Path]:
    """Skip the other folders of a Festival voice, such as prompt-wav, which hold versions of the same utterances."""
    parents = {path.parent for path in paths}
    voices = {parent.parent for parent in parents if parent.name == "wav" and parent.with_name("lab") in parents}
    skipped = {
        parent
        for parent in parents
        if parent.parts and parent.parent in voices and parent.name.lower() not in FORMAT_FOLDERS
    }
    warn_of(folder, "skipping folders beside wav and lab", sorted(skipped))
    return [path for path in paths if path.parent not in skipped]


def by_utterance(folder: Path, paths: list[Path], suffixes: tuple[str, ...]) -> dict[tuple[str, ...], Path]:
    """Return the file with the most preferred suffix for each utterance."""
    chosen: dict[tuple[str, ...], Path] = {}
    skipped = []
    for suffix in suffixes:
        for path in paths:
            if path.suffix.lower() == suffix and chosen.setdefault(utterance_name(path), path) != path:
                skipped.append(path)
    warn_of(folder, "skipping files of utterances that already have a file of this kind", skipped)
    return chosen


def utterance_name(path: Path) -> tuple[str, ...]:
    """Return the folders and the stem that the audio file and the label file of an utterance have in common.

    Example:
        >>> utterance_name(Path("anna/wav/a1.wav")), utterance_name(Path("anna/lab/a1.lab"))
        (('anna', 'a1'), ('anna', 'a1'))
    """
    folders = [part for part in path.parts[:-1] if part.lower() not in FORMAT_FOLDERS]
    stem = path.stem
    # Some copies of TIMIT keep a converted SA1.WAV.wav beside each SA1.WAV.
    if stem.lower().endswith(".wav"):
        stem = stem[: -len(".wav")]
    # macOS may store the accents in a name as separate characters.
    return tuple(unicodedata.normalize("NFC", part) for part in (*folders, stem))


def split_recordings(folder: Path, recordings: list[Recording]) -> dict[str, list[Recording]]:
    """Return the training set, the test set and, if there is a folder for it, the validation set.

    Folders such as train and test decide. Without them, every tenth speaker is used for testing, or every tenth
    utterance if there is only one speaker.

    Raises:
        ValueError: there is only one recording, or there are folders for testing and validation only.

    Warns:
        UserWarning: recordings outside the folders of the splits are skipped.
    """
    split_of = name_splits(sorted({recording.speaker for recording in recordings}))
    found: dict[str | None, list[Recording]] = defaultdict(list)
    for recording in recordings:
        found[split_of[recording.speaker]].append(recording)
    if len(found) == 1:
        return split_off_test(folder, recordings)
    others = found.pop(None, [])
    splits = {str(name): members for name, members in found.items()}
    if TRAIN not in splits:
        if not others:
            raise ValueError(f"{folder} has folders for testing and validation only. Add a folder named train.")
        splits[TRAIN] = others
    elif len(splits) == 1:
        return split_off_test(folder, recordings)
    else:
        warn_of(folder, "skipping recordings outside the folders of the splits", [other.audio for other in others])
    if TEST not in splits:
        splits[TEST] = splits.pop(VALIDATION)
    return splits


def split_off_test(folder: Path, recordings: list[Recording]) -> dict[str, list[Recording]]:
    """Use every tenth speaker or utterance for testing, or the last one if there are fewer than ten."""
    if len(recordings) < 2:
        raise ValueError(f"{folder} has only one recording, but training and testing need at least one each.")
    groups = [recording.speaker for recording in recordings]
    if len(set(groups)) == 1:
        groups = [recording.audio for recording in recordings]
    distinct = list(dict.fromkeys(groups))
    tested = set(distinct[TEST_STRIDE - 1 :: TEST_STRIDE] or distinct[-1:])
    splits: dict[str, list[Recording]] = {TRAIN: [], TEST: []}
    for recording, group in zip(recordings, groups, strict=True):
        splits[TEST if group in tested else TRAIN].append(recording)
    return splits
