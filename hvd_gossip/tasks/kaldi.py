"""The task of classifying the frames of speech in Kaldi's files: features, alignments and speakers."""

from __future__ import annotations

import hashlib
import warnings
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from hvd_gossip.tasks.base import DataSummary, Task, large_recipe, numbered_classes
from hvd_gossip.tasks.cache import cached, file_stamps
from hvd_gossip.tasks.folder import check_few, warn_of
from hvd_gossip.tasks.kaldi_tables import read_archive, read_rows, table_files
from hvd_gossip.tasks.mapped_arrays import ArrayStore
from hvd_gossip.tasks.speech import speech_task
from hvd_gossip.tasks.splits import TEST, TRAIN, SplitContents, relative_parts
from hvd_gossip.tasks.stored_speech import CACHE_FORMAT, Utterance, WindowWriter, stored_windows

__all__ = ["has_kaldi_files", "kaldi_speech", "read_utterances"]

FEATURES, ALIGNMENTS, SPEAKERS = "feats", "ali", "utt2spk"
MAX_CLASSES = 2**20
"""The largest label sets the size of the model: a wrong one must not fill the memory."""
RECIPE = large_recipe(
    epochs=16,
    batch_size=128,
    lr=0.02,
    warmup_epochs=10.0,
    max_lr=0.32,
    max_global_batch=8192,
    clip_norm=5.0,
    workers=2,
    vmap_on_gpu=True,
)


def has_kaldi_files(folder: Path) -> bool:
    """Return whether a folder has Kaldi's features or alignments, which take precedence over audio files in it."""
    names = [f"{table}.{suffix}" for table in (FEATURES, ALIGNMENTS) for suffix in ("scp", "ark")]
    return any((folder / split / name).exists() for split in (TRAIN, TEST) for name in names)


def kaldi_speech(folder: Path, test: Sequence[str] = ()) -> Task:
    """Return the task for the Kaldi files in the subfolders train and test, or the one that `test` names.

    Raises:
        ValueError: a file is missing or damaged, or files do not belong together.
    """
    tested = Path(*relative_parts(folder, test[0] if test else TEST))
    places = {TRAIN: folder / TRAIN, TEST: folder / tested}
    if len(test) > 1 or places[TEST].resolve() == places[TRAIN].resolve():
        raise ValueError("With Kaldi files, the test set must be one folder other than train. Check --data.test.")
    check_subfolders(places[TRAIN], places[TEST])
    files = []
    for place in places.values():
        files += table_files(place, FEATURES) + table_files(place, ALIGNMENTS) + list(place.absolute().glob(SPEAKERS))
    key = (CACHE_FORMAT, file_stamps(folder, files))
    entry = cached(folder, key, partial(store_splits, places), test)
    for message in entry.values["warnings"]:
        warnings.warn(message, stacklevel=2)
    speakers = entry.arrays["speakers"].tensor()
    return speech_task(
        stored_windows(entry, TRAIN),
        stored_windows(entry, TEST),
        "blstm",
        "Kaldi's files; recipe: our reading of arXiv:2002.01119, learning rate our own",
        classes=entry.values["classes"],
        labels=speakers,
        groups=speakers,
        recipe=RECIPE,
        digest=entry.values["digest"],
        summary=DataSummary(
            numbered_classes(entry.values["classes"]),
            (str(tested),),
            "chosen with --data.test" if test else "chosen by folder name",
        ),
    )


def check_subfolders(train: Path, test: Path) -> None:
    """Check that training and test set exist, and that the speakers of both are known, or of none."""
    if not train.is_dir():
        raise ValueError(
            f"{train} is missing. Task 'acoustic' expects feats.scp and ali.scp in it, or else a folder of WAV files "
            "with label files."
        )
    if not test.is_dir():
        raise ValueError(f"{test} is missing. Name the folder with the Kaldi files for testing with --data.test.")
    if (train / SPEAKERS).exists() != (test / SPEAKERS).exists():
        raise ValueError(
            f"{train.parent}: only one of train and {test.name} has {SPEAKERS}. Add it to both or to neither."
        )


def store_splits(places: dict[str, Path], store: ArrayStore) -> dict[str, Any]:
    """Write the windows of each split, and return the number of classes, the digest and the warnings."""
    writers = {}
    classes = 0
    checksum = hashlib.sha256()
    contents = SplitContents()
    # Warnings are stored, so that they are repeated when the windows come from the cache.
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", UserWarning)
        for split, place in places.items():
            writers[split] = WindowWriter(store, split)
            checksum.update(split.encode())
            for utterance in read_utterances(place, store):
                writers[split].add(utterance)
                classes = max(classes, 1 + int(utterance.labels.max()))
                features = utterance.features.astype("<f4").tobytes()
                contents.add(split, utterance.name, features)
                checksum.update(features)
                checksum.update(utterance.labels.astype("<i8").tobytes())
            if (place / SPEAKERS).exists():
                writers[split].normalize_speakers()
    contents.check(places[TRAIN].parent)
    train = writers[TRAIN]
    if writers[TEST].features != train.features:
        raise ValueError(
            f"{places[TEST]} has {writers[TEST].features} features per frame, but train has {train.features}."
        )
    train.store_ids("speakers", train.speakers)
    messages = [str(warning.message) for warning in caught if warning.category is UserWarning]
    return {"classes": classes, "digest": checksum.hexdigest()[:16], "warnings": messages}


def read_utterances(folder: Path, store: ArrayStore) -> Iterator[Utterance]:
    """Yield the utterances of a folder that have both features and an alignment, in the order of the features.

    Args:
        folder: with feats.scp or feats.ark, ali.scp or ali.ark, and utt2spk where speakers are known.
        store: where the alignments are kept meanwhile.

    Raises:
        ValueError: a file is missing or damaged, an utterance has more or fewer labels than frames, has another number
            of features than others or no speaker, or more than a few have no alignment.

    Warns:
        UserWarning: utterances are left out, or are there twice.
    """
    alignments = Alignments(folder, store)
    speakers = read_speakers(folder / SPEAKERS)
    width = None
    names: Counter[str] = Counter()
    for name, features in read_archive(folder, FEATURES):
        names[name] += 1
        if name in alignments.spans:
            labels = alignments.read(name)
            check_utterance(f"{folder}: utterance {name}", features, labels, width)
            if speakers and name not in speakers:
                raise ValueError(f"{folder}: utterance {name} has no speaker in {SPEAKERS}")
            width = features.shape[1]
            yield Utterance(features, labels, speakers.get(name, name), name)
    if width is None:
        raise ValueError(f"{folder}: no utterance of {FEATURES} has an alignment in {ALIGNMENTS}")
    check_few(folder, "utterances without an alignment", [n for n in names if n not in alignments.spans], len(names))
    warn_of(folder, "skipping alignments without features", [n for n in alignments.spans if n not in names])
    warn_of(folder, f"utterances listed in {FEATURES} more than once", [n for n in names if names[n] > 1])


class Alignments:
    """The labels of a folder's utterances. They are kept on disk, because the features may come in another order.

    Attributes:
        spans: the position and the number of the labels of each utterance that has any.
    """

    def __init__(self, folder: Path, store: ArrayStore) -> None:
        self._labels = store.scratch("int64")
        self.spans: dict[str, tuple[int, int]] = {}
        for name, labels in read_archive(folder, ALIGNMENTS):
            if name in self.spans and not np.array_equal(self.read(name), labels):
                raise ValueError(f"{folder}: utterance {name} has two different alignments in {ALIGNMENTS}")
            if not labels.size:
                continue
            if labels.ndim != 1 or not np.issubdtype(labels.dtype, np.integer):
                raise ValueError(
                    f"{folder}: utterance {name} has {labels.dtype} labels of shape {labels.shape}, but needs a "
                    "vector of integers."
                )
            self.spans[name] = (len(self._labels), len(labels))
            self._labels.append(labels)

    def read(self, name: str) -> np.ndarray:
        """Return the labels of an utterance."""
        return self._labels.read(*self.spans[name])


def check_utterance(name: str, features: np.ndarray, labels: np.ndarray, width: int | None) -> None:
    """Check that features and labels belong together, and that each frame has `width` features if that is known.

    Raises:
        ValueError: they do not; the text begins with the name.
    """
    if features.ndim != 2:
        raise ValueError(f"{name} has features of shape {features.shape}, but needs a matrix.")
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
    if width not in (None, features.shape[1]):
        raise ValueError(f"{name} has {features.shape[1]} features per frame, but others have {width}.")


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
