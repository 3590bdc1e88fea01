"""Speech in Kaldi's files: features, alignments and speakers of utterances."""

from __future__ import annotations

import warnings
from collections import Counter
from pathlib import Path
from typing import NamedTuple

import numpy as np

from hvd_gossip.tasks.folder import warn_of
from hvd_gossip.tasks.kaldi_tables import read_archive, read_rows

__all__ = ["Utterance", "normalize_speakers", "read_utterances"]

FEATURES, ALIGNMENTS, SPEAKERS = "feats", "ali", "utt2spk"
MAX_CLASSES = 2**20
"""The largest label sets the size of the model: a wrong one must not fill the memory."""


class Utterance(NamedTuple):
    """A recorded sentence.

    Attributes:
        features: floats of shape [frames, features].
        labels: integers of shape [frames].
        speaker: who speaks; the name of the utterance where the speaker is unknown.
    """

    features: np.ndarray
    labels: np.ndarray
    speaker: str


def read_utterances(folder: Path) -> list[Utterance]:
    """Read the utterances of a folder that have both features and an alignment, in the order of the features.

    Args:
        folder: with feats.scp or feats.ark, ali.scp or ali.ark, and utt2spk where speakers are known.

    Raises:
        ValueError: a file is missing or damaged, an utterance has more or fewer labels than frames, has another number
            of features than others or no speaker, or no utterance is left.

    Warns:
        UserWarning: utterances are left out, or are there twice.
    """
    alignments = read_alignments(folder)
    speakers = read_speakers(folder / SPEAKERS)
    utterances: list[Utterance] = []
    names: Counter[str] = Counter()
    for name, features in read_archive(folder, FEATURES):
        names[name] += 1
        if name in alignments:
            check_utterance(f"{folder}: utterance {name}", features, alignments[name], utterances)
            if speakers and name not in speakers:
                raise ValueError(f"{folder}: utterance {name} has no speaker in {SPEAKERS}")
            utterances.append(Utterance(features, alignments[name], speakers.get(name, name)))
    if not utterances:
        raise ValueError(f"{folder}: no utterance of {FEATURES} has an alignment in {ALIGNMENTS}")
    warn_of(folder, "skipping utterances without an alignment", [n for n in names if n not in alignments])
    warn_of(folder, "skipping alignments without features", [n for n in alignments if n not in names])
    warn_of(folder, f"utterances listed in {FEATURES} more than once", [n for n in names if names[n] > 1])
    return utterances


def read_alignments(folder: Path) -> dict[str, np.ndarray]:
    """Return the labels of each utterance that has any."""
    alignments: dict[str, np.ndarray] = {}
    for name, labels in read_archive(folder, ALIGNMENTS):
        if name in alignments and not np.array_equal(alignments[name], labels):
            raise ValueError(f"{folder}: utterance {name} has two different alignments in {ALIGNMENTS}")
        if labels.size:
            alignments[name] = labels
    return alignments


def check_utterance(name: str, features: np.ndarray, labels: np.ndarray, others: list[Utterance]) -> None:
    """Check that features and labels belong together, and that each frame has as many features as in the others.

    Raises:
        ValueError: they do not; the text begins with the name.
    """
    if features.ndim != 2 or labels.ndim != 1 or not np.issubdtype(labels.dtype, np.integer):
        raise ValueError(
            f"{name} has features of shape {features.shape} and {labels.dtype} labels of shape {labels.shape}, but "
            "needs a matrix and a vector of integers."
        )
    if len(features) != len(labels):
        raise ValueError(f"{name} has {len(features)} frames of features, but {len(labels)} labels")
    if labels.min(initial=0) < 0:
        raise ValueError(f"{name} has the label {labels.min()}, but labels must not be negative.")
    if labels.max(initial=0) >= MAX_CLASSES:
        raise ValueError(f"{name} has the label {labels.max()}, but the limit is {MAX_CLASSES:,} classes.")
    if not (is_finite := abs(features) <= np.finfo(np.float32).max).all():
        frame, column = np.argwhere(~is_finite)[0]
        raise ValueError(
            f"{name} has {features[frame, column]} in frame {frame} of {FEATURES}, but features must be finite."
        )
    if others and features.shape[1] != others[0].features.shape[1]:
        raise ValueError(
            f"{name} has {features.shape[1]} features per frame, but others have {others[0].features.shape[1]}."
        )


def read_speakers(path: Path) -> dict[str, str]:
    """Return the speaker of each utterance from a file with lines `UTTERANCE SPEAKER`, or nothing if it is missing.

    Raises:
        ValueError: a line has more or fewer than two words, or contradicts another one.
    """
    speakers: dict[str, str] = {}
    for number, line in read_rows(path) if path.exists() else ():
        if len(words := line.split()) != 2:
            raise ValueError(f"{path}, line {number}: expected UTTERANCE SPEAKER, but got {line[:200]!r}.")
        if speakers.setdefault(words[0], words[1]) != words[1]:
            raise ValueError(f"{path}, line {number}: utterance {words[0]} already has a different speaker.")
    if path.exists() and not speakers:
        warnings.warn(f"{path} is empty, so each utterance counts as a separate speaker.", stacklevel=2)
    return speakers


def normalize_speakers(utterances: list[Utterance]) -> list[Utterance]:
    """Normalize each speaker's features: `(x - mean)/deviation` over all frames of the speaker.

    A feature that is constant becomes 0.

    Args:
        utterances: of any number of speakers.

    Returns:
        The utterances in the same order, whose features have mean 0 and variance 1 for each speaker.
    """
    frames: dict[str, list[np.ndarray]] = {}
    for utterance in utterances:
        frames.setdefault(utterance.speaker, []).append(utterance.features)
    moments = {}
    for speaker, parts in frames.items():
        together = np.concatenate(parts).astype(np.float64)
        moments[speaker] = together.mean(axis=0), np.where(np.ptp(together, axis=0) > 0, together.std(axis=0), 1)
    return [normalize(utterance, *moments[utterance.speaker]) for utterance in utterances]


def normalize(utterance: Utterance, mean: np.ndarray, deviation: np.ndarray) -> Utterance:
    """Return an utterance with the features `(x - mean)/deviation`."""
    return utterance._replace(features=((utterance.features - mean) / deviation).astype(np.float32))
