"""Options on their way from a command line or a YAML file, through jsonargparse, to dataclasses of plain values."""

from __future__ import annotations

import dataclasses
import difflib
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from numbers import Integral, Real
from types import UnionType
from typing import Any, Literal, NamedTuple, TypeVar, Union, get_args, get_origin, get_type_hints

import yaml
from jsonargparse import ArgumentError, ArgumentParser, Namespace, set_loader
from jsonargparse.typing import NonNegativeFloat, NonNegativeInt, OpenUnitInterval, PositiveFloat, PositiveInt

from hvd_gossip.utils import limits, yaml_files
from hvd_gossip.utils.yaml_files import Scalar, values_of

__all__ = [
    "Option",
    "Parser",
    "convert",
    "flatten",
    "load_argument",
    "option_types",
    "parse_values",
    "plain",
    "to_dataclass",
    "unknown_option",
]

Options = TypeVar("Options")
Rename = Callable[[str], str]
"""A function that returns the dotted name of the option that a given one stands for."""
EXPECTED: dict[Any, str] = {
    PositiveInt: "a positive integer",
    NonNegativeInt: "a non-negative integer",
    PositiveFloat: "a positive number",
    NonNegativeFloat: "a non-negative number",
    OpenUnitInterval: "a number between 0 and 1",
    bool: "true or false",
    int: "an integer",
    float: "a number",
    str: "a string",
    **{kind: f"an integer from {lowest} to {highest:,}" for kind, (lowest, highest) in limits.RANGES.items()},
}
"""The types of single values in words."""
SYNONYMS = {"learning_rate": "lr.base", "topology": "graph"}
"""What options are called in other libraries."""


def load_argument(text: str) -> Any:
    """Return what an argument may mean beside its text; `#12` is no comment, and only `null` is None."""
    try:
        content = yaml_files.load(text)
    except yaml.YAMLError:
        return text
    if isinstance(content, list | dict):
        # The parser converts the text of each item where its type needs a number.
        return plain(content)
    return text if content is None else values_of(content)


set_loader("hvd_gossip", load_argument, (yaml.YAMLError,))


class Option(NamedTuple):
    """What a parser was told of an option.

    Attributes:
        flags: its spellings; none for a positional argument.
        hint: the type of its value, or None where it has none.
        nargs: as in argparse, None for one value.
    """

    flags: Sequence[str]
    hint: Any = None
    nargs: Any = None


class Parser(ArgumentParser):
    """A parser that raises its errors, and leaves text as it was given.

    Attributes:
        options: by dotted name, to tell what is wrong with arguments that were refused.
        commands: the parsers of its subcommands, by name.
    """

    def __init__(self, **settings: Any) -> None:
        self.options: dict[str, Option] = {"help": Option(["-h", "--help"], nargs=0)}
        self.commands: dict[str, Parser] = {}
        super().__init__(**{"allow_abbrev": True, **settings, "exit_on_error": False, "parser_mode": "hvd_gossip"})

    def add_option(self, *flags: Any, **settings: Any) -> Any:
        """Add an option as `add_argument` does, and remember it."""
        action = self.add_argument(*flags, **settings)
        hint = Literal[action.choices] if action.choices else settings.get("type")
        self.options[action.dest] = Option(action.option_strings, hint, action.nargs)
        return action

    def add_dataclass(self, kind: type) -> None:
        """Add the fields of a dataclass that are no options yet."""
        types = option_types(kind)
        self.add_class_arguments(kind, None, skip={name for name in types if name in self.options})
        for name, hint in types.items():
            self.options.setdefault(name, Option([f"--{name}"], hint))
            if group := name.rpartition(".")[0]:
                self.options[group] = Option([f"--{group}"], dict)
            if get_origin(first := first_type(hint)) is list:
                # This spelling appends to the list.
                self.options[f"{name}+"] = Option([f"--{name}+"], get_args(first)[0] | hint)


def plain(value: Any) -> Any:
    """Return a copy with Python's own numbers and strings: a checkpoint that holds other types cannot be loaded.

    Example:
        >>> from jsonargparse.typing import PositiveFloat
        >>> type(plain([PositiveFloat(0.9)])[0])
        <class 'float'>
    """
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return dataclasses.replace(value, **{f.name: plain(getattr(value, f.name)) for f in dataclasses.fields(value)})
    if isinstance(value, Namespace):
        return Namespace(plain(dict(value.items())))
    if isinstance(value, dict):
        return {plain(name): plain(item) for name, item in value.items()}
    if isinstance(value, list):
        return list(map(plain, value))
    kinds: dict[type, type] = {bool: bool, str: str, Integral: int, Real: float}
    return next((own(value) for kind, own in kinds.items() if isinstance(value, kind)), value)


def to_dataclass(kind: type[Options], values: Mapping[str, Any] | Any) -> Options:
    """Build a dataclass of plain values from the entries that are its fields; None stands for the default.

    Args:
        kind: the dataclass.
        values: what jsonargparse returns for a parser with the arguments of the dataclass.

    Example:
        >>> Size = dataclasses.make_dataclass("Size", ["n"])
        >>> to_dataclass(Size, {"n": 4, "config": None})
        Size(n=4)
    """
    given = {field.name: values[field.name] for field in dataclasses.fields(kind)}  # type: ignore[arg-type]
    return kind(
        **{
            name: to_dataclass(type(value), vars(value)) if dataclasses.is_dataclass(value) else plain(value)
            for name, value in given.items()
            if value is not None
        }
    )


def option_types(kind: type) -> dict[str, Any]:
    """Return the types of a dataclass's options by their dotted names; a field that is a dataclass is a group of them.

    Example:
        >>> Size = dataclasses.make_dataclass("Size", [("n", int)])
        >>> option_types(dataclasses.make_dataclass("Job", [("name", str), ("size", Size)]))
        {'name': <class 'str'>, 'size.n': <class 'int'>}
    """
    types: dict[str, Any] = {}
    for name, hint in get_type_hints(kind).items():
        is_group = dataclasses.is_dataclass(hint)
        types |= {f"{name}.{key}": value for key, value in option_types(hint).items()} if is_group else {name: hint}
    return types


def flatten(values: Mapping[Any, Any], types: Mapping[str, Any], rename: Rename = str) -> dict[str, Any]:
    """Return dotted names and values of nested options, as they stand in a YAML file.

    Args:
        values: the nested options. Where an option is text, its value is what was written, as on the command line.
        types: what `option_types` returns.
        rename: applied to each dotted name.

    Raises:
        ValueError: an option is unknown or given twice, or a group has a value instead of options.

    Example:
        >>> flatten(yaml_files.load("{name: 1.10, size: {n: 4}}"), {"name": str, "size.n": int})
        {'name': '1.10', 'size.n': 4}
    """
    options = {}
    for name, value, line in entries(values, types, rename):
        if name in options:
            raise ValueError(f"{name!r} is given twice. Remove one of them{line}")
        options[name] = plain(value) if takes_text(types[name]) else values_of(value)
    return options


def entries(
    values: Mapping[Any, Any], types: Mapping[str, Any], rename: Rename, group: str = ""
) -> Iterator[tuple[str, Any, str]]:
    """Yield the dotted name of each option that is filled in, its value, and its line as the end of a message."""
    for key, value in values.items():
        name, line = rename(f"{group}{key}"), f" (line {key.line})" if isinstance(key, Scalar) else ""
        members = [known for known in types if known.startswith(f"{name}.")]
        if name in types:
            if not (isinstance(key, Scalar) and key.is_unfilled):
                yield name, value, line
        elif "=" in name and value is None:
            # Within braces, YAML ends a value at a comma, and reads the rest of a spec string as a key.
            raise ValueError(f"unknown option {name!r}{line}. Write name: value, and quote a value that has commas.")
        elif not members:
            raise ValueError(unknown_option(name, types) + line)
        elif isinstance(value, Mapping):
            yield from entries(value, types, rename, f"{name}.")
        elif value is not None:
            examples = " or ".join(members[:2])
            raise ValueError(f"{name} is a group of options and cannot be set to {value}. Use {examples}, …{line}")


def takes_text(hint: Any) -> bool:
    """Return whether the values of a type, or its items, may be text."""
    return hint is str or get_origin(hint) is Literal or any(map(takes_text, get_args(hint)))


def parse_values(kind: type, values: Mapping[Any, Any], rename: Rename = str) -> dict[str, Any]:
    """Check nested options, as they stand in a YAML file, against their types.

    Args:
        kind: the dataclass of the options.
        values: the nested options.
        rename: applied to each dotted name.

    Returns:
        The dotted names that are filled in, with plain values; None for `null`, which means the default.

    Raises:
        ValueError: as for `flatten`, or a value does not fit.
    """
    types = option_types(kind)
    options = flatten(values, types, rename)
    for name, _, line in entries(values, types, rename):
        if options[name] is not None:
            try:
                options[name] = convert(name, types[name], options[name])
            except ValueError as error:
                raise ValueError(f"{error}{line}") from error
    return options


def convert(name: str, hint: Any, value: Any) -> Any:
    """Return a value, or its text, as a plain value of an option's type.

    Raises:
        ValueError: it does not fit; names the option, the value or its first wrong item, and what fits.

    Example:
        >>> convert("epochs", PositiveInt | None, "many")
        Traceback (most recent call last):
        ValueError: epochs must be a positive integer, but got many
    """
    parser = Parser()
    parser.add_argument("--value", type=hint)
    value = "null" if value is None else value
    with suppress(ArgumentError, TypeError, OverflowError):
        return plain(parser.parse_object({"value": value})["value"])
    hint, items = first_type(hint), load_argument(value) if isinstance(value, str) else value
    if get_origin(hint) is list and isinstance(items, list):
        for item in items:
            convert(name, get_args(hint)[0], item)
    raise ValueError(f"{name} must be {describe_type(hint, str(value))}, but got {value}")


def first_type(hint: Any) -> Any:
    """Return a type, or the first one of a union."""
    return get_args(hint)[0] if get_origin(hint) in (Union, UnionType) else hint


def describe_type(hint: Any, given: str) -> str:
    """Return a type in words; for a list with an example that is made of the text that was given."""
    if get_origin(hint) is Literal:
        return f"one of {', '.join(get_args(hint))}"
    if get_origin(hint) is list:
        # Commas without a blank may be those of a spec string.
        items = re.split(r"[,;]?\s+" if "=" in given else r"[,;\s]+", given.strip("[]() ,;"))
        example = ", ".join(f'"{item}"' if "," in item else item for item in items)
        return f"a list, for example [{example}]"
    return EXPECTED.get(hint, str(hint))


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
    return f"unknown option {name!r}. {advice or 'Expected one of ' + ', '.join(names)}"
