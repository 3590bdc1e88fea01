"""Which files of a folder are the training, validation and test set, by their names or by the user's choice."""

from __future__ import annotations

import hashlib
import os
import re
import unicodedata
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import NamedTuple

from hvd_gossip.tasks.folder import warn_of

__all__ = [
    "COPIES",
    "TEST",
    "TRAIN",
    "VALIDATION",
    "SplitContents",
    "assign_splits",
    "is_named",
    "name_splits",
    "outermost",
    "relative_parts",
    "warn_of_test_names",
]

TRAIN = "train"
VALIDATION = "validation"
TEST = "test"
CLEAR_WORDS = {"train": TRAIN, "valid": VALIDATION, "validation": VALIDATION, "val": VALIDATION, "test": TEST}
WORDS = {**CLEAR_WORDS, "training": TRAIN, "dev": VALIDATION, "eval": VALIDATION, "testing": TEST}
LOOSE_WORDS = {
    **WORDS,
    **dict.fromkeys(("trainset", "trn"), TRAIN),
    **dict.fromkeys(("devel", "development", "devset", "devtest", "valset", "validset"), VALIDATION),
    **dict.fromkeys(("eval", "evaluation", "evalset", "heldout", "holdout", "testset", "coretest", "tst"), TEST),
}
"""The words that count if `WORDS` do not give both a training set and another split."""
NEUTRAL_WORDS = frozenset((
    "txt", "text", "md", "json", "jsonl", "ndjson", "tokens", "raw", "gz", "bz", "xz", "lzma",
    "of", "part", "shard", "set", "split", "data",
))  # fmt: skip
"""Suffixes and numbering, as in train-00001-of-00004.jsonl.gz."""
PROGRAM_SUFFIXES = frozenset((
    ".py", ".ipynb", ".sh", ".bat", ".sbatch", ".slurm", ".yaml", ".yml", ".toml", ".cfg", ".log",
    ".c", ".cc", ".cpp", ".h", ".go", ".java", ".js", ".ts", ".rs",
))  # fmt: skip
"""train.py and test.py are programs, not splits."""
COPIES = "held-out data that is also in the training set (remove it from one of them)"


class Name(NamedTuple):
    """The name of a file or folder that contains the word for a split.

    Attributes:
        split: the split that the word stands for.
        rest: the other words, such as ("wiki",) for wiki.train.tokens.
        is_clear: whether the name means the split even without a counterpart.
        depth: the number of parts of the path, up to and including this name.
    """

    split: str
    rest: tuple[str, ...]
    is_clear: bool
    depth: int


class SplitContents:
    """Finds held-out files or utterances that are also trained on, as links, copies or repeated entries.

    Example:
        >>> contents = SplitContents()
        >>> contents.add(TEST, "latest/a", b"same")
        >>> contents.add(TRAIN, "anna/a", b"same")
        >>> contents.copies()
        ['latest/a']
    """

    def __init__(self) -> None:
        self._trained: set[bytes] = set()
        self._held_out: list[tuple[str, bytes]] = []

    def add(self, split: str, name: object, content: bytes | memoryview) -> None:
        """Note an item of a split."""
        digest = hashlib.sha256(content).digest()[:16]
        if split == TRAIN:
            self._trained.add(digest)
        else:
            self._held_out.append((str(name), digest))

    def copies(self) -> list[str]:
        """Return the names of the test and validation items whose content is in the training set."""
        return [name for name, digest in self._held_out if digest in self._trained]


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
        ValueError: `test` matches no file, or no file is left for training.

    Warns:
        UserWarning: files are skipped, or files that look like test data are used for training.
    """
    places = {path: path.parent if by_folder else path for path in paths}
    split_of = name_splits(list(dict.fromkeys(places.values())), has_test=bool(test))
    named = {path: split_of[place] for path, place in places.items()}
    if test:
        chosen = select(folder, paths, test)
        other_tests = {path for path in paths if named[path] == TEST and path not in chosen}
        warn_of(folder, "skipping test data that --data.test does not include", outermost(other_tests, paths))
        named = {path: TEST if path in chosen else named[path] for path in paths if path not in other_tests}
    present = set(named.values())
    if not present & {TRAIN, None} and test:
        raise ValueError(f"--data.test {','.join(test)} leaves no training data in {folder}. Choose a smaller part.")
    if by_folder and present == {VALIDATION, TEST}:
        raise ValueError(f"{folder} has folders for testing and validation only. Add a folder named train.")
    others = [path for path in named if named[path] is None]
    if not present & {VALIDATION, TEST} or not present & {TRAIN, None}:
        if not warn_of_test_names(folder, paths) and TRAIN in present:
            what = "also training on data not named train (if it is test data, set --data.test)"
            warn_of(folder, what, outermost(others, paths))
        return None
    if TRAIN in present:
        warn_of_skipped(folder, others, paths)
    else:
        if not by_folder and not test:
            warn_of(folder, "files named valid or test are not used for training", [p for p in named if named[p]])
        named |= dict.fromkeys(others, TRAIN)
    warn_of_test_names(folder, [path for path in named if named[path] == TRAIN])
    splits = {path: split for path, split in named.items() if split}
    if TEST not in present:
        return {path: TEST if split == VALIDATION else split for path, split in splits.items()}
    return splits


def name_splits(paths: Sequence[Path], has_test: bool = False) -> dict[Path, str | None]:
    """Return the split of each relative path, or None. The outermost folder or file that names a split decides.

    A name with further words counts beside its counterpart, as wiki.test.raw does beside wiki.train.raw. If that gives
    no training set or nothing else, all such names count, provided that they cover most paths or one is `train`.

    Args:
        paths: files or folders.
        has_test: whether the user has chosen the test set, so that no name needs to stand for it.

    Example:
        >>> names = ["train/a.txt", "test.txt.gz", "the_last_train.txt"]
        >>> list(name_splits([Path(name) for name in names]).values())
        ['train', 'test', None]
        >>> list(name_splits([Path("train-clean-100"), Path("test-other")]).values())
        ['train', 'test']
    """
    # A folder that holds everything, such as training_data, does not tell its contents apart.
    start = shared_depth(paths)
    strict = splits_with_counterparts({path: list(names_in(path, start, WORDS)) for path in paths})
    # Other names are then skipped with a warning. Stored runs rely on this choice, which trains on no test data.
    if TRAIN in strict.values() and {TEST, VALIDATION} & set(strict.values()) and not has_test:
        return strict
    names = {path: name for path in paths if (name := next(names_in(path, start), None))}
    splits = {name.split for name in names.values()}
    has_plain_train = any(name.split == TRAIN and not name.rest for name in names.values())
    is_divided = TRAIN in splits and (len(splits) > 1 or has_test)
    if is_divided and (has_plain_train or 2 * len(names) > len(paths)):
        return {path: names[path].split if path in names else None for path in paths}
    return strict


def splits_with_counterparts(names: Mapping[Path, list[Name]]) -> dict[Path, str | None]:
    """Return the split of each path, using only names that are clear or have a counterpart with the same words."""
    counterparts = defaultdict(set)
    for found in names.values():
        for name in found:
            counterparts[name.rest].add(name.split)

    def counts(name: Name) -> bool:
        splits = counterparts[name.rest]
        return name.is_clear or (TRAIN in splits and len(splits) > 1)

    return {path: next((name.split for name in found if counts(name)), None) for path, found in names.items()}


def names_in(path: Path, start: int = 0, table: Mapping[str, str] = LOOSE_WORDS) -> Iterator[Name]:
    """Yield the parts of a path that name a split, from the outside inwards, skipping the first `start` parts."""
    for depth, part in enumerate(path.parts[start:], start + 1):
        text = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", part).lower()
        words = re.findall(r"[^\W\d_]+", re.sub(r"(?<=h[eo]ld)[-_ ](?=out)", "", text))
        named = [word for word in words if word in table]
        splits = {table[word] for word in named}
        # Kaldi's recipes have validation sets such as test_dev93.
        if splits == {TEST, VALIDATION} and table is LOOSE_WORDS:
            splits = {VALIDATION}
        if len(splits) == 1 and Path(part).suffix.lower() not in PROGRAM_SUFFIXES:
            rest = tuple(word for word in words if word not in table and word not in NEUTRAL_WORDS)
            yield Name(splits.pop(), rest, not rest and named[0] in CLEAR_WORDS, depth)


def shared_depth(paths: Sequence[Path]) -> int:
    """Return the number of leading parts that all paths have in common."""
    return len(os.path.commonprefix([path.parts for path in paths]))


def warn_of_skipped(folder: Path, skipped: Sequence[Path], paths: Sequence[Path]) -> None:
    """Warn of the files that belong to no split, such as README, or train-other beside train-clean and test-clean."""
    start = shared_depth(paths)
    named = {path for path in skipped if any(names_in(path, start))}
    what = "skipping further splits (to use all training data, choose the test set with --data.test)"
    warn_of(folder, what, outermost(named, paths))
    unnamed = [path for path in skipped if path not in named]
    warn_of(folder, "skipping files that are not named train, valid or test", unnamed)


def warn_of_test_names(folder: Path, trained: Sequence[Path]) -> bool:
    """Warn if training files or their folders are named like test data, and return whether any are."""
    start = shared_depth(trained)
    doubtful = set()
    for path in trained:
        # Inside a folder named train, a title such as acid_test.txt is no reason for doubt.
        in_train = any(name.split == TRAIN and not name.rest for name in names_in(path.parent))
        for name in names_in(path, start):
            if name.split != TRAIN and not (in_train and name.rest):
                doubtful.add(Path(*path.parts[: name.depth]))
                break
    warn_of(folder, "training on data that is named like test data (to hold it out, set --data.test)", sorted(doubtful))
    return bool(doubtful)


def select(folder: Path, paths: Sequence[Path], patterns: Sequence[str]) -> set[Path]:
    """Return the files that match a pattern or lie in a folder that does.

    A pattern is tried as a path in the data folder first, then as the end of such a path, like a speaker's name, and
    last as a file's name without its suffix.
    """
    places = {place for path in paths for place in (path, *path.parents[:-1])}
    matched: set[Path] = set()
    namesakes: set[Path] = set()
    for pattern in patterns:
        parts = relative_parts(folder, pattern)
        found = [place for place in places if ends_with(place, parts)]
        found = found or [path for path in paths if ends_with(path.with_suffix(""), parts)]
        if not found:
            raise ValueError(explain_no_match(folder, paths, pattern))
        namesakes.update(found)
        matched.update([place for place in found if len(place.parts) == len(parts)] or found)

    def is_matched(path: Path) -> bool:
        return path in matched or not matched.isdisjoint(path.parents)

    what = "data with the same name as the test set is not part of it (to hold it out, add its path to --data.test)"
    warn_of(folder, what, sorted(place for place in namesakes if not is_matched(place)))
    return set(filter(is_matched, paths))


def explain_no_match(folder: Path, paths: Sequence[Path], pattern: str) -> str:
    """Return why a part of --data.test matches none of the usable files."""
    parts = relative_parts(folder, pattern)
    if parts and os.path.lexists(folder.joinpath(*parts)):
        return f"--data.test {pattern} exists in {folder}, but has no labeled recordings or text to use."
    for name in sorted({part for path in paths for part in path.parts if "," in part}):
        if set(map(str.strip, name.split(","))).intersection(parts):
            return f"A comma separates the names in --data.test. To choose {name!r}, write {name.replace(',', '?')!r}."
    depth = shared_depth(paths) + 1
    examples = ", ".join(sorted({str(Path(*path.parts[:depth])) for path in paths})[:5])
    return f"--data.test {pattern} matches no data in {folder}. Name a folder or file in it, such as {examples}."


def is_named(folder: Path, path: Path, pattern: str) -> bool:
    """Return whether a part of --data.test names a file, or a folder that it lies in."""
    parts = relative_parts(folder, pattern)
    return any(ends_with(place, parts) for place in (path, path.with_suffix(""), *path.parents))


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
