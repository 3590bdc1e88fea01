"""The folder of data that is not bundled."""

from __future__ import annotations

import os
import re
import warnings
import zlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

__all__ = [
    "MAX_SKIPPED",
    "PathList",
    "check_few",
    "check_unused",
    "entries",
    "find_folder",
    "find_place",
    "is_litter",
    "is_run_folder",
    "names_below",
    "refuse",
    "warn_of",
    "without_results",
]

LITTER = frozenset((
    "__macosx", "icon\r", "thumbs.db", "ehthumbs.db", "desktop.ini", "$recycle.bin", "system volume information",
    "@eadir", "#recycle", "lost+found", "__pycache__",
))  # fmt: skip
MAX_DEPTH = 16
"""Levels of folders that are searched for files."""
MAX_SKIPPED = 0.05
"""The part of a folder that may be unusable, such as metadata, or recordings on which an aligner has failed."""
ARCHIVES = (".zip", ".tar", ".tar.gz", ".tgz")
RUN_FILES = (".lock", "about.json", "metrics.jsonl")
"""A run folder has config.yaml and at least one of these from its first moment on."""
EXPERIMENT_COPIES = ("experiment.yaml", "plan.yaml")
EXPERIMENT_LOG = re.compile(r".+-n\d+-s\d+.*\.log")
REPORT_TABLES = {"summary.csv", "significance.csv", "runs.csv"}
REPORT_FILES = re.compile(r"report\.html|.+\.(csv|png|svg|pdf)")


def is_litter(name: str) -> bool:
    """Return whether a file or folder is hidden, or one that systems and file managers leave behind."""
    return name.startswith(".") or name.lower() in LITTER


def entries(folder: Path) -> list[os.DirEntry[str]]:
    """Return what is in a folder in alphabetical order, without the litter of other programs."""
    with os.scandir(folder) as found:
        return sorted((entry for entry in found if not is_litter(entry.name)), key=lambda entry: entry.name)


def names_below(folder: Path, prefix: str = "", depth: int = 0) -> Iterator[str]:
    """Yield the relative paths of the files in a folder and below it, as strings for speed. Links are followed."""
    if depth > MAX_DEPTH:
        raise ValueError(f"{folder} is nested deeper than the limit of {MAX_DEPTH} folders.")
    for entry in entries(folder):
        if not entry.is_dir():
            yield prefix + entry.name
            continue
        path = folder / entry.name
        if entry.is_symlink() and folder.resolve().is_relative_to(path.resolve()):
            raise ValueError(f"{path} links to one of its parent folders. Move the link out of the data folder.")
        yield from names_below(path, f"{prefix}{entry.name}/", depth + 1)


class PathList(Sequence[Path]):
    """Paths in a folder, in compressed blocks. A million of them take a few MB, and are unpickled in milliseconds.

    Example:
        >>> str(PathList(Path("data"), ["a/1.png", "b/2.png"])[-1])
        'data/b/2.png'
    """

    BLOCK = 64

    def __init__(self, folder: Path, names: Sequence[str]) -> None:
        self._folder = folder
        self._length = len(names)
        blocks = (names[start : start + self.BLOCK] for start in range(0, len(names), self.BLOCK))
        self._blocks = [zlib.compress(os.fsencode("\0".join(block)), 1) for block in blocks]

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return [self[position] for position in range(self._length)[index]]
        block, position = divmod(range(self._length)[index], self.BLOCK)
        names = zlib.decompress(self._blocks[block]).split(b"\0")
        return self._folder / os.fsdecode(names[position])

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Sequence) and list(self) == list(other)


def is_run_folder(path: Path) -> bool:
    """Return whether a path is a folder that `train` or `simulate` has written."""
    return (path / "config.yaml").is_file() and any((path / name).exists() for name in RUN_FILES)


def without_results(folder: Path, paths: list[Path]) -> list[Path]:
    """Return the entries of a folder without the run folders, and without the files of experiments and reports.

    Results lie among the data when a command is started in the data folder. They would change the data of later runs.
    """
    logs = {path for path in paths if EXPERIMENT_LOG.fullmatch(path.name)}
    kept = [path for path in paths if path not in logs and not is_run_folder(path)]
    if logs or (folder / ".lock").exists():
        kept = [path for path in kept if path.name not in EXPERIMENT_COPIES]
    if REPORT_TABLES.issubset(path.name for path in paths):
        kept = [path for path in kept if not REPORT_FILES.fullmatch(path.name)]
    return kept


def listed(names: Sequence[object]) -> str:
    """Return the number of some names, and the first ones."""
    first = ", ".join(repr(str(name)) for name in names[:3]) + ", …" * (len(names) > 3)
    return f"{len(names):,} ({first})"


def warn_of(folder: Path, what: str, names: Sequence[object]) -> None:
    """Warn in one line of things in a folder, if there are any."""
    if names:
        warnings.warn(f"{folder}: {what}: {listed(names)}", stacklevel=2)


def refuse(folder: Path, what: str, names: Sequence[object], advice: str) -> None:
    """Raise a ValueError about things in a folder, if there are any."""
    if names:
        raise ValueError(f"{folder} has {what}: {listed(names)}. {advice}")


def check_few(folder: Path, what: str, names: Sequence[object], total: int) -> None:
    """Warn of utterances that cannot be trained on, or refuse them if they exceed `MAX_SKIPPED` of the total."""
    if len(names) > MAX_SKIPPED * total:
        refuse(folder, what, names, f"At most {MAX_SKIPPED:.0%} of the {total:,} may be skipped. Label or remove them.")
    warn_of(folder, f"skipping {what}", names)


def check_unused(task: str, folder: str | None) -> None:
    """Check that no folder was named for a task that reads none.

    Raises:
        ValueError: there is one.
    """
    if folder is not None:
        raise ValueError(f"Task {task!r} is bundled and reads no files. Remove --data.folder {folder}.")


def find_folder(task: str, folder: str | None, content: str) -> Path:
    """Return the folder that the user named for a task's files.

    Args:
        task: name of the task, for error messages.
        folder: as the user gave it; `~` is expanded.
        content: the files that are expected in it, for error messages.

    Raises:
        ValueError: no folder was named, or it is a file or does not exist.
    """
    if folder is None:
        raise ValueError(f"Task {task!r} reads its data from files. Set --data.folder to the folder with {content}.")
    path = Path(folder).expanduser()
    if path.exists() and not path.is_dir():
        advice = "Unpack it and specify" if path.name.endswith(ARCHIVES) else "Specify"
        raise ValueError(f"task {task!r}: {folder} is a file, not a folder. {advice} the folder with {content}.")
    if not path.is_dir():
        raise ValueError(f"task {task!r}: folder {folder} does not exist; expected {content}")
    return path


def find_place(folder: Path, places: Sequence[str], files: str) -> Path:
    """Return the first of the usual places of a data set that has its files, or else the folder itself.

    Args:
        folder: as the user named it.
        places: patterns of folders in it, as archives and torchvision make them; "." is the folder itself.
        files: a pattern of names.

    Raises:
        ValueError: a pattern fits several folders.
    """
    for place in places:
        parents = {path.parent for path in folder.glob(str(Path(place, files))) if path.is_file()}
        found = sorted(path for path in parents if not any(map(is_litter, path.relative_to(folder).parts)))
        if len(found) > 1:
            raise ValueError(f"Both {found[0]} and {found[1]} contain data. Choose one with --data.folder.")
        if found:
            return found[0]
    return folder
