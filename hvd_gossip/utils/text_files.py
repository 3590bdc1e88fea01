"""Text files in UTF-8 or with a byte order mark, with any line endings, and optionally compressed."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from io import BufferedReader, TextIOWrapper
from pathlib import Path

from hvd_gossip.utils.terminal import shell_path

__all__ = ["COMPRESSED_SUFFIXES", "marked_encoding", "open_bytes", "open_text", "read_lines", "read_pieces"]

MAX_LINE = 2**24
"""In characters. A file without line endings must not fill the memory."""
COMPRESSED_SUFFIXES = (".gz", ".bz2", ".xz", ".zst")


@contextmanager
def open_bytes(path: Path) -> Iterator[BufferedReader]:
    """Open a file for reading, and decompress it if needed.

    Raises:
        ValueError: the file cannot be read or decompressed.
    """
    from xopen import xopen

    try:
        # Given a descriptor, xopen goes by the content. Browsers unpack downloads and keep their suffixes.
        with os.fdopen(os.open(path, os.O_RDONLY), "rb") as raw, xopen(raw, "rb", threads=0) as file:
            yield BufferedReader(file)  # type: ignore[arg-type]
    except ValueError:
        raise
    except Exception as error:  # Each compression has its own errors.
        raise ValueError(f"{path} cannot be read: {getattr(error, 'strerror', None) or error}") from error


@contextmanager
def open_text(path: Path) -> Iterator[TextIOWrapper]:
    """Open a text file for reading, whatever the locale.

    Raises:
        ValueError: the file cannot be read, or is not Unicode.
    """
    with open_bytes(path) as file:
        try:
            yield TextIOWrapper(file, marked_encoding(file.peek(4)))
        except UnicodeDecodeError as error:
            raise not_unicode(path, error.object[max(0, error.start - 20) : error.end + 10]) from error


def marked_encoding(start: bytes) -> str:
    """Return the encoding that a byte order mark names, or UTF-8."""
    encoding = json.detect_encoding(start)
    # Without a mark, UTF-16 looks like an array of integers.
    return "utf-8" if encoding.endswith(("-le", "-be")) else encoding


def not_unicode(path: Path, sample: bytes | str) -> ValueError:
    """Return the error for a file that is binary or in a legacy encoding, which cannot be guessed reliably."""
    old = shell_path(path)
    new = shell_path(f"{path}.new")
    advice = f"convert it with `iconv -f ENCODING -t UTF-8 {old} > {new} && mv {new} {old}`"
    if is_compressed(path):
        # That command would recode the compressed bytes, and destroy the file.
        advice = "unpack it first, and convert the result with `iconv -f ENCODING -t UTF-8`"
    return ValueError(
        f"{path} is not UTF-8 text: it contains {sample!r}. If it is text in an ENCODING such as WINDOWS-1252, "
        f"WINDOWS-1251 or UTF-16LE, {advice}."
    )


def is_compressed(path: Path) -> bool:
    """Return whether `open_bytes` decompresses a file. A pipe cannot be read again to find out."""
    if not path.is_file():
        return False
    with open_bytes(path) as content, path.open("rb") as stored:
        return content.read(16) != stored.read(16)


def read_pieces(path: Path, length: int = 2**20) -> Iterator[str]:
    """Yield the text of a file in pieces of at most `length` characters. Raises the errors of `open_text`."""
    with open_text(path) as file:
        for piece in iter(partial(file.read, length), ""):
            if "\0" in piece:
                raise not_unicode(path, "\0")
            yield piece


def read_lines(path: Path, max_line: int = MAX_LINE) -> Iterator[tuple[int, str]]:
    """Yield the number of each line, from 1, and its text without the line ending.

    Raises:
        ValueError: the file cannot be read, is not Unicode, or has a line of more than `max_line` characters.
    """
    with open_text(path) as file:
        for number, line in enumerate(iter(partial(file.readline, max_line + 1), ""), start=1):
            line = line.removesuffix("\n")
            if "\0" in line:
                raise not_unicode(path, "\0")
            if len(line) > max_line:
                raise ValueError(f"{path}, line {number} is longer than the limit of {max_line:,} characters")
            yield number, line
