"""Users' text with escapes in place of the letters that cannot be shown."""

from __future__ import annotations

import unicodedata
from collections.abc import Container

__all__ = ["printable"]


def printable(text: str, missing: Container[str] = ()) -> str:
    r"""Escape control characters but the end of a line, bytes of a file's name that are no UTF-8, and missing letters.

    Example:
        >>> print(printable("größe\x1b[0m"))
        größe\x1b[0m
    """
    return "".join(
        ascii(letter)[1:-1]
        if letter != "\n" and (letter in missing or unicodedata.category(letter) in ("Cc", "Cs"))
        else letter
        for letter in text
    )
