"""YAML that people write: each value keeps its text and its line, and what is wrong is told with both."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import yaml
from yaml.constructor import ConstructorError

from hvd_gossip.utils.text_files import open_text

__all__ = ["Scalar", "load", "parse_mapping", "read_mapping", "read_stored", "values_of"]

MAX_CHARACTERS = 1_000_000
MAX_VALUES = 50_000
"""Names and values of a file, where an alias counts as all that it stands for."""
MAX_DEPTH = 20
TAG = "tag:yaml.org,2002:"
SEPARATING_TABS = re.compile(r"\t[ \t]*(?=#)|(?:(?<=[:,])|(?<=[:,] ))\t[ \t]*")
"""Tabs before a comment, or behind a colon or comma: YAML allows them, but PyYAML does not."""


class Scalar(str):
    """A name or value as it was written: only its option knows whether `1.10` is a number or the name of a folder.

    Attributes:
        value: the number or truth value that it may mean, or else its text.
        line: where it stands, from 1.
        is_unfilled: whether it is a name with nothing behind it, not even `null`.
    """

    value: Any
    line: int
    is_unfilled = False


class Loader(yaml.SafeLoader):
    """A loader of dictionaries, lists, scalars and None, within limits and without names that are given twice."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self._count = self._depth = self._deepest = 0
        self._sizes: dict[yaml.Node | None, tuple[int, int]] = {}

    def scan_to_next_token(self) -> None:
        """Skip blanks, comments, and tabs that indent nothing."""
        super().scan_to_next_token()
        while tabs := SEPARATING_TABS.match(self.buffer, self.pointer):
            self.forward(len(tabs[0]))
            super().scan_to_next_token()

    def compose_node(self, parent: yaml.Node | None, index: Any) -> Any:
        """Return the next node; what aliases repeat counts for the limits each time."""
        event, count, deepest = self.peek_event(), self._count, self._deepest
        size, height = 1, 1
        if isinstance(event, yaml.AliasEvent) and event.anchor in self.anchors:
            # A node without a size yet contains itself.
            size, height = self._sizes.get(self.anchors[event.anchor], (1, MAX_DEPTH))
        self._count, self._deepest = count + size, self._depth + height
        if self._deepest > MAX_DEPTH:
            raise mistake(f"values are nested beyond the limit of {MAX_DEPTH} levels", event)
        if self._count > MAX_VALUES:
            raise mistake(f"the number of keys and values exceeds the limit of {MAX_VALUES:,}", event)
        self._depth += 1
        node = super().compose_node(parent, index)
        self._depth -= 1
        self._sizes[node] = self._count - count, self._deepest - self._depth
        self._deepest = max(deepest, self._deepest)
        return node

    def compose_mapping_node(self, anchor: Any) -> yaml.MappingNode:
        """Return a mapping, unless a name in it would silently replace another."""
        node, names = super().compose_mapping_node(anchor), set()
        for key, _ in node.value:
            if not isinstance(key, yaml.ScalarNode):
                raise mistake("expected a name before the colon; put text with brackets or braces in quotes", key)
            if key.value in names:
                raise mistake(f"{key.value!r} is given twice. Remove one of them", key)
            names.add(key.value)
            key.tag = f"{TAG}str" if key.tag == f"{TAG}null" else key.tag
        return node

    def flatten_mapping(self, node: yaml.MappingNode) -> None:
        """Merge what `<<` brings in, and mark the names with nothing behind them, which replace none of it."""
        super().flatten_mapping(node)
        unfilled = {key for key, value in node.value if value.tag == f"{TAG}null" and not value.value}
        filled = {key.value for key, _ in node.value if key not in unfilled}
        node.value = [(key, value) for key, value in node.value if key not in unfilled or key.value not in filled]
        for key in unfilled:
            if isinstance(name := self.construct_object(key), Scalar):
                name.is_unfilled = True

    def construct_written(self, node: yaml.ScalarNode) -> Scalar:
        """Return a scalar with its text."""
        scalar = Scalar(self.construct_scalar(node))
        scalar.value, scalar.line = str(scalar), node.start_mark.line + 1
        try:
            # To YAML 1.1, 010 is 8 and 10:00 is 600.
            if node.tag == f"{TAG}int" and re.fullmatch(r"[-+]?\d+", scalar):
                scalar.value = int(scalar)
            elif node.tag != f"{TAG}timestamp" and ":" not in scalar:
                scalar.value = yaml.SafeLoader.yaml_constructors[node.tag](self, node)
        except (ValueError, LookupError):
            pass  # It stays text, which an option that needs a number refuses by its name.
        return scalar


for _kind in ("str", "int", "float", "bool", "timestamp"):
    Loader.add_constructor(TAG + _kind, Loader.construct_written)


def mistake(problem: str, place: Any) -> yaml.YAMLError:
    """Return an error at a node or event."""
    return ConstructorError(None, None, problem, place.start_mark)


def load(text: str) -> Any:
    """Return the content of a YAML text.

    Raises:
        yaml.YAMLError: it is no YAML, gives a name twice, or is beyond the limits.

    Example:
        >>> load("run: 001"), values_of(load("seed: 010"))
        ({'run': '001'}, {'seed': 10})
    """
    if len(text) > MAX_CHARACTERS:
        raise yaml.YAMLError(f"it is longer than the limit of {MAX_CHARACTERS:,} characters")
    # Text that was copied from a page has no-break spaces where YAML needs blanks.
    text = re.sub(r"(?m)^[ \xa0]*(?:[\w.]+:[ \xa0]*|-[ \xa0]+)?", lambda start: start[0].replace("\xa0", " "), text)
    # PyYAML refuses tabs even at the end of a line.
    return yaml.load("\n".join(line.rstrip(" \t\xa0") for line in text.split("\n")), Loader)


def values_of(content: Any) -> Any:
    """Return loaded content with the value of each scalar; names stay text."""
    if isinstance(content, dict):
        return {str(name): values_of(value) for name, value in content.items()}
    if isinstance(content, list):
        return list(map(values_of, content))
    return content.value if isinstance(content, Scalar) else content


def parse_mapping(text: str, source: object) -> dict[Any, Any]:
    """Return the names and values in a YAML text; messages begin with `source`.

    Raises:
        ValueError: as for `load`, or it holds something else than names and values.
    """
    try:
        values = load(text)
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        line = f", line {mark.line + 1}" if mark else ""
        problem = str(error.problem or error.context)
        problem = f"{error.context}, {problem}" if problem.startswith("but ") else problem
        problem = "found a tab, but YAML only allows spaces here" if "'\\t'" in problem else problem
        if error.context == "while scanning an alias" or problem.startswith("found undefined alias"):
            problem = f"{problem}. YAML reads * as an alias, so put quotes around a value that begins with it."
        raise ValueError(f"{source}{line}: {problem}") from error
    except yaml.reader.ReaderError as error:
        number = next(n for n, line in enumerate(text.split("\n"), start=1) if chr(error.character) in line)
        raise ValueError(f"{source}, line {number} contains a non-text character. Save the file as UTF-8.") from error
    except yaml.YAMLError as error:
        raise ValueError(f"{source} cannot be read as YAML: {error}") from error
    if not isinstance(values, dict):
        content = {type(None): "is empty", list: "holds a list"}.get(type(values), "holds a single value")
        raise ValueError(f"{source} {content}. Expected one NAME: VALUE option per line.")
    return values


def read_mapping(path: Path) -> dict[Any, Any]:
    """Return the names and values in a YAML file.

    Raises:
        ValueError: the file cannot be read, or as for `parse_mapping`.
    """
    if not path.exists():
        raise ValueError(f"The file {path} does not exist. Check its name and the working directory.")
    if path.is_dir():
        raise ValueError(f"{path} is a folder, but a YAML file was expected.")
    try:
        with open_text(path) as file:
            text = file.read(MAX_CHARACTERS + 1)
    except (OSError, UnicodeError) as error:
        raise ValueError(f"{path} cannot be read as YAML: {error}") from error
    return parse_mapping(text, path)


def read_stored(path: Path) -> dict[str, Any]:
    """Return the names and typed values in a YAML file that this package has written."""
    return values_of(read_mapping(path))
