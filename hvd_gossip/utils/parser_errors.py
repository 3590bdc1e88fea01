"""The parser's messages in plain words: the option, what was given, what fits."""

from __future__ import annotations

import difflib
import re
from collections.abc import Collection

__all__ = ["explain", "unknown_option"]

KINDS = {
    "PositiveInt": "a whole number above 0",
    "NonNegativeInt": "a whole number of at least 0",
    "PositiveFloat": "a number above 0",
    "NonNegativeFloat": "a number of at least 0",
    "OpenUnitInterval": "a number between 0 and 1",
    "<class 'bool'>": "true or false",
    "<class 'int'>": "a whole number",
    "<class 'dict'>": "names and values",
    "<class 'list'>": "a list, for example [{value}]",
    "List[": "a list, for example [{value}]",
    "<class 'str'>": "text",
}
"""What a type of the parser's messages means; the first that a message names counts."""
VALUES = (
    r"Given value: (.*)$",
    r"Got value: (.*)$",
    r"base 10: '(.*?)'",
    r"to float: '(.*?)'",
    r"(\S+) does not conform",
)
"""Where its messages have the value that was given."""


SYNONYMS = {"learning_rate": "lr.base", "topology": "graph"}
"""What options are called in other libraries."""


def explain(message: str) -> str:
    """Return a message of the parser in plain words, or as it is where it is of another kind.

    Example:
        >>> explain('Parser key "epochs": Not of type PositiveInt: … Given value: many')
        'got many for epochs: expected a whole number above 0'
    """
    if missing := re.match(r"the following arguments are required: (.*)", message):
        return f"{missing[1]} is missing"
    names = re.findall(r'Parser key "([^"]+)"', message)
    choices = re.search(r"Literal\[(.*?)\]", message)
    expected = re.sub(r"Given value type: .*", "", message)
    kind = f"one of {choices[1]}".replace("'", "") if choices else None
    kind = kind or next(
        (text for name, text in KINDS.items() if re.search(rf"(?<!\w){re.escape(name)}", expected)), None
    )
    value = next((found[1] for pattern in VALUES if (found := re.search(pattern, message, re.MULTILINE))), None)
    value = "null" if value is None and "not 'NoneType'" in message else value
    if not names or kind is None or value is None:
        return message
    # Commas without a blank may be those of a spec string.
    items = re.split(r"[,;]?\s+" if "=" in value else r"[,;\s]+", value.strip("[]() ,;"))
    example = ", ".join(f'"{item}"' if "," in item else item for item in items)
    return f"got {value} for {names[-1]}: expected {kind.replace('{value}', example)}"


def unknown_option(name: str, names: Collection[str], advice: str = "") -> str:
    """Return a message on an option that does not exist, with the one that was probably meant.

    Args:
        name: what was given.
        names: the dotted names of all options.
        advice: what to do if no name is similar (default: the message lists all names).

    Example:
        >>> unknown_option("batch_size", ["seed", "data.batch_size"])
        "unknown option 'batch_size'; did you mean 'data.batch_size'?"
    """
    word = re.split(r"\.|--?", name)[-1]
    endings = (f".{word}", f"--{word}", SYNONYMS.get(word, f".{word}"))
    same = [known for known in names if known == word or known.endswith(endings)]
    nearest = same or difflib.get_close_matches(name, names, n=1)
    if nearest:
        return f"unknown option {name!r}; did you mean {nearest[0]!r}?"
    return f"unknown option {name!r}: {advice or 'expected one of ' + ', '.join(names)}"
