"""The speakers of recordings, and the split that keeps test speakers out of the training set."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

from hvd_gossip.tasks.folder import refuse
from hvd_gossip.tasks.recordings import Recording
from hvd_gossip.tasks.splits import TEST, TRAIN, assign_splits, parse_name

__all__ = ["Splits", "find_speakers", "split_recordings"]

TEST_STRIDE = 10
SESSION = re.compile(
    r"(sess?(ion)?|chap(ter)?|book|take|day|visit|mic|channel|rec(ording)?|video|part)[-_ ]?(\d+|[-_ ][a-z])"
    r"|\d{4}-\d\d-\d\d",
    re.IGNORECASE,
)
"""Folders that divide the recordings of a speaker."""
DIALECT = re.compile(r"dr\d", re.IGNORECASE)
"""TIMIT groups its speakers by region."""

Splits = dict[str, list[Recording]]


def find_speakers(recordings: Sequence[Recording]) -> dict[Path, Path]:
    """Return the speaker of each folder of recordings.

    The speaker is the outer folder whose name begins the names of the files, as in LibriSpeech's 19/198/19-198-0000.
    Otherwise, it is the folder itself, without parts such as session1.
    """
    stems = defaultdict(list)
    for recording in recordings:
        stems[recording.group].append(recording.audio.stem)
    # A name on every path, such as that of the corpus, does not tell speakers apart.
    common = set.intersection(*(set(group.parts) for group in stems))
    speakers = {}
    for group, names in stems.items():
        parts = [part for part in group.parts if part not in common and not SESSION.fullmatch(part)]
        for depth, part in enumerate(parts[:-1], start=1):
            if all(re.match(rf"{re.escape(part)}[-_ .]", name) for name in names):
                parts = parts[:depth]
                break
        speakers[group] = Path(*parts)
    # With a single speaker, whole sessions are still better test data than single utterances.
    return speakers if len(set(speakers.values())) > 1 else {group: group for group in stems}


def split_recordings(folder: Path, recordings: list[Recording], test: Sequence[str] = ()) -> tuple[Splits, str]:
    """Split recordings as the user chose, or by folders such as train and test, or else by speaker.

    Args:
        folder: the data folder.
        recordings: in alphabetical order.
        test: the folders, files or patterns that the user chose as the test set.

    Returns:
        The recordings of each split, and how the test set was chosen, in words.

    Raises:
        ValueError: the training set or the test set would be empty, or test data or speakers may be trained on.
    """
    splits = assign_splits(folder, [recording.place for recording in recordings], test, by_folder=True)
    if splits is None:
        return split_off_test(folder, recordings)
    members = defaultdict(list)
    for recording in recordings:
        if recording.place in splits:
            members[splits[recording.place]].append(recording)
    return dict(members), "chosen with --data.test" if test else "chosen by folder name"


def split_off_test(folder: Path, recordings: list[Recording]) -> tuple[Splits, str]:
    """Use every tenth speaker or utterance for testing, or the last one if there are fewer than ten."""
    if len(recordings) < 2:
        raise ValueError(f"{folder} has only one recording, but training and testing need at least one each.")
    speakers = find_speakers(recordings)
    if len(speakers) > 1:
        unit = "speaker"
        owners = [speakers[recording.group] for recording in recordings]
    else:
        unit = "recording"
        owners = [recording.audio for recording in recordings]
    distinct = list(dict.fromkeys(owners))
    tested = set(distinct[TEST_STRIDE - 1 :: TEST_STRIDE] or distinct[-1:])
    members: dict[str, list[Recording]] = {TRAIN: [], TEST: []}
    for recording, owner in zip(recordings, owners, strict=True):
        members[TEST if owner in tested else TRAIN].append(recording)
    if unit == "speaker":
        # Unless it is known to hold several speakers, such a folder could be the true speaker.
        trained = {part for speaker in distinct if speaker not in tested for part in speaker.parts}
        shared = {part for speaker in tested for part in speaker.parts if part in trained}
        shared = {part for part in shared if not (parse_name(part).split or DIALECT.fullmatch(part))}
        what = "folders that would be in both the training and the test set"
        refuse(folder, what, sorted(shared), "Choose the test speakers with --data.test.")
    return members, f"every tenth {unit}" if len(distinct) >= TEST_STRIDE else f"the last {unit}"
