"""The text in a folder, as UTF-8, divided into the splits that the names of its files give."""

from __future__ import annotations

import re
import warnings
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from hvd_gossip.tasks.folder import is_litter, is_run_folder, warn_of, without_results
from hvd_gossip.tasks.json_text import is_json, read_documents
from hvd_gossip.tasks.splits import TEST, TRAIN, VALIDATION, name_splits
from hvd_gossip.tasks.text_encodings import WINDOWS_NOTE, NoTextError, TextFile, examine
from hvd_gossip.utils.text_files import is_compressed

__all__ = ["read_corpus", "read_verbatim"]

JOB_OUTPUT = re.compile(r"nohup\.out|slurm-[\d_]+\.out")
"""These grow in the current folder while a job runs."""


def read_corpus(folder: Path) -> dict[str, bytearray]:
    """Return the text of each split, with the files in the order of their paths. There is always a training set.

    Raises:
        ValueError: a file cannot be read, or no file holds text.

    Warns:
        UserWarning: files are left out, or are read as Windows-1252.
    """
    files, refused = find_text_files(folder)
    splits = assign_splits(folder, list(files))
    texts = {split: bytearray() for split in (TRAIN, *splits.values())}
    for path, split in splits.items():
        try:
            append_file(texts[split], files[path])
        except NoTextError as error:
            refused.append(str(error))
    if refused:
        reason = refused[0] + f" (other files without text: {len(refused) - 1:,})" * (len(refused) > 1)
        if not all(texts.values()):
            raise ValueError(reason)
        warnings.warn(f"skipping a file: {reason}", stacklevel=2)
    warn_of(folder, WINDOWS_NOTE, [path for path in splits if files[path].has_windows_bytes])
    return texts


def find_text_files(folder: Path) -> tuple[dict[Path, TextFile], list[str]]:
    """Return the text files of a folder by their relative paths, and why each other file holds no text."""
    files = {}
    refused = []
    logs = []
    for path in data_files(folder):
        if JOB_OUTPUT.fullmatch(path.name):
            logs.append(path.relative_to(folder))
            continue
        try:
            files[path.relative_to(folder)] = examine(path)
        except NoTextError as error:
            refused.append(str(error))
    warn_of(folder, "skipping job output files", logs)
    return files, refused


def assign_splits(folder: Path, paths: list[Path]) -> dict[Path, str]:
    """Return the split of each file that is read; without a test set, the validation set takes its place."""
    named = name_splits(paths)
    present = set(named.values())
    if not present & {VALIDATION, TEST} or not present & {TRAIN, None}:
        # A single split, such as a folder with test.txt alone, is an ordinary text.
        return dict.fromkeys(paths, TRAIN)
    splits = {path: split for path, split in named.items() if split}
    others = [path for path in paths if path not in splits]
    if TRAIN in present:
        warn_of(folder, "skipping files that are not named train, valid or test", others)
    else:
        warn_of(folder, "files named valid or test are not used for training", list(splits))
        splits |= dict.fromkeys(others, TRAIN)
    if TEST not in present:
        return {path: TEST if split == VALIDATION else split for path, split in splits.items()}
    return splits


def read_verbatim(folder: Path) -> dict[str, bytearray]:
    """Return all uncompressed Unicode files as one training text, JSON included, as earlier releases read a folder."""
    text = bytearray()
    for path in data_files(folder):
        with suppress(NoTextError):
            if path.is_file() and not is_compressed(path):
                file = examine(path)
                if not file.has_windows_bytes and file.encoding not in ("utf-16-le", "utf-16-be"):
                    append_document(text, file.pieces())
    return {TRAIN: text}


def append_file(text: bytearray, file: TextFile) -> None:
    """Append the documents of a file to a text."""
    if not is_json(file.path):
        append_document(text, file.pieces())
        return
    for document in read_documents(file):
        append_document(text, [document])


def append_document(text: bytearray, pieces: Iterable[str]) -> None:
    """Append a document to a text, and end its last line."""
    for piece in pieces:
        # JSON can hold half of a surrogate pair, where a program has cut an emoji in two.
        text += piece.encode(errors="replace")
    if text and not text.endswith(b"\n"):
        text += b"\n"


def data_files(folder: Path) -> Iterator[Path]:
    """Yield the files in a folder and below it, without the results of runs."""
    if is_run_folder(folder):
        raise ValueError(f"{folder} is a run folder, not a data folder. Set --data.folder to the folder with the text.")
    return files_in(folder, set())


def files_in(folder: Path, visited: set[Path]) -> Iterator[Path]:
    """Yield the files in a folder and below it; links are followed, to each folder once."""
    visited.add(folder.resolve())
    try:
        paths = without_results(folder, sorted(path for path in folder.iterdir() if not is_litter(path.name)))
    except OSError as error:
        raise ValueError(f"{folder} cannot be read: {error.strerror}") from error
    for path in paths:
        if not path.is_dir():
            yield path
        elif path.resolve() not in visited:
            yield from files_in(path, visited)
