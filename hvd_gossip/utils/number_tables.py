"""Tables of numbers in text files, as NumPy, pandas, networkx and spreadsheets write them.

Lines are read one by one, so that the first mistake ends the reading and can be named by its line.
"""

from __future__ import annotations

import csv
import os
import re
import tempfile
import warnings
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import NamedTuple

from hvd_gossip.utils.text_files import MAX_LINE, is_compressed, open_bytes, read_lines

__all__ = ["Header", "Line", "read_table", "to_number"]

MAX_BYTES = 256_000_000
MAX_LINES = 20_000_000
BLOCK = 2**20
MAX_TITLE_LINES = 30
QUOTED = re.compile(r'"[^"]*"')
FAILED_FORMULA = r"#(?:N/A|NV|NAME\?|(?:REF|VALUE|DIV/0|NUM|NULL|BEZUG|WERT)!)(?!\w)"
"""What spreadsheets write in place of a number; as a comment, it would take its line away unnoticed."""
CONTENT = re.compile(rf'(?:[^"#{{]+|"[^"]*"?|{FAILED_FORMULA}){{0,1000}}')
"""A line up to its comment, or up to the attributes that networkx writes in braces."""
NUMBERS = re.compile(r"[-+.\deE\s]+")
COMMENT_SIGN = rf"(?!{FAILED_FORMULA})#|%|//|--\s|!|/\*(?=.*\*/\s*$)"
NO_CONTENT = re.compile(rf'[\s,;"\x1a]*(({COMMENT_SIGN}).*)?|\s*;+ [^\W\d][^;]*|"?sep=.?"?\s*')
"""Empty rows, comments in the usual conventions, and the line by which Excel is told the delimiter."""
OTHER_COMMENT = re.compile(r"([-+.,;|\deE\s]+)(?://|(?<=\s)%\s*[^\W\d])")
"""Numbers and the start of a comment without #. A percent sign without a word behind it is a unit."""
DECIMAL_COMMA = re.compile(r"(?![1-9]\d{0,2},\d{3}$)[-+]?\d+,\d+([eE][-+]?\d+)?")
"""1,250 is left out: it can also be more than a thousand."""
NAME = re.compile(r"(?!(nan?|n/a|inf|infinity|null|none)$)[^\W\d](?![.,]\d)", re.IGNORECASE)
"""The beginning of the name of a column, as opposed to a number that is missing or mistyped."""


class Line(NamedTuple):
    """A line of a table.

    Attributes:
        number: its number in the file, from 1.
        text: the line as it stands there.
        cells: its cells, without quotes and blanks around them; some may be empty, but not the last one.
        attributes: its end from an opening brace on.
    """

    number: int
    text: str
    cells: list[str]
    attributes: str = ""

    def error(self, cause: str) -> ValueError:
        """Return the error that shows this line, and what is wrong with it."""
        text = self.text.strip()
        return ValueError(f"line {self.number} is {text[:80] + '...' * (len(text) > 80)!r}, {cause}")


class Header(Line):
    """The first line of a table, if it names the columns."""

    def columns(self, words: Collection[str] = ()) -> list[int]:
        """Return the columns whose name has one of these words, or all but the unnamed index that pandas writes."""
        return [
            column
            for column, name in enumerate(self.cells)
            if name and (not words or any(word.lower() in words for word in re.findall(r"[A-Z]?[a-zµμ]+|[A-Z]+", name)))
        ]

    def warn_of_others(self, path: str, used: Collection[int]) -> None:
        """Warn of the columns that are not read."""
        if others := [repr(self.cells[column]) for column in self.columns() if column not in used]:
            warnings.warn(f"{path}, line {self.number}: ignoring the columns {', '.join(others)}", stacklevel=2)

    def select(self, line: Line, columns: Collection[int]) -> list[str]:
        """Return the cells of a line in some columns.

        Raises:
            ValueError: the line has more cells than there are names, so that they may be shifted.
        """
        if len(line.cells) > len(self.cells):
            raise line.error(f"expected only the columns that line {self.number} names; put # before a title")
        return [line.cells[column] if column < len(line.cells) else "" for column in columns]


def read_table(path: str, max_line: int = MAX_LINE) -> Iterator[Line]:
    """Yield the lines of a file that have any content; the first one may be a `Header`, whose title is skipped.

    Raises:
        ValueError: the file cannot be read, is no text, or is beyond a limit.
    """
    delimiter = None
    with _plain_file(path) as plain:
        lines = (line for line in read_lines(plain, max_line) if not NO_CONTENT.fullmatch(line[1]))
        start = _without_title(list(islice(lines, MAX_TITLE_LINES + 2)))
        if start and _has_names(_split(*start[0])):
            number, text = start.pop(0)
            is_single = not re.search("[,;|]", text) and all(len(below.split()) == 1 for _, below in start[:1])
            # Only a header tells that two tabs have an empty cell between them, or that there is a single column.
            delimiter = "\t" if "\t" in text or is_single else None
            yield Header(*_split(number, text, delimiter))
        for number, text in chain(start, lines):
            yield _split(number, text, delimiter)


def _without_title(start: list[tuple[int, str]]) -> list[tuple[int, str]]:
    """Return the first lines from the header on. Without a header, a title could also be a mistyped row, and stays."""
    first_row = next((index for index, line in enumerate(start) if _has_numbers(_split(*line))), 0)
    if first_row > 1 and _has_names(_split(*start[first_row - 1])):
        return start[first_row - 1 :]
    return start


def _has_numbers(line: Line) -> bool:
    """Return whether a line looks like a row of data, and not like a title that mentions a number."""
    cells = list(filter(None, line.cells))
    count = sum(map(_is_number, cells))
    return count >= max(min(2, len(cells)), len(cells) / 2, 1)


def _is_number(cell: str) -> bool:
    try:
        to_number(cell)
    except ValueError:
        return False
    return True


def _has_names(line: Line) -> bool:
    return bool(line.cells) and not line.attributes and all(map(NAME.match, filter(None, line.cells)))


def to_number(cell: str) -> float:
    """Return the number in a cell, which may have a decimal comma.

    Raises:
        ValueError: it is no number.
    """
    return float(cell.replace(",", ".") if "," in cell and DECIMAL_COMMA.fullmatch(cell) else cell)


def _split(number: int, text: str, delimiter: str | None = None) -> Line:
    if delimiter is None and NUMBERS.fullmatch(text):
        return Line(number, text, text.split())
    commented = OTHER_COMMENT.match(text)
    content = commented[1] if commented else next(CONTENT.finditer(text))[0]
    rest = "" if commented else text[len(content) :]
    try:
        cells = _cells(content, delimiter or _delimiter(content))
    except csv.Error as error:
        raise Line(number, text, []).error(f"expected cells of a table: {error}") from None
    while cells and not cells[-1]:
        cells.pop()
    return Line(number, text, cells, "" if rest.startswith("#") else rest)


def _delimiter(content: str) -> str:
    outside = QUOTED.sub("0", content)
    for delimiter in ";|":
        if delimiter in outside:
            return delimiter
    words = outside.split()
    has_decimal_comma = len(words) > 2 and all(DECIMAL_COMMA.fullmatch(word) for word in words if "," in word)
    return "," if "," in outside and not has_decimal_comma else " "


def _cells(content: str, delimiter: str) -> list[str]:
    if delimiter == " ":
        # A unit, as in `time (s)`, belongs to the name before it.
        content = " ".join(content.split()).replace(" (", "(").replace(" [", "[")
    cells = [cell.strip() for cell in next(csv.reader([content], delimiter=delimiter, skipinitialspace=True))]
    # Numbers may be separated by blanks and by commas in one line.
    return [word for cell in cells for word in (cell.split() if NUMBERS.fullmatch(cell) else [cell])]


@contextmanager
def _plain_file(name: str) -> Iterator[Path]:
    """Yield the file, or a decompressed copy of it, once it is known to be within the limits."""
    path = Path(os.path.expanduser(name))  # noqa: PTH111 (that of Path raises for a name such as ~old.csv)
    for _ in _blocks(path):
        pass
    if not is_compressed(path):
        yield path
        return
    with tempfile.NamedTemporaryFile() as copy:
        copy.writelines(_blocks(path))
        copy.flush()
        try:
            yield Path(copy.name)
        except ValueError as error:
            raise ValueError(str(error).replace(copy.name, name)) from error


def _blocks(path: Path) -> Iterator[bytes]:
    """Yield the bytes of a file; counting them takes a fraction of a second, where parsing would take a minute."""
    size = lines = 0
    try:
        if path.exists() and not path.is_file():
            # Only one rank would receive the lines from a pipe, and a device might never end.
            raise OSError(f"{path} is not a regular file")
        with open_bytes(path) as file:
            for block in iter(partial(file.read, BLOCK), b""):
                size, lines = size + len(block), lines + (block.count(b"\n") or block.count(b"\r"))
                if size > MAX_BYTES or lines > MAX_LINES:
                    raise OSError(f"it exceeds the limit of {MAX_BYTES // 10**6} MB or {MAX_LINES:,} lines")
                yield block
    except Exception as error:  # each compression has errors of its own
        raise ValueError(f"the file cannot be read: {getattr(error, 'strerror', None) or error}") from error
