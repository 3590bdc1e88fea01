"""The text in a folder, as UTF-8, divided into the splits that the names of its files give."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from hvd_gossip.tasks.folder import MAX_SKIPPED, is_litter, is_run_folder, warn_of, without_results
from hvd_gossip.tasks.json_text import is_json, is_metadata, read_documents
from hvd_gossip.tasks.splits import TEST, TRAIN, SplitContents, assign_splits, outermost
from hvd_gossip.utils.text_files import marked_encoding, read_pieces

__all__ = ["Corpus", "read_corpus", "read_verbatim"]

NO_TEXT = re.compile(
    r"nohup\.out|slurm-[\d_]+\.out"
    r"|.*\.(png|jpe?g|gif|bmp|tiff?|webp|ico|wav|flac|mp3|ogg|mp4|pth?|ckpt|safetensors|h5|np[yz]|pyc|so|o)",
    re.IGNORECASE,
)
"""Job logs, media, models and compiled code. Any other file may be training data, so it has to be readable."""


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
        ValueError: a file is not Unicode text, the splits are unclear, or test data would be trained on.
    """
    found = [path.relative_to(folder) for path in data_files(folder)]
    readable = [path for path in found if not NO_TEXT.fullmatch(path.name)]
    metadata = {path: (folder / path).stat().st_size for path in readable if is_metadata(folder / path)}
    paths = [path for path in readable if path not in metadata]
    splits = assign_splits(folder, paths, test) or dict.fromkeys(paths, TRAIN)
    texts = {split: bytearray() for split in (TRAIN, *splits.values())}
    contents = SplitContents()
    repeats = {}
    for path, split in splits.items():
        text = texts[split]
        start = len(text)
        append_file(text, folder / path)
        if len(text) > start and (first := contents.add(split, path, memoryview(text)[start:])) != path:
            repeats[f"{path} is a copy of {first}"] = len(text) - start
    contents.check(folder)
    limit = MAX_SKIPPED * sum(map(len, texts.values()))
    if sum(metadata.values()) > limit:
        largest = folder / max(metadata, key=metadata.__getitem__)
        raise ValueError(f"{largest} has no string field 'text'. Put the text in that field, or move the file away.")
    if TEST not in texts and sum(repeats.values()) > limit:
        raise ValueError(
            f"{folder}: {max(repeats, key=repeats.__getitem__)}, so test passages would also be trained on. Remove "
            "the copies, or choose the test set with --data.test."
        )
    warn_of(folder, "skipping files without text", sorted(set(found).difference(paths)))
    places = {split: outermost((path for path in splits if splits[path] == split), paths) for split in texts}
    return Corpus(texts, places)


def read_verbatim(folder: Path) -> Corpus:
    """Return all uncompressed Unicode files as one training text, JSON included, for a run that began with it."""
    text = bytearray()
    paths = []
    for path in data_files(folder):
        with suppress(UnicodeError, FileNotFoundError):
            content = path.read_bytes()
            document = content.decode(marked_encoding(content))
            if "\0" not in document:
                append_document(text, [document.replace("\r\n", "\n").replace("\r", "\n")])
                paths.append(path.relative_to(folder))
    return Corpus({TRAIN: text}, {TRAIN: outermost(paths, paths)})


def append_file(text: bytearray, path: Path) -> None:
    """Append the documents of a file to a text."""
    if not is_json(path):
        append_document(text, read_pieces(path))
        return
    for document in read_documents(path):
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
        # Pipes and sockets hold no data, but a broken link stands for data that is missing.
        if path.is_file() or not path.exists():
            yield path
        elif path.is_dir() and path.resolve() not in visited:
            yield from files_in(path, visited)
