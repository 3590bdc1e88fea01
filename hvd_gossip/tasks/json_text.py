"""The documents in a JSON or JSON Lines file: the field `text` of each record."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from hvd_gossip.tasks.folder import MAX_SKIPPED
from hvd_gossip.utils.text_files import COMPRESSED_SUFFIXES, open_text

__all__ = ["is_json", "is_metadata", "read_documents"]

FIELD = "text"
DECODER = json.JSONDecoder(strict=False)
CONTENT = re.compile(r"[^\s\ufeff\x1a]")
"""Files that were concatenated have byte order marks between their records."""


def format_suffix(path: Path) -> str:
    """Return the suffix that names the format of a file: ".json" for a.JSON.gz."""
    suffix = path.suffix.lower()
    return Path(path.stem).suffix.lower() if suffix in COMPRESSED_SUFFIXES else suffix


def is_json(path: Path) -> bool:
    """Return whether a file is named as JSON or JSON Lines."""
    return format_suffix(path) in (".json", ".jsonl", ".ndjson", ".jsonlines")


def is_metadata(path: Path) -> bool:
    """Return whether a file is a .json file without text, such as the dataset_info.json of a download."""
    return format_suffix(path) == ".json" and not any(isinstance(text_of(record), str) for record in read_records(path))


def read_documents(path: Path) -> Iterator[str]:
    """Yield the text of each record. A text that is null is empty, unless another field may hold it.

    Raises:
        ValueError: the file is not valid JSON, a record has no text, or more than a few texts are null.
    """
    number = nulls = 0
    for number, record in enumerate(read_records(path), start=1):
        text = text_of(record)
        nulls += text is None
        if text is None and has_words(record):
            other = next(key for key, value in record.items() if has_words(value))
            # An export that merges several schemas has the text of some records in another field.
            raise ValueError(
                f"{path}, record {number}: {FIELD!r} is null, but {other!r:.100} holds text. Move the text to "
                f"{FIELD!r}, or remove the record."
            )
        if isinstance(text, str):
            yield text.replace("\r\n", "\n").replace("\r", "\n")
        elif text is not None:
            raise ValueError(
                f"{path}, record {number} has no string field {FIELD!r}: {record!r:.100}. Put the text in that field, "
                "or remove the record."
            )
    if nulls > 1 + MAX_SKIPPED * number:
        raise ValueError(f"{path}: {FIELD!r} is null in {nulls:,} of {number:,} records. Fill it in, or remove them.")


def has_words(value: Any) -> bool:
    """Return whether a JSON value is or contains a string that is not blank."""
    if isinstance(value, dict | list):
        return any(map(has_words, value.values() if isinstance(value, dict) else value))
    return isinstance(value, str) and bool(value.strip())


def text_of(record: Any) -> object:
    """Return the field `text` of a record, or the record itself if it has none."""
    return record.get(FIELD, record) if isinstance(record, dict) else record


def records_in(value: Any) -> list[Any]:
    """Return the records of a JSON value: a list, a table as pandas writes it, or a single record."""
    if isinstance(value, dict) and FIELD not in value:
        # An export may wrap its records, as in {"version": 1, "data": [...]}.
        lists = (part for part in value.values() if isinstance(part, list))
        wrapped = [part for part in lists if any(isinstance(record, dict) and FIELD in record for record in part)]
        return wrapped[0] if len(wrapped) == 1 else [value]
    column = text_of(value)
    if isinstance(column, dict):
        return list(column.values())
    return column if isinstance(column, list) else [value]


def read_records(path: Path) -> Iterator[Any]:
    """Yield the records of a file. If the first line is a complete value, only one line is held at a time."""
    is_first = True
    with open_text(path) as file:
        for number, line in enumerate(file, start=1):
            try:
                records = list(decode(path, line.removesuffix("\n"), number))
            except ValueError:
                if not is_first:
                    raise
                records = list(decode(path, line + file.read(), number))
            is_first = is_first and not records
            yield from records


def decode(path: Path, text: str, line: int) -> Iterator[object]:
    """Yield the records of the JSON values in a text, which begins at the given line of a file."""
    end = 0
    while start := CONTENT.search(text, end):
        try:
            value, end = DECODER.raw_decode(text, start.start())
        except json.JSONDecodeError as error:
            place = f"line {line + error.lineno - 1}, column {error.colno}"
            raise ValueError(f"{path}, {place} is not valid JSON: {error.msg.removesuffix(' at')}") from error
        except (ValueError, RecursionError) as error:
            raise ValueError(f"{path}, line {line} cannot be read as JSON: {error}") from error
        yield from records_in(value)
