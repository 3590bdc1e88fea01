"""The text of a file, whatever its compression, its encoding and its line endings."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from io import TextIOWrapper
from pathlib import Path
from typing import NamedTuple

from hvd_gossip.utils.text_files import marked_encoding, open_bytes

__all__ = ["WINDOWS_NOTE", "NoTextError", "TextFile", "examine"]

PIECE_LENGTH = 2**20
WINDOWS_NOTE = "files with bytes that are not UTF-8 are read as Windows-1252"
UNDECODED = re.compile("[\udc80-\udcff]")
"""What the error handler surrogateescape makes of bytes that an encoding does not allow."""
WINDOWS_LETTERS = {
    chr(0xDC00 + byte): bytes([byte]).decode("cp1252", "ignore") or chr(byte) for byte in range(128, 256)
}
"""As on Windows, the five bytes that the encoding leaves undefined keep their numbers."""
CONTROL = re.compile("[\x01-\x08\x0e-\x19\x1c-\x1f]")
MAX_ACCENTED = 0.3
"""Western languages have a smaller share of letters outside ASCII. Cyrillic, Greek or Chinese text has a larger one."""
MAX_CONTROL = 0.01
"""Compressed and random data have about 10 % control characters, and text has almost none."""


class NoTextError(ValueError):
    """A file holds something other than text."""


class TextFile(NamedTuple):
    """A file that holds text.

    Attributes:
        path: the file, which may be compressed.
        encoding: as Python names it.
        has_windows_bytes: whether some bytes are read as Windows-1252.
    """

    path: Path
    encoding: str
    has_windows_bytes: bool = False

    def pieces(self, length: int = PIECE_LENGTH) -> Iterator[str]:
        """Yield the text in pieces of at most `length` characters."""
        with decoded(self.path, self.encoding) as file:
            yield from map(self._repair, iter(partial(file.read, length), ""))

    def lines(self) -> Iterator[str]:
        """Yield the lines with their endings."""
        with decoded(self.path, self.encoding) as file:
            yield from map(self._repair, file)

    def _repair(self, text: str) -> str:
        if not self.has_windows_bytes:
            return text
        return UNDECODED.sub(lambda found: WINDOWS_LETTERS[found[0]], text)


def examine(path: Path) -> TextFile:
    """Read a file once to find its encoding.

    Raises:
        NoTextError: the file is binary, or in an encoding that cannot be recognized.
        ValueError: the file cannot be read.
    """
    if not path.is_file():
        raise NoTextError(f"{path} is not a regular file")
    with explained_errors(path), open_bytes(path) as file:
        start = file.read(4096)
    encoding = marked_encoding(start) or unmarked_encoding(start)
    line = 1
    length = undecoded = multibyte = control = 0
    for piece in TextFile(path, encoding).pieces():
        if "\0" in piece:
            line += piece.count("\n", 0, piece.index("\0"))
            raise NoTextError(f"{path}, line {line} is binary data. Expected plain text or text in .gz, .bz2 or .xz.")
        line += piece.count("\n")
        length += len(piece)
        if not piece.isascii():
            count = UNDECODED.subn("", piece)[1]
            undecoded += count
            multibyte += len(piece) - len(piece.encode("ascii", "ignore")) - count
            control += CONTROL.subn("", piece)[1] if count else 0
    if not undecoded:
        return TextFile(path, encoding)
    if undecoded > MAX_ACCENTED * length or control > MAX_CONTROL * length:
        raise NoTextError(f"{path} is not text in UTF-8, UTF-16 or Windows-1252. Save the file as UTF-8.")
    # A few pairs of Windows-1252, such as the German ß“, happen to be valid UTF-8, so the majority decides.
    is_windows = undecoded > multibyte and not marked_encoding(start)
    return TextFile(path, "cp1252" if is_windows else encoding, has_windows_bytes=True)


def unmarked_encoding(start: bytes) -> str:
    """Return the encoding of a file without a byte order mark: in UTF-16, every second byte of Latin text is 0."""
    for encoding, high in (("utf-16-le", start[1::2]), ("utf-16-be", start[::2])):
        if high.count(0) > len(high) / 2:
            # Arrays of 16-bit integers have the same zeros.
            text = start.decode(encoding, "ignore")
            if not CONTROL.search(text):
                return encoding
    return "utf-8"


@contextmanager
def decoded(path: Path, encoding: str) -> Iterator[TextIOWrapper]:
    """Open a file as text in which every line ends with a line feed."""
    with explained_errors(path), TextIOWrapper(open_bytes(path), encoding, errors="surrogateescape") as file:
        yield file


@contextmanager
def explained_errors(path: Path) -> Iterator[None]:
    """Turn the errors of reading, decompressing and decoding into one line that names the file."""
    try:
        yield
    except UnicodeError as error:
        raise NoTextError(f"{path} is not text ({error}). Save the file as UTF-8.") from error
    except Exception as error:  # each compression has errors of its own
        raise ValueError(f"{path} cannot be read: {getattr(error, 'strerror', None) or error}") from error
