"""The text in a folder, as UTF-8, divided into the splits that the names of its files give."""

from __future__ import annotations

import re
import warnings
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from hvd_gossip.tasks.folder import is_litter, is_run_folder, warn_of, without_results
from hvd_gossip.tasks.json_text import is_json, read_documents
from hvd_gossip.tasks.splits import COPIES, TRAIN, SplitContents, assign_splits, is_named, outermost, warn_of_test_names
from hvd_gossip.tasks.text_encodings import WINDOWS_NOTE, NoTextError, TextFile, examine
from hvd_gossip.utils.text_files import is_compressed

__all__ = ["Corpus", "read_corpus", "read_verbatim"]

JOB_OUTPUT = re.compile(r"nohup\.out|slurm-[\d_]+\.out")
"""These grow in the current folder while a job runs."""


class Corpus(NamedTuple):
    """The text of a folder.

    Attributes:
        texts: the text of each split, with the files in the order of their paths. There is always a training set.
        places: the files and folders that each split was read from.
    """

    texts: dict[str, bytearray]
    places: dict[str, tuple[str, ...]]


def read_corpus(folder: Path, test: Sequence[str] = ()) -> Corpus:
    """Read the text of each split.

    Args:
        folder: the data folder.
        test: the files, folders or patterns that the user chose as the test set.

    Raises:
        ValueError: a file cannot be read, no file holds text, or `test` does not fit the folder.

    Warns:
        UserWarning: files are left out, are read as Windows-1252, or are or look like test data but are trained on.
    """
    files, reasons = find_text_files(folder)
    check_test_files(folder, test, files, reasons)
    refused = list(reasons.values())
    # A single split, such as a folder with test.txt alone, is an ordinary text.
    splits = assign_splits(folder, list(files), test) or dict.fromkeys(files, TRAIN)
    texts = {split: bytearray() for split in (TRAIN, *splits.values())}
    contents = SplitContents()
    for path, split in splits.items():
        start = len(texts[split])
        try:
            append_file(texts[split], files[path])
        except NoTextError as error:
            refused.append(str(error))
        if len(texts) > 1 and len(texts[split]) > start:
            contents.add(split, path, memoryview(texts[split])[start:])
    warn_of(folder, COPIES, contents.copies())
    if refused:
        reason = refused[0] + f" (other files without text: {len(refused) - 1:,})" * (len(refused) > 1)
        if not all(texts.values()):
            raise ValueError(reason)
        warnings.warn(f"skipping a file: {reason}", stacklevel=2)
    warn_of(folder, WINDOWS_NOTE, [path for path in splits if files[path].has_windows_bytes])
    places = {split: outermost((path for path in splits if splits[path] == split), files) for split in texts}
    return Corpus(texts, places)


def check_test_files(folder: Path, test: Sequence[str], files: dict[Path, TextFile], reasons: dict[Path, str]) -> None:
    """Check that no part of --data.test names only files that are empty or were refused for one of the reasons."""
    for pattern in test:
        named = [path for path in (*reasons, *files) if is_named(folder, path, pattern)]
        if named and not any(path in files and any(files[path].pieces(1)) for path in named):
            reason = reasons.get(named[0], f"{folder / named[0]} is empty.")
            raise ValueError(f"--data.test {pattern} has no text to test on: {reason}")


def find_text_files(folder: Path) -> tuple[dict[Path, TextFile], dict[Path, str]]:
    """Return the text files of a folder by their relative paths, and why each other file holds no text."""
    files = {}
    refused = {}
    logs = []
    for path in data_files(folder):
        if JOB_OUTPUT.fullmatch(path.name):
            logs.append(path.relative_to(folder))
            continue
        try:
            files[path.relative_to(folder)] = examine(path)
        except NoTextError as error:
            refused[path.relative_to(folder)] = str(error)
    warn_of(folder, "skipping job output files", logs)
    return files, refused


def read_verbatim(folder: Path) -> Corpus:
    """Return all uncompressed Unicode files as one training text, JSON included, as earlier releases read a folder."""
    text = bytearray()
    paths = []
    for path in data_files(folder):
        with suppress(NoTextError):
            if path.is_file() and not is_compressed(path):
                file = examine(path)
                if not file.has_windows_bytes and file.encoding not in ("utf-16-le", "utf-16-be"):
                    append_document(text, file.pieces())
                    paths.append(path.relative_to(folder))
    warn_of_test_names(folder, paths)
    return Corpus({TRAIN: text}, {TRAIN: outermost(paths, paths)})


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
