"""The text of the study of kinds of model: the definitions of the nouns in WordNet 3.0.

Install Debian's or Ubuntu's package wordnet-base, or set WordNet's variable `WNSEARCHDIR` to the folder that contains
its file `data.noun`.

Source: Miller, WordNet: A Lexical Database for English (1995). WordNet 3.0 is copyright 2006 by Princeton University,
whose license permits its use for any purpose.
"""

from __future__ import annotations

import hashlib
import os
from collections import defaultdict
from functools import cache
from pathlib import Path

DEBIAN = "/usr/share/wordnet"
CHECKSUM = "6231990f0923f27fb7ab0a4513a7a100f57406e9a96adce2c604325ee9ee991a"
"""The SHA-256 of the definitions in wordnet-base 1:3.0-37. It leaves out the rest of the file, such as its header."""


@cache
def categories() -> list[list[str]]:
    """Return the definitions in each category of nouns, such as animals or foods, with the largest category first.

    Raises:
        SystemExit: WordNet is missing, or its text is not that of the stored runs.
    """
    path = Path(os.environ.get("WNSEARCHDIR", DEBIAN)) / "data.noun"
    if not path.is_file():
        raise SystemExit(f"{path} is missing. Install Debian's package wordnet-base, or set WNSEARCHDIR to its folder.")
    by_category = defaultdict(list)
    for line in path.read_text(encoding="ascii", errors="replace").splitlines():
        fields, separator, definition = line.partition(" | ")
        if separator:
            category = fields.split()[1]
            by_category[category].append(definition.strip())
    found = sorted(by_category.values(), key=len, reverse=True)
    checksum = hashlib.sha256("\n\n".join(map("\n".join, found)).encode()).hexdigest()
    if checksum != CHECKSUM:
        raise SystemExit(f"The text in {path} has the checksum {checksum}, not {CHECKSUM}. Use wordnet-base 1:3.0-37.")
    return found


def text() -> str:
    """Return all definitions as one text."""
    return " ".join(definition for category in categories() for definition in category)
