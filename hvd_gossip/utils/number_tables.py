"""Tables of numbers in text files, as NumPy, pandas, networkx and spreadsheets write them.

Lines are read one by one, so that the first mistake ends the reading and can be named by its line.
"""

from __future__ import annotations

import csv
import os
import re
import warnings
from collections.abc import Collection, Iterator, Sequence
from itertools import chain, islice
from pathlib import Path
from typing import NamedTuple

from hvd_gossip.utils.text_files import MAX_LINE, open_bytes, read_lines

__all__ = ["Header", "Line", "read_table", "to_number"]

MAX_BYTES = 256_000_000
MAX_LINES = 20_000_000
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
    file = Path(os.path.expanduser(path))  # noqa: PTH111 (that of Path raises for a name such as ~old.csv)
    _check_size(file)
    lines = (line for line in read_lines(file, max_line) if not NO_CONTENT.fullmatch(line[1]))
    start = [_split(*line) for line in islice(lines, MAX_TITLE_LINES + 2)]
    header = _find_header(start)
    delimiter = None
    # Without a header, a title could also be a mistyped row, so it is not skipped.
    if start and _is_header(start[header]):
        number, text = start[header][:2]
        start = start[header + 1 :]
        is_single = not re.search("[,;|]", text) and all(len(below.text.split()) == 1 for below in start[:1])
        # Only a header tells that two tabs have an empty cell between them, or that there is a single column.
        delimiter = "\t" if "\t" in text or is_single else None
        yield Header(*_split(number, text, delimiter))
    for number, text in chain((line[:2] for line in start), lines):
        yield _split(number, text, delimiter)


def _check_size(path: Path) -> None:
    """Check the limits. Counting takes a fraction of a second, where parsing would take a minute."""
    # Only one rank would receive the lines from a pipe, and a device might never end.
    if path.exists() and not path.is_file():
        raise ValueError(f"{path} is not a regular file")
    size = lines = 0
    with open_bytes(path) as file:
        while block := file.read(2**20):
            size += len(block)
            lines += block.count(b"\n") or block.count(b"\r")
            if size > MAX_BYTES or lines > MAX_LINES:
                raise ValueError(f"the file exceeds the limit of {MAX_BYTES // 10**6} MB or {MAX_LINES:,} lines")


def _find_header(lines: Sequence[Line]) -> int:
    """Return the index of the line that would be the header. Rows with a bad cell may stand below it."""
    first_row = next((index for index, line in enumerate(lines) if _is_row(line)), 0)
    for index in reversed(range(first_row)):
        if _is_header(lines[index]):
            return index
        if len(lines[index].cells) > len(lines[first_row].cells):
            break
    return 0


def _is_row(line: Line) -> bool:
    """Return whether a line looks like a row of data, and not like a title that mentions a number."""
    cells = list(filter(None, line.cells))
    count = sum(bool(re.fullmatch(r"[-+]?\d*[.,]?\d+\.?([eE][-+]?\d+)?", cell)) for cell in cells)
    return count >= max(min(2, len(cells)), len(cells) / 2, 1)


def _is_header(line: Line) -> bool:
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
