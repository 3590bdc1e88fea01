"""Options on their way from a command line or a YAML file, through jsonargparse, to dataclasses of plain values."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Mapping
from numbers import Integral, Real
from typing import Any, Literal, TypeVar, get_args, get_origin, get_type_hints

import yaml
from jsonargparse import ArgumentError, ArgumentParser, Namespace, set_loader

from hvd_gossip.utils import yaml_files
from hvd_gossip.utils.parser_errors import explain, unknown_option
from hvd_gossip.utils.yaml_files import Scalar, values_of

__all__ = ["Parser", "flatten", "option_types", "parse_values", "plain", "to_dataclass"]

Options = TypeVar("Options")
Rename = Callable[[str], str]
"""A function that returns the dotted name of the option that a given one stands for."""


def load_argument(text: str) -> Any:
    """Return what an argument may mean beside its text; `#12` is no comment, and only `null` is None."""
    content = yaml_files.load(text)
    if isinstance(content, list | dict):
        # The parser converts the text of each item where its type needs a number.
        return plain(content)
    return text if content is None else values_of(content)


set_loader("hvd_gossip", load_argument, (yaml.YAMLError,))


class Parser(ArgumentParser):
    """A parser that raises its errors, and leaves text as it was given."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**{**settings, "exit_on_error": False, "parser_mode": "hvd_gossip"})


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
            raise ValueError(f"{name!r} is given twice: keep one of the two{line}")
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
        elif not members:
            raise ValueError(unknown_option(name, types) + line)
        elif isinstance(value, Mapping):
            yield from entries(value, types, rename, f"{name}.")
        elif value is not None:
            examples = " or ".join(members[:2])
            raise ValueError(f"got {value} for {name}, which is a group of options: give {examples}, …{line}")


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
            parser = Parser()
            parser.add_argument(f"--{name}", type=types[name])
            try:
                options[name] = plain(parser.parse_object({name: options[name]})[name])
            except (ArgumentError, TypeError, OverflowError) as error:
                raise ValueError(explain(str(error)) + line) from error
    return options
