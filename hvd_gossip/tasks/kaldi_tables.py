"""Kaldi's tables of matrices and vectors: archives (.ark), binary or as text, and their indexes (.scp)."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator
from functools import partial
from itertools import chain
from pathlib import Path
from typing import BinaryIO

import numpy as np

from hvd_gossip.tasks.cache import cached, file_stamps
from hvd_gossip.tasks.libraries import require
from hvd_gossip.utils.text_files import MAX_LINE, read_lines

__all__ = ["read_archive", "read_rows", "table_files"]

LOCATION = re.compile(r"(?P<file>.+?)(?::(?P<offset>\d+))?(?:\[(?P<ranges>[\d:, ]*)\])?")
MAX_NAME = 4096
"""Bytes of the name of an utterance."""
LONG_INDEX = 2**20
"""In bytes."""
ROWS_BEYOND = 3
"""Kaldi lets a range end so many rows behind a matrix, because times of segments are rounded."""


def read_archive(folder: Path, name: str) -> Iterator[tuple[str, np.ndarray]]:
    """Read a table of matrices or vectors, by way of its index where there is one.

    Args:
        folder: with NAME.scp, whose lines are `UTTERANCE FILE:OFFSET`, or NAME.ark. A FILE that is not found from the
            current folder is looked for in this one.
        name: without suffix.

    Returns:
        Pairs of utterance and array.

    Raises:
        ValueError: both files are missing, one is damaged, or kaldiio is not installed.
    """
    require("kaldiio", "Reading Kaldi files")
    index, archive = folder / f"{name}.scp", folder / f"{name}.ark"
    if index.exists():
        return read_index(index)
    if not archive.exists():
        raise ValueError(f"{index} is missing, and so is {archive.name}.")
    return read_binary(archive) if is_binary(archive) else read_text(archive)


def table_files(folder: Path, name: str) -> list[Path]:
    """Return the existing files that `read_archive` would read, as absolute paths."""
    index = folder / f"{name}.scp"
    if not index.exists():
        paths = [folder / f"{name}.ark"]
    else:
        paths = [index, *(find_archive(folder, archive) for archive in archives_of(index))]
    return [path.absolute() for path in paths if os.path.exists(path)]  # noqa: PTH110 (a damaged name may be too long)


def archives_of(index: Path) -> list[str]:
    """Return the archives that an index names. Those of a long index are cached, so that not every rank parses it."""

    def parse() -> list[str]:
        locations = (LOCATION.fullmatch(line.split(maxsplit=1)[-1]) for _, line in read_rows(index))
        return sorted({location["file"] for location in locations if location})

    if index.stat().st_size < LONG_INDEX:
        return parse()
    stamp = file_stamps(index.parent, [Path(index.name)])
    return cached(index, stamp, lambda store: {"archives": parse()}).values["archives"]


def find_archive(folder: Path, name: str) -> Path:
    """Return the path of an archive that an index in this folder names."""
    return Path(name) if os.path.exists(name) else folder / name  # noqa: PTH110


def read_rows(path: Path) -> Iterator[tuple[int, str]]:
    """Yield number and text of the lines that are not blank."""
    for number, line in read_lines(path):
        # Tables are joined by cat, each with its byte order mark.
        if text := line.lstrip("\ufeff").strip():
            yield number, text


@contextlib.contextmanager
def reading(path: Path, place: str) -> Iterator[None]:
    """Name file and place in any error; kaldiio tells of damage by assertions without a text."""
    try:
        yield
    except Exception as error:
        cause = str(error) or "the array is truncated or has an invalid header"
        raise ValueError(f"{path} is damaged or not in Kaldi format: {cause} ({place})") from error


def read_index(path: Path) -> Iterator[tuple[str, np.ndarray]]:
    """Read the arrays that an .scp file lists."""
    last, array = None, np.empty(0)
    for number, line in read_rows(path):
        with reading(path, f"line {number}"):
            name, *rest = line.split(maxsplit=1)
            if not rest or line.endswith("|") or not (found := LOCATION.fullmatch(rest[0])):
                raise ValueError(f"expected UTTERANCE FILE:OFFSET as written by copy-feats, but got {line[:200]!r}")
            # Segments of a recording follow each other, and must not read all of it each time.
            if (place := (found["file"], int(found["offset"] or 0))) != last:
                last, array = place, read_at(path.parent, *place)
            yield name, array if found["ranges"] is None else select(array, found["ranges"])


def read_at(folder: Path, name: str, offset: int) -> np.ndarray:
    """Read one array of an archive that an index in this folder names."""
    archive = find_archive(folder, name)
    if not archive.is_file():
        raise ValueError(f"the archive {name!r} was not found relative to the working directory or to {folder}")
    if offset >= archive.stat().st_size:
        raise ValueError(f"{archive} ends before byte {offset}")
    with archive.open("rb") as file:
        file.seek(offset)
        return read_array(file)


def select(array: np.ndarray, ranges: str) -> np.ndarray:
    """Return a range of rows, and perhaps of columns; both ends belong to it.

    Example:
        >>> select(np.arange(12).reshape(4, 3), "1:2,0:1").tolist()
        [[3, 4], [6, 7]]
    """
    parts, slices = ranges.replace(" ", "").split(","), []
    for part, length, beyond in zip(parts, array.shape, (ROWS_BEYOND, 0), strict=False):
        if part in ("", ":"):
            slices.append(slice(None))
        elif re.fullmatch(r"\d+:\d+", part):
            first, last = map(int, part.split(":"))
            if first < length and first <= last < length + beyond:
                slices.append(slice(first, last + 1))
    if len(slices) != len(parts):
        raise ValueError(f"expected [FIRST:LAST] within the shape {array.shape}, but got the range [{ranges}]")
    return array[tuple(slices)].copy()


def is_binary(path: Path) -> bool:
    """Return whether the first entry of an archive is binary."""
    with reading(path, "byte 0"), path.open("rb") as file:
        start = file.read(MAX_NAME)
        if start.startswith(b"\x1f\x8b"):
            raise ValueError("it is compressed and must be unpacked with gunzip")
    return re.match(rb"\s*\S+\s(\0B|NPY|PKL)", start) is not None


def read_binary(path: Path) -> Iterator[tuple[str, np.ndarray]]:
    """Read all arrays of a binary archive."""
    with path.open("rb") as file:
        while head := file.read(MAX_NAME):
            if head.isspace():
                continue
            start = file.tell() - len(head)
            with reading(path, f"byte {start}"):
                if not (found := re.match(rb"\s*(\S+)\s", head)):
                    raise ValueError("expected the name of an utterance and an array")
                file.seek(start + found.end())
                yield found[1].decode(errors="surrogateescape"), read_array(file)


def read_text(path: Path) -> Iterator[tuple[str, np.ndarray]]:
    """Read all arrays of an archive of text."""
    rows = read_rows(path)
    for number, line in rows:
        name, *rest = line.split(maxsplit=1)
        with reading(path, f"utterance {name[:200]} from line {number}"):
            yield name, parse_array("".join(rest), (text for _, text in rows))


def read_array(file: BinaryIO) -> np.ndarray:
    """Read the array at the current position of an archive."""
    from kaldiio.matio import read_kaldi

    start, head = file.tell(), file.read(3)
    file.seek(start)
    # kaldiio would unpickle such an entry, and a data file must not run code.
    if head == b"PKL":
        raise ValueError("it contains a pickled object")
    if head.startswith((b"\0B", b"NPY")):
        return read_kaldi(file)
    lines = (line.decode(errors="replace").strip() for line in iter(partial(file.readline, MAX_LINE), b""))
    return parse_array(next(lines, ""), lines)


def parse_array(first: str, others: Iterator[str]) -> np.ndarray:
    """Parse a vector on one line, or a matrix in brackets, for which further lines are taken.

    kaldiio's parser stumbles over tabs, Windows' ends of lines, and matrices whose first number has no point.

    Example:
        >>> parse_array("[", iter(["0 0.5", "1 2 ]"])).tolist()
        [[0.0, 0.5], [1.0, 2.0]]
    """
    if not first.startswith("[") or first.endswith("]"):
        return parse_numbers(first.strip("[]"))
    rows: list[np.ndarray] = []
    for line in chain([first[1:]], others):
        if len(row := parse_numbers(line.removesuffix("]"))):
            rows.append(row)
            if len(row) != len(rows[0]):
                raise ValueError(f"row {len(rows)} has {len(row)} numbers, but the first has {len(rows[0])}")
        if line.endswith("]"):
            return np.array(rows, np.float32)
    raise ValueError("a matrix lacks its closing ]")


def parse_numbers(text: str) -> np.ndarray:
    """Parse numbers between white space; they are integers if all of them are whole."""
    try:
        values = np.array(text.split(), np.float64)
    except ValueError as error:
        raise ValueError(f"expected numbers: {str(error)[:80]}") from error
    return values.astype(np.int32) if np.all((values == values.round()) & (abs(values) < 2**31)) else values
