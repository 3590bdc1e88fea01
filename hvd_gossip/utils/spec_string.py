"""Spec strings `NAME:option=value,option=value`, which select graphs, algorithms and compressors."""

from __future__ import annotations

import difflib
import inspect
import math
import os
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from itertools import accumulate
from typing import Any

__all__ = [
    "Option",
    "build",
    "check_choice",
    "convert",
    "label",
    "make",
    "parse",
    "split",
    "split_names",
    "with_option",
]

Option = bool | int | float | str
"""The value of an option."""
MAX_LENGTH = 8192
"""Characters of a spec string: twice the longest path of Linux."""
MAX_NESTED = 16
"""Spec strings inside of a spec string."""
PATH = "path"
"""The option whose value is always text."""
OPTION = re.compile(r"\s*(\w+)\s*=")


def parse(text: str) -> tuple[str, dict[str, Option]]:
    """Split a spec string into its name and its options.

    Args:
        text: `NAME` or `NAME:option=value,…`. A value in parentheses may be a spec string with commas of its own.
            A `path` stays text, and reaches up to the next `,option=`.

    Returns:
        The name, and the options in their order. Values are `bool`, `int`, `float` or `str`, whichever fits first.

    Raises:
        ValueError: the text is empty, an option has no value or is given twice, parentheses do not match, or the text
            has more than 8,192 characters or more than 16 spec strings inside.

    Example:
        >>> parse("ring_lattice:k=10")
        ('ring_lattice', {'k': 10})
        >>> parse("periodic_gossip:period=4,base=(choco:compressor=sign,gamma=0.3)")
        ('periodic_gossip', {'period': 4, 'base': 'choco:compressor=sign,gamma=0.3'})
    """
    if not isinstance(text, str):
        raise ValueError(f"got {text!r}: expected a string such as NAME or NAME:option=value")
    _check_limits(text)
    name, _, tail = (piece.strip() for piece in text.partition(":"))
    if not name:
        raise ValueError(f"got {text!r}: expected NAME or NAME:option=value,option=value")
    options: dict[str, Option] = {}
    for part in filter(None, (piece.strip() for piece in split(tail, text))):
        key, equals, value = (piece.strip() for piece in part.partition("="))
        if not (key and equals and value):
            raise ValueError(f"got {part!r} in {text!r}: expected option=value; put a value with commas in parentheses")
        if key in options:
            raise ValueError(f"got option {key!r} twice in {text!r}: give it once")
        is_enclosed = value.startswith("(") and value.endswith(")") and all(_depths(value)[:-1])
        options[key] = value[1:-1] if is_enclosed else value if key == PATH else convert(value)
    return name, options


def _check_limits(text: str) -> None:
    if len(text) > MAX_LENGTH:
        raise ValueError(f"got {text[:40]!r}... of {len(text):,} characters: expected at most {MAX_LENGTH:,}")
    if (count := len(re.findall(r"=[\s(]*\w+\s*:", text))) > MAX_NESTED:
        raise ValueError(f"got {text[:40]!r}... with {count} spec strings inside: expected at most {MAX_NESTED}")


def _depths(text: str) -> list[int]:
    """Return the number of open parentheses after each letter."""
    return list(accumulate((letter == "(") - (letter == ")") for letter in text))


def _is_balanced(text: str) -> bool:
    return text.count("(") == text.count(")") and min(_depths(text), default=0) >= 0


def _is_path(part: str) -> bool:
    return (match := OPTION.match(part)) is not None and match[1] == PATH


def split(tail: str, text: str) -> list[str]:
    """Split options at the commas outside parentheses and paths.

    Args:
        tail: the options of a spec string, without its name.
        text: the whole spec string, for the error message.

    Raises:
        ValueError: parentheses do not match.

    Example:
        >>> split("a=1,b=(c:d=2,e=3)", "")
        ['a=1', 'b=(c:d=2,e=3)']
    """
    # The parentheses in the name of a file need not match.
    depths = _depths(tail) if _is_balanced(tail) else [0] * len(tail)
    commas = [place for place, letter in enumerate(tail) if letter == "," and not depths[place]]
    parts: list[str] = []
    for before, end in zip([-1, *commas], [*commas, len(tail)], strict=True):
        piece = tail[before + 1 : end]
        if parts and _is_path(parts[-1]) and piece.strip() and not OPTION.match(piece):
            parts[-1] += f",{piece}"
        else:
            parts.append(piece)
    if not all(_is_path(part) or _is_balanced(part) for part in parts):
        raise ValueError(f"got {text!r}: expected matching parentheses")
    return parts


def label(name: str, **options: Any) -> str:
    """Return the spec string of a name with its options; options that are None are left out.

    Example:
        >>> label("ring_lattice", k=10, seed=None)
        'ring_lattice:k=10'
    """
    text = ",".join(
        f"{option}={str(value).lower() if isinstance(value, bool) else value}"
        for option, value in options.items()
        if value is not None
    )
    return f"{name}:{text}" if text else name


def with_option(text: str, **options: Any) -> str:
    """Return a spec string with further options.

    Example:
        >>> with_option("ring_lattice:k=10", weights="lazy")
        'ring_lattice:k=10,weights=lazy'
    """
    return text + ("," if ":" in text else ":") + label("", **options).removeprefix(":")


def convert(value: str) -> Option:
    """Convert the text of an option to a bool, int, finite float or str, whichever fits first.

    Example:
        >>> convert("True"), convert("1e3"), convert("nan")
        (True, 1000.0, 'nan')
    """
    if value.lower() in ("true", "false"):
        return value.lower() == "true"
    for kind in (int, float):
        try:
            number = kind(value)
        except ValueError:
            continue
        return number if isinstance(number, int) or math.isfinite(number) else value
    return value


def check_choice(what: str, name: str, choices: Collection[str], owner: str = "") -> None:
    """Check that a name is among the choices; the error suggests the nearest one.

    Args:
        what: what is chosen, for the error message, for example "graph".
        name: the name that was given.
        choices: the names that are known.
        owner: what has the choices, if it is not the only one of its kind, for example "graph 'ring'".

    Raises:
        ValueError: the name is unknown.
    """
    if name in choices:
        return
    nearest = difflib.get_close_matches(str(name), choices, n=1, cutoff=0.5)
    hint = f"; did you mean {nearest[0]!r}?" if nearest else ""
    place = f" of {owner}" if owner else ""
    raise ValueError(f"unknown {what} {name!r}{place}: expected one of {', '.join(sorted(choices))}{hint}")


def build(what: str, text: str, table: Mapping[str, Callable[..., Any]], **fixed: Any) -> Any:
    """Build the object that a spec string describes.

    Args:
        what: what is built, for error messages, for example "algorithm".
        text: the spec string.
        table: factories by name; the options of the spec string become keyword arguments.
        fixed: further keyword arguments of the factory, which the spec string may not give.

    Returns:
        What the factory returns.

    Raises:
        ValueError: the name or an option is unknown, or the factory refuses a value.
    """
    name, options = parse(text)
    check_choice(what, name, table)
    return make(what, text, table[name], name, options, **fixed)


def make(
    what: str,
    text: str,
    factory: Callable[..., Any],
    name: str,
    options: Mapping[str, Option],
    also: Collection[str] = (),
    **fixed: Any,
) -> Any:
    """Call a factory with the options of a spec string, after checking that it has them.

    Args:
        what: what is built, for error messages.
        text: the spec string, for error messages.
        factory: the function to call.
        name: the name in the spec string.
        options: keyword arguments from the spec string. "inf" becomes a float, unless its option takes text.
        also: options that the caller handles itself; error messages list them with those of the factory.
        fixed: further keyword arguments, which the spec string may not give.

    Returns:
        What the factory returns.

    Raises:
        ValueError: an option is unknown or missing, or the factory refuses a value.
    """
    parameters = {key: value for key, value in inspect.signature(factory).parameters.items() if key not in fixed}
    nested = ""
    for option in options:
        if not (parameters or also):
            raise ValueError(f"{what} {name!r} has no options, got {option!r}")
        try:
            check_choice("option", option, list(dict.fromkeys([*parameters, *also])), owner=f"{what} {name!r}")
        except ValueError as error:
            if PATH in options and PATH in parameters:
                raise ValueError(f"{error} (if the comma belongs to the path, write {name}:{PATH}=(PATH))") from None
            if nested:
                raise ValueError(f"{error} (if it belongs to the value of {nested}, write {nested}=(VALUE))") from None
            raise
        if ":" in str(options[option]):
            nested = option
    for option, parameter in parameters.items():
        if parameter.default is parameter.empty and option not in options:
            raise ValueError(f"{what} {name!r} needs the option {option}: give {name}:{option}=…")
    values = {option: _as_number(value, parameters[option]) for option, value in options.items()}
    try:
        built = factory(**fixed, **values)
    except (TypeError, ValueError) as error:
        # Most factories begin their message with their own name; it should not stand there twice.
        message = str(error)
        prefix = "" if message.startswith((f"{what} '{name}", f'{what} "{name}')) else f"{what} {text!r}: "
        raise ValueError(prefix + message) from error
    for option, value in values.items():
        # This comes last, since a factory that checks its options can also name their range.
        if isinstance(parameters[option].default, float) and str(value).lower().lstrip("+-") == "nan":
            raise ValueError(f"{what} {text!r}: got {option} = {value!r}, expected a number")
    return built


def _as_number(value: Option, parameter: inspect.Parameter) -> Option:
    """Return text such as "inf" as a float, unless the option is known to take text."""
    if not isinstance(value, str) or parameter.name == PATH:
        return value
    annotation = str(parameter.annotation)
    takes_text = isinstance(parameter.default, str) or re.search(r"\bstr\b", annotation)
    if takes_text and not re.search(r"\bfloat\b", annotation):
        return value
    with suppress(ValueError):
        if math.isinf(float(value)):
            return float(value)
    return value


def split_names(names: str | Sequence[str] | None) -> list[str]:
    """Return the names in a list or in a comma-separated string."""
    if isinstance(names, str | os.PathLike):
        return [name.strip() for name in str(names).split(",") if name.strip()]
    return [str(name) for name in names or ()]
