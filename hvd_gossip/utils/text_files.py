"""Text files as people save them: with or without a byte order mark, in UTF-16, with any ends of lines."""

from __future__ import annotations

import codecs
import importlib
import re
from collections.abc import Iterator
from functools import partial
from io import TextIOWrapper
from pathlib import Path
from typing import BinaryIO

__all__ = ["COMPRESSED_SUFFIXES", "is_compressed", "marked_encoding", "open_bytes", "open_text", "read_lines"]

MAX_LINE = 2**24
"""Characters of a line; a file without ends of lines must not fill the memory."""
# UTF-32 comes first: its mark begins with that of UTF-16.
MARKS = {
    "utf-32": (codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE),
    "utf-16": (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE),
    "utf-8-sig": (codecs.BOM_UTF8,),
}
COMPRESSED_SUFFIXES = (".gz", ".bz2", ".xz", ".lzma")
SIGNATURES = re.compile(rb"(?P<gzip>\x1f\x8b)|(?P<bz2>BZh[1-9](?:1AY&SY|\x17rE8P))|(?P<lzma>\xfd7zXZ\0|\]\0\0)")
"""The first bytes of compressed files, by the module that reads them. Downloads do not always keep the right suffix."""


def compression_module(path: Path) -> str | None:
    """Return the name of the module that decompresses a file, or None if the file is not compressed."""
    with path.open("rb") as file:
        found = SIGNATURES.match(file.read(10))
    return found.lastgroup if found else None


def is_compressed(path: Path) -> bool:
    """Return whether a file is compressed by gzip, bzip2 or xz."""
    return compression_module(path) is not None


def open_bytes(path: Path) -> BinaryIO:
    """Open a regular file for reading, and decompress it if needed."""
    return importlib.import_module(compression_module(path) or "io").open(path, "rb")


def marked_encoding(start: bytes) -> str | None:
    """Return the encoding that the byte order mark at the start of a file names, or None without a mark."""
    return next((name for name, marks in MARKS.items() if start.startswith(marks)), None)


def open_text(path: Path) -> TextIOWrapper:
    """Open a text file in UTF-8, or in the encoding that its byte order mark names, whatever the locale.

    Bytes that are no UTF-8 stay what they are in Python's names of files, so a comment in Latin-1 does no harm.

    Raises:
        OSError: the file cannot be opened.
    """
    file = path.open("rb")
    encoding = marked_encoding(file.peek(4)) or "utf-8-sig"
    return TextIOWrapper(file, encoding, errors="surrogateescape")


def read_lines(path: Path, max_line: int = MAX_LINE) -> Iterator[tuple[int, str]]:
    """Yield the number of each line, from 1, and its text without the end of the line.

    Raises:
        ValueError: the file cannot be read, is no text, or has a line of more than `max_line` characters.
    """
    try:
        with open_text(path) as file:
            for number, line in enumerate(iter(partial(file.readline, max_line + 1), ""), start=1):
                line = line.removesuffix("\n")
                if "\0" in line:
                    raise ValueError(f"{path}, line {number} is not text. Save the file as UTF-8.")
                if len(line) > max_line:
                    raise ValueError(f"{path}, line {number} is longer than the limit of {max_line:,} characters")
                yield number, line
    except OSError as error:
        raise ValueError(f"{path} cannot be read: {error.strerror}") from error
    except UnicodeError as error:
        raise ValueError(f"{path} is not text ({error}). Save the file as UTF-8.") from error
