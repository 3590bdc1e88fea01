"""The documents in a JSON or JSON Lines file: the field `text` of each record."""

from __future__ import annotations

import json
import re
import warnings
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

from hvd_gossip.tasks.text_encodings import NoTextError, TextFile
from hvd_gossip.utils.text_files import COMPRESSED_SUFFIXES

__all__ = ["is_json", "read_documents"]

FIELD = "text"
LINES_SUFFIXES = (".jsonl", ".ndjson", ".jsonlines")
MAX_FIELDS = 10
"""The number of fields that a message lists."""
DECODER = json.JSONDecoder(strict=False)
CONTENT = re.compile(r"[^\s\ufeff\x1a]")
"""Files that were concatenated have byte order marks between their records."""


def format_suffix(path: Path) -> str:
    """Return the suffix that names the format of a file: ".json" for a.JSON.gz."""
    suffix = path.suffix.lower()
    return Path(path.stem).suffix.lower() if suffix in COMPRESSED_SUFFIXES else suffix


def is_json(path: Path) -> bool:
    """Return whether a file is named as JSON or JSON Lines."""
    return format_suffix(path) in (".json", *LINES_SUFFIXES)


def read_documents(file: TextFile) -> Iterator[str]:
    """Yield the text of each record.

    Raises:
        NoTextError: no record of a .json file has text. Data sets often keep their metadata in such files.
        ValueError: the file is not valid JSON, or no record of a JSON Lines file has text.

    Warns:
        UserWarning: some records have no text.
    """
    fields: dict[str, None] = {}
    found = missing = 0
    for value in read_values(file):
        for record in records_in(value):
            text = record.get(FIELD) if isinstance(record, dict) else record
            if isinstance(text, str):
                found += 1
                yield text.replace("\r\n", "\n").replace("\r", "\n")
                continue
            missing += 1
            if isinstance(record, dict) and len(fields) < MAX_FIELDS:
                fields.update(dict.fromkeys(record))
    if not missing:
        return
    names = ", ".join(repr(name[:40]) for name in islice(fields, MAX_FIELDS)) or "none"
    if not found:
        error = ValueError if format_suffix(file.path) in LINES_SUFFIXES else NoTextError
        raise error(f"{file.path} has no string field {FIELD!r} (fields found: {names}). Put the text in that field.")
    message = f"skipping {missing:,} of {found + missing:,} records that have no string field {FIELD!r}"
    warnings.warn(f"{file.path}: {message} (their fields: {names})", stacklevel=2)


def records_in(value: object) -> list[object]:
    """Return the records of a JSON value: a list, a table as pandas writes it, or a single record."""
    if isinstance(value, list):
        return value
    if not isinstance(value, dict):
        return [value]
    column = value.get(FIELD)
    if isinstance(column, list):
        return column
    if isinstance(column, dict):
        return list(column.values())
    if FIELD in value:
        return [value]
    # An export may wrap its records, as in {"version": 1, "data": [...]}.
    wrapped = [part for part in value.values() if holds_records(part)]
    return wrapped[0] if len(wrapped) == 1 else [value]


def holds_records(value: object) -> bool:
    """Return whether a value is a list of records with text."""
    return isinstance(value, list) and any(isinstance(record, dict) and FIELD in record for record in value)


def read_values(file: TextFile) -> Iterator[object]:
    """Yield the JSON values of a file. If the first line is a complete value, only one line is held at a time."""
    is_first = True
    for number, line in enumerate(file.lines(), start=1):
        try:
            values = list(decode(file.path, line.removesuffix("\n"), number))
        except ValueError:
            if not is_first:
                raise
            yield from decode(file.path, "".join(file.pieces()), 1)
            return
        is_first = is_first and not values
        yield from values


def decode(path: Path, text: str, line: int) -> Iterator[object]:
    """Yield the JSON values that follow each other in a text, which begins at the given line of a file."""
    end = 0
    while start := CONTENT.search(text, end):
        try:
            value, end = DECODER.raw_decode(text, start.start())
        except json.JSONDecodeError as error:
            place = f"line {line + error.lineno - 1}, column {error.colno}"
            raise ValueError(f"{path}, {place} is not valid JSON: {error.msg.removesuffix(' at')}") from error
        except (ValueError, RecursionError) as error:
            raise ValueError(f"{path}, line {line} cannot be read as JSON: {error}") from error
        yield value
