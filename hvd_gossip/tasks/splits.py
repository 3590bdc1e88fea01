"""Which files of a folder are the training, validation and test set, by their names and those of their folders."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

__all__ = ["TEST", "TRAIN", "VALIDATION", "name_splits"]

TRAIN = "train"
VALIDATION = "validation"
TEST = "test"
CLEAR_WORDS = {"train": TRAIN, "valid": VALIDATION, "validation": VALIDATION, "val": VALIDATION, "test": TEST}
WORDS = {**CLEAR_WORDS, "training": TRAIN, "dev": VALIDATION, "eval": VALIDATION, "testing": TEST}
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


class Name(NamedTuple):
    """The name of a file or folder that contains the word for a split.

    Attributes:
        split: the split that the word stands for.
        rest: the other words, such as ("wiki",) for wiki.train.tokens.
        is_clear: whether the name means the split even without a counterpart.
    """

    split: str
    rest: tuple[str, ...]
    is_clear: bool


def name_splits(paths: Sequence[Path]) -> dict[Path, str | None]:
    """Return the split of each relative path, or None. The outermost folder or file that names a split decides.

    A name with further words counts only beside its counterpart, as wiki.test.raw does beside wiki.train.raw.

    Example:
        >>> names = ["train/a.txt", "test.txt.gz", "the_last_train.txt"]
        >>> list(name_splits([Path(name) for name in names]).values())
        ['train', 'test', None]
    """
    names = {path: list(names_in(path)) for path in paths}
    counterparts = defaultdict(set)
    for found in names.values():
        for name in found:
            counterparts[name.rest].add(name.split)

    def counts(name: Name) -> bool:
        splits = counterparts[name.rest]
        return name.is_clear or (TRAIN in splits and len(splits) > 1)

    return {path: next((name.split for name in found if counts(name)), None) for path, found in names.items()}


def names_in(path: Path) -> Iterator[Name]:
    """Yield the parts of a path that contain the word for exactly one split, from the outside inwards."""
    for part in path.parts:
        if Path(part).suffix.lower() in PROGRAM_SUFFIXES:
            continue
        words = re.findall(r"[^\W\d_]+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", part).lower())
        named = [word for word in words if word in WORDS]
        if len({WORDS[word] for word in named}) == 1:
            rest = tuple(word for word in words if word not in WORDS and word not in NEUTRAL_WORDS)
            yield Name(WORDS[named[0]], rest, is_clear=not rest and named[0] in CLEAR_WORDS)
