"""Options on their way from a command line or a YAML file, through jsonargparse, to dataclasses of plain values."""

from __future__ import annotations

import argparse
import dataclasses
import difflib
import json
import math
import re
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import cache
from numbers import Integral, Real
from pathlib import Path
from types import UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints

import yaml
from jsonargparse import ArgumentError, ArgumentParser, Namespace, set_dumper, set_loader
from jsonargparse.typing import NonNegativeFloat, NonNegativeInt, OpenUnitInterval, PositiveFloat, PositiveInt

from hvd_gossip.utils import limits
from hvd_gossip.utils.yaml_files import TextLoader, parse_mapping, read_mapping

__all__ = ["Parser", "flatten", "load_argument", "option_types", "parse_values", "plain", "to_dataclass"]

Rename = Callable[[str], str]
"""A function that returns the dotted name of the option that a given one stands for."""
MAX_ITEMS = 1_000
"""Items of a list in a command's option. jsonargparse copies the whole list for each of them."""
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
YAML_WORDS = {**yaml.SafeLoader.bool_values, ".inf": math.inf}
SYNONYMS = {"learning_rate": "lr.base", "topology": "graph"}
"""What options are called in other libraries."""
MODEL_SIZES = {"parameters", "clock.parameters"}
"""Options that take a size as models are named, such as 124M or 7B."""
EXPONENTS = {"k": "e3", "m": "e6", "b": "e9", "g": "e9", "t": "e12"}


def load_argument(text: str) -> Any:
    """Return the list or mapping in brackets that an argument holds, with its items as text, or else the argument."""
    if text.lstrip().startswith(("[", "{")):
        with suppress(yaml.YAMLError):
            return yaml.load(text, TextLoader)
    return text


def load_value(text: str) -> Any:
    """Like `load_argument`, but with YAML's words for values. jsonargparse keeps the text for a string."""
    return YAML_WORDS.get(text.lower(), load_argument(text))


set_loader("hvd_gossip", load_value)
set_dumper("hvd_gossip", lambda value: yaml.safe_dump(value, sort_keys=False, allow_unicode=True))


class Parser(ArgumentParser):
    """A parser that leaves text as it was given, and raises a ValueError of one line for a mistake.

    Attributes:
        types: The type of each option that keeps a single value, by its dotted name.
        given: The name and the text of each argument that it has read, in their order.
        commands: The parsers of its subcommands, by name.
    """

    def __init__(self, **settings: Any) -> None:
        self.types: dict[str, Any] = {}
        self.given: list[tuple[str, str]] = []
        self.commands: dict[str, Parser] = {}
        super().__init__(**settings, allow_abbrev=True, exit_on_error=False, parser_mode="hvd_gossip")

    def add_option(self, *flags: Any, **settings: Any) -> Any:
        """Add an option as `add_argument` does, and remember its type."""
        action = self.add_argument(*flags, **settings)
        if "type" in settings and "action" not in settings:
            self.types[action.dest] = settings["type"]
        return action

    def add_dataclass(self, kind: type) -> None:
        """Add the fields of a dataclass that are no options yet."""
        types = option_types(kind)
        self.add_class_arguments(kind, None, skip={*(types.keys() & self.types.keys())})
        self.types = types | self.types

    def parse_args(self, *arguments: Any, **settings: Any) -> Any:
        """Parse a command line."""
        self.given = []
        try:
            return super().parse_args(*arguments, **settings)
        except (ArgumentError, OverflowError) as error:
            raise ValueError(self.explain(error)) from error

    def _get_values(self, action: argparse.Action, words: list[str]) -> Any:
        """Record an argument. argparse calls this just before the action of its option."""
        self.given.append((action.dest, " ".join(words)))
        if action.dest in self.types and words:
            check_length(action.dest, load_argument(words[0]), MAX_ITEMS)
            if takes_numbers(self.types[action.dest]):
                # jsonargparse refuses leading zeros, which `seq -w` writes.
                words = [re.sub(r"(?<![\w.])0+(?=\d)", "", word) for word in words]
            if action.dest in MODEL_SIZES and (size := re.fullmatch(r"([\d.]+)([kmbgt])", words[0].lower())):
                words = [size[1] + EXPONENTS[size[2]]]
        elif any(name.startswith(f"{action.dest}.") for name in self.types):
            # jsonargparse would take the file in `--lr FILE` for the name of a class.
            values = self.read_options(words[0], action.dest)
            return json.dumps({name.partition(".")[2]: value for name, value in values.items()}, ensure_ascii=False)
        return super()._get_values(action, words)

    def read_options(self, text: str, group: str = "", rename: Rename = str) -> dict[str, Any]:
        """Return dotted names and values of the options in a YAML file, or in a mapping in braces.

        Args:
            text: The name of the file, or the mapping.
            group: The group that the options belong to, if any.
            rename: Applied to each dotted name.
        """
        is_inline = text.startswith("{") and text.endswith("}")
        source = f"--{group or 'config'}" if is_inline else text
        if group and not is_inline and not Path(text).exists():
            raise ValueError(not_an_option(group, text, [f"--{name}" for name in self.types if name.startswith(group)]))
        content = parse_mapping(text, source) if is_inline else read_mapping(Path(text))
        try:
            values = parse_values(self.types, {group: content} if group else content, rename)
        except ValueError as error:
            raise ValueError(f"{source}: {error}") from error
        return {name: self.get_default(name) if value is None else value for name, value in values.items()}

    def explain(self, error: Exception) -> str:
        """Return a message in place of jsonargparse's, which lists Python types over several lines."""
        message = str(error)
        advice = f"See {self.prog.replace(' [options]', '')} --help."
        if isinstance(error, OverflowError) or message.startswith("Parser key"):
            name, text = self.given[-1]
            return mismatch(name, self.types[name], text) if name in self.types else message
        if match := re.match(r"argument \S*--(\S+): expected one argument", message):
            example = f", for example --{match[1]} true" * (first_type(self.types.get(match[1])) is bool)
            return f"The option --{match[1]} needs a value{example}. {advice}"
        if match := re.match(r"(?i)unrecognized arguments:.*? (--?[^\s=]+)", message):
            if match[1] == "-n":
                return "This command has no option -n. Put mpirun -n N or hvd-gossip launch -n N in front of it."
            return unknown_option(match[1], self._option_string_actions, advice)
        if match := re.search(r"required: (\w+)\.(\w+)", message):
            return f"The {match[2]} argument is missing. See hvd-gossip {match[1]} --help."
        return f"{message.rstrip('.')}. {advice}"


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


def to_dataclass[Options](kind: type[Options], values: Mapping[str, Any] | Any) -> Options:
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


def flatten(values: Mapping[str, Any], names: Collection[str], rename: Rename = str, group: str = "") -> dict[str, Any]:
    """Return dotted names and values of nested options. A key without a value is left out.

    Args:
        values: The nested options, as they stand in a YAML file.
        names: The dotted names of all options.
        rename: Applied to each dotted name.
        group: What precedes each key.

    Raises:
        ValueError: An option is unknown or given twice, or a group has a value instead of options.

    Example:
        >>> flatten({"name": "a", "size": {"n": 4}}, ["name", "size.n"])
        {'name': 'a', 'size.n': 4}
    """
    options: dict[str, Any] = {}
    for key, value in values.items():
        name = rename(f"{group}{key}")
        if name in names:
            found = {} if value == {} else {name: value}
        elif "=" in name and not value:
            # Within braces, YAML ends a value at a comma, and reads the rest of a spec string as a key.
            raise ValueError(f"unknown option {name!r}. Write name: value, and quote a value that has commas.")
        elif not (members := [known for known in names if known.startswith(f"{name}.")]):
            raise ValueError(unknown_option(name, names))
        elif isinstance(value, Mapping | None):
            found = flatten(value or {}, names, rename, f"{name}.")
        else:
            raise ValueError(not_an_option(name, value, members))
        if twice := sorted(options.keys() & found.keys()):
            raise ValueError(f"{twice[0]!r} is given twice. Remove one of them.")
        options |= found
    return options


def parse_values(
    types: Mapping[str, Any], values: Mapping[str, Any], rename: Rename = str, max_items: int = MAX_ITEMS
) -> dict[str, Any]:
    """Return dotted names and plain values of the nested options in a YAML file. None stands for the default.

    Args:
        types: What `option_types` returns.
        values: The nested options, as text.
        rename: Applied to each dotted name.
        max_items: The length of the longest list.

    Raises:
        ValueError: As for `flatten`, or a value does not fit.

    Example:
        >>> parse_values({"run": str, "seeds": list[int]}, {"run": "010", "seeds": ["010"]})
        {'run': '010', 'seeds': [10]}
    """
    options = flatten(values, types, rename)
    for name, value in options.items():
        hint = types[name]
        items = load_argument(value) if isinstance(value, str) else value
        if get_origin(first_type(hint)) is list and isinstance(items, list):
            check_length(name, items, max_items)
            # One by one, because jsonargparse takes quadratic time for a list.
            options[name] = [convert(name, get_args(first_type(hint))[0], item) for item in items]
        elif value is not None:
            options[name] = convert(name, hint, value)
    return options


def check_length(name: str, value: Any, limit: int) -> None:
    """Check that a value is no list of more items than the limit."""
    if isinstance(value, list) and len(value) > limit:
        raise ValueError(f"{name} has {len(value):,} items, more than the limit of {limit:,}.")


def convert(name: str, hint: Any, value: Any) -> Any:
    """Return the text of a single value as a plain value of its type. `3.0` counts as an integer."""
    for text in (value, value.removesuffix(".0")) if isinstance(value, str) else ():
        with suppress(ValueError):
            return plain(parser_of(hint).parse_args([f"--value={text}"]).value)
    raise ValueError(mismatch(name, hint, value))


@cache
def parser_of(hint: Any) -> Parser:
    """Return a parser with the single option --value."""
    parser = Parser()
    parser.add_option("--value", type=hint)
    return parser


def mismatch(name: str, hint: Any, value: Any) -> str:
    """Return the message for a value that does not fit its type."""
    return f"{name} must be {describe_type(hint)}, but got {str(value)[:200]}"


def not_an_option(group: str, value: Any, members: list[str]) -> str:
    """Return the message for a single value that was given to a group of options."""
    return f"{group} is a group of options and cannot be set to {value}. Use {' or '.join(members[:2])}, …"


def first_type(hint: Any) -> Any:
    """Return a type, or the first one of a union."""
    return get_args(hint)[0] if get_origin(hint) in (Union, UnionType) else hint


def takes_numbers(hint: Any) -> bool:
    """Return whether an option is a number or a list of them."""
    kind = first_type(hint)
    if get_origin(kind) is list:
        return takes_numbers(get_args(kind)[0])
    return isinstance(kind, type) and issubclass(kind, int | float)


def describe_type(hint: Any) -> str:
    """Return a type in words."""
    hint = first_type(hint)
    if get_origin(hint) is Literal:
        return f"one of {', '.join(map(str, get_args(hint)))}"
    if get_origin(hint) is list:
        return f"a list such as [A, B], in which each item is {describe_type(get_args(hint)[0])}"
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
