"""Which files of a folder are the training, validation and test set, by their names or by the user's choice."""

from __future__ import annotations

import hashlib
import os
import re
import unicodedata
from collections.abc import Iterable, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import NamedTuple

from hvd_gossip.tasks.folder import warn_of

__all__ = ["TEST", "TRAIN", "VALIDATION", "SplitContents", "assign_splits", "outermost", "relative_parts"]

TRAIN = "train"
VALIDATION = "validation"
TEST = "test"
HELD_OUT = {VALIDATION, TEST}
WORDS = (
    (re.compile(r"\b(train|training|trn)(set)?\b"), TRAIN),
    (re.compile(r"\b(val|valid|validation|dev|devel|development|devtest)(set)?\b"), VALIDATION),
    (re.compile(r"\b(test|testing|tst|coretest|h[eo]ld ?out)(set)?\b"), TEST),
    (re.compile(r"\b(eval|evaluation)(set)?\b"), VALIDATION),
)
"""In order of precedence: Kaldi's recipes validate on test_dev93, and test on test_eval92."""
FILLERS = re.compile(r"\b(of|part|shard|set|split|data)\b")
PROGRAM = re.compile(r".*\.(py|ipynb|sh|bat|sbatch|slurm|ya?ml|toml|cfg|log|c|cc|cpp|h|go|java|js|ts|rs)")
"""train.py and test.py are programs, not splits."""
DOCUMENTATION = re.compile(r"(read_?me|licen[cs]e|copying|citation)(\..*)?", re.IGNORECASE)


class Name(NamedTuple):
    """The split that a name stands for.

    Attributes:
        split: the split, or None.
        is_plain: whether the name has no other word, like test-1-of-4.txt and unlike acid_test.txt.
    """

    split: str | None = None
    is_plain: bool = False


class SplitContents:
    """Finds held-out files or utterances that are also trained on, as links, copies or repeated entries."""

    def __init__(self) -> None:
        self._trained: dict[bytes, object] = {}
        self._held_out: dict[bytes, object] = {}

    def add(self, split: str, name: object, content: bytes | memoryview) -> object:
        """Note an item of a split, and return the name of the first such item with this content."""
        items = self._trained if split == TRAIN else self._held_out
        return items.setdefault(hashlib.sha256(content).digest()[:16], name)

    def check(self, folder: Path) -> None:
        """Raise a ValueError if the content of a test or validation item is in the training set."""
        if copies := [digest for digest in self._held_out if digest in self._trained]:
            raise ValueError(
                f"{folder}: {self._held_out[copies[0]]} is held out, but the training set has a copy of it, "
                f"{self._trained[copies[0]]} (copies in all: {len(copies):,}). Remove the copies from one of the sets."
            )


def assign_splits(
    folder: Path, paths: Sequence[Path], test: Sequence[str], by_folder: bool = False
) -> dict[Path, str] | None:
    """Return the split of each file that is used, or None if the caller has to split off a test set.

    Args:
        folder: the data folder.
        paths: its files, relative to it.
        test: the files, folders or patterns that the user chose as the test set. Without any, names decide.
        by_folder: whether only the names of folders define splits.

    Raises:
        ValueError: the names do not decide, `test` matches no file, or no file is left for training.
    """
    # A folder that holds everything, such as training_data, does not tell its contents apart.
    start = shared_depth([path for path in paths if not DOCUMENTATION.fullmatch(path.name)])
    end = -1 if by_folder else None
    names = {path: name_of(path.parts[start:end]) for path in paths}
    chosen = select(folder, paths, test)
    has_train = any(name.split == TRAIN for name in names.values())
    unnamed = [path for path in paths if not names[path].split and path not in chosen]
    skipped = {path for path in unnamed if has_train and DOCUMENTATION.fullmatch(path.name)}
    unnamed = [path for path in unnamed if path not in skipped]
    held_out = [path for path in paths if names[path].split in HELD_OUT]
    # Unless the files are divided, the_train.txt and acid_test.txt may be titles.
    is_divided = has_train and (Name(TRAIN, True) in names.values() or not chosen.issuperset(held_out))
    if unnamed and is_divided and (test or held_out):
        raise ValueError(
            f"{folder}: the names do not tell whether {outermost(unnamed, paths)[0]} is training or test data. Move it "
            "into a folder named train or out of the data folder, or choose it with --data.test."
        )
    doubtful = set() if has_train else {path for path in held_out if not names[path].is_plain}
    if not test:
        if len(held_out) == len(paths) and len({name.split for name in names.values()}) == 1:
            return None
        for path in set(paths).difference(held_out):
            # Neither train/test nor a recording named test_1.wav may be trained on unasked.
            inner = map(parse_name, path.parts[start : end if held_out else None])
            if any(name.split in HELD_OUT and name.is_plain for name in inner):
                doubtful.add(path)
        if doubtful:
            raise ValueError(
                f"{folder}: the names do not tell whether {outermost(doubtful, paths)[0]} is training or test data. "
                "Choose the test set with --data.test, or sort all files into folders named train and test."
            )
        if not held_out:
            return None
    splits = {path: TRAIN if path in doubtful else names[path].split or TRAIN for path in paths}
    if test:
        skipped.update(path for path in paths if splits[path] == TEST and path not in chosen)
    splits = {path: TEST if path in chosen else split for path, split in splits.items() if path not in skipped}
    if TRAIN not in splits.values():
        advice = "Choose a smaller part with --data.test" if test else "Add a file or folder named train"
        raise ValueError(f"The test set leaves no training data in {folder}. {advice}.")
    warn_of(folder, "skipping documentation, and test data that was not chosen", outermost(skipped, paths))
    if TEST not in splits.values():
        return {path: TEST if split == VALIDATION else split for path, split in splits.items()}
    return splits


def name_of(parts: Sequence[str]) -> Name:
    """Return the outermost part of a path that names a split."""
    return next((name for name in map(parse_name, parts) if name.split), Name())


def parse_name(part: str) -> Name:
    """Return the split that the name of a file or folder stands for.

    Example:
        >>> [tuple(parse_name(name)) for name in ("Train-1-of-4.txt", "wiki.test.raw", "latest")]
        [('train', True), ('test', False), (None, False)]
    """
    found = [(word, split) for word, split in WORDS if word.search(words_in(part))]
    # A name such as train_dev can mean either.
    if not found or PROGRAM.fullmatch(part.lower()) or (found[0][1] == TRAIN and len(found) > 1):
        return Name()
    word, split = found[0]
    stem = FILLERS.sub("", words_in(part.partition(".")[0])).strip()
    return Name(split, bool(word.fullmatch(stem)))


def words_in(name: str) -> str:
    """Return the words of a name in lower case, with spaces between them."""
    spaced = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name)
    return " ".join(re.findall(r"[^\W\d_]+", spaced.lower()))


def shared_depth(paths: Sequence[Path]) -> int:
    """Return the number of leading parts that all paths have in common."""
    return len(os.path.commonprefix([path.parts for path in paths]))


def select(folder: Path, paths: Sequence[Path], patterns: Sequence[str]) -> set[Path]:
    """Return the files that match a pattern or lie in a folder that does.

    A pattern matches the end of a path, like a speaker's name, or else a file's name without its suffix. One that
    begins with / or ./ is a whole path.
    """
    places = {place for path in paths for place in (path, *path.parents[:-1])} if patterns else set()
    matched: set[Path] = set()
    namesakes: set[Path] = set()
    for pattern in patterns:
        parts = relative_parts(folder, pattern)
        found = [place for place in places if ends_with(place, parts)]
        found = found or [path for path in paths if ends_with(path.with_suffix(""), parts)]
        if not found:
            depth = shared_depth(paths) + 1
            examples = ", ".join(sorted({str(Path(*path.parts[:depth])) for path in paths})[:5])
            raise ValueError(
                f"--data.test {pattern} matches no text or labeled recording in {folder}. Name a folder or file such "
                f"as {examples}, and write ? for a comma in a name."
            )
        matched.update([place for place in found if len(place.parts) == len(parts)] or found)
        if not pattern.startswith(("/", "./")):
            namesakes.update(found)
    if others := sorted(place for place in namesakes if matched.isdisjoint((place, *place.parents))):
        raise ValueError(
            f"{folder / others[0]} has the name of the test set. Add its path to --data.test to hold it out too, or "
            "begin the path of the test set with ./ to train on it."
        )
    return {path for path in paths if not matched.isdisjoint((path, *path.parents))}


def relative_parts(folder: Path, pattern: str) -> tuple[str, ...]:
    """Return the parts of a pattern, without the data folder if it begins with the path to that folder."""
    path = Path(pattern).expanduser()
    if not os.path.lexists(folder.absolute() / path) or path.is_absolute():
        inner = Path(os.path.relpath(path, folder))
        if inner.parts[:1] != (os.pardir,):
            return inner.parts
    return path.parts


def ends_with(place: Path, patterns: Sequence[str]) -> bool:
    """Return whether the last parts of a path match the patterns, literally or as wildcards."""
    if not 0 < len(patterns) <= len(place.parts):
        return False
    for part, pattern in zip(reversed(place.parts), reversed(patterns), strict=False):
        # macOS may store the accents in a name as separate characters.
        name = unicodedata.normalize("NFC", part)
        wanted = unicodedata.normalize("NFC", pattern)
        if name != wanted and not fnmatchcase(name, wanted):
            return False
    return True


def outermost(members: Iterable[Path], paths: Iterable[Path]) -> tuple[str, ...]:
    """Return the fewest folders and files that contain all members and none of the other paths.

    Example:
        >>> paths = [Path(name) for name in ("a/1", "a/2", "b/1", "b/2")]
        >>> outermost(paths[:3], paths)
        ('a', 'b/1')
    """
    inside = set(members)
    mixed = {Path(), *(parent for path in paths if path not in inside for parent in path.parents)}
    found = {next((parent for parent in reversed(path.parents) if parent not in mixed), path) for path in inside}
    return tuple(map(str, sorted(found)))
