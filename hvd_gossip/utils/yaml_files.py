"""YAML files of options, read within limits and without duplicate keys."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import yaml
from yaml.constructor import ConstructorError

from hvd_gossip.utils.text_files import open_text

__all__ = ["TextLoader", "parse_mapping", "read_mapping", "read_stored"]

MAX_CHARACTERS = 1_000_000
MAX_VALUES = 50_000
"""Keys and values of a file, where an alias counts as all that it stands for."""
MAX_DEPTH = 20
TAG = "tag:yaml.org,2002:"
SEPARATING_TABS = re.compile(r"\t[ \t]*(?=#|\n|\0)|(?:(?<=[:,])|(?<=[:,] ))\t[ \t]*")
"""Tabs before a comment or the end of a line, or behind a colon or comma. YAML allows them, but PyYAML does not."""
BLANKS = re.compile(r"(?m)^[ \xa0]*(?:[\w.]+:[ \xa0]*|-[ \xa0]+)?|(?<!\xa0)\xa0+$")
"""Where text that was copied from a web page has no-break spaces in place of YAML's spaces."""


class Loader(yaml.SafeLoader):
    """PyYAML's safe loader, with limits and an error on duplicate keys."""

    def __init__(self, text: str) -> None:
        super().__init__(BLANKS.sub(lambda match: match[0].replace("\xa0", " "), text))
        self.count = 0
        self.depth = 0

    def scan_to_next_token(self) -> None:
        """Also skip tabs that indent nothing."""
        super().scan_to_next_token()
        while tabs := SEPARATING_TABS.match(self.buffer, self.pointer):
            self.forward(len(tabs[0]))
            super().scan_to_next_token()

    def compose_node(self, parent: yaml.Node | None, index: Any) -> Any:
        """Stop reading as soon as the text is beyond a limit."""
        self.count += 1
        self.depth += 1
        check_limits(self.count, self.depth, self.peek_event())
        node = super().compose_node(parent, index)
        self.depth -= 1
        return node

    def construct_document(self, node: yaml.Node) -> Any:
        """Check the keys, and the limits with all aliases expanded."""
        nodes = [(node, 1)]
        for item, depth in nodes:
            check_limits(len(nodes), depth, item)
            if isinstance(item, yaml.MappingNode):
                check_keys([key for key, _ in item.value])
                nodes += [(child, depth + 1) for pair in item.value for child in pair]
            elif isinstance(item, yaml.SequenceNode):
                nodes += [(child, depth + 1) for child in item.value]
        return super().construct_document(node)


class TextLoader(Loader):
    """A loader that leaves values as text, since only an option knows whether `1.10` is a number or a folder.

    `null` becomes None, and a key without a value gets an empty mapping.

    Example:
        >>> yaml.load("{run: 001, seed: null, lr: }", TextLoader)
        {'run': '001', 'seed': None, 'lr': {}}
    """

    def flatten_mapping(self, node: yaml.MappingNode) -> None:
        """Let a key without a value replace nothing that `<<` brings in."""
        super().flatten_mapping(node)
        filled = {key.value for key, value in node.value if value.value != ""}
        node.value = [(key, value) for key, value in node.value if value.value != "" or key.value not in filled]


def construct_text(loader: Loader, node: Any) -> Any:
    """Return a scalar as it was written."""
    return loader.construct_scalar(node)


Loader.add_constructor(f"{TAG}timestamp", construct_text)
TextLoader.add_constructor(f"{TAG}null", lambda _, node: None if node.value else {})
for _kind in ("int", "float", "bool"):
    TextLoader.add_constructor(TAG + _kind, construct_text)


def check_limits(count: int, depth: int, place: Any) -> None:
    """Check the number of nodes so far, and the depth of a node or event."""
    if depth > MAX_DEPTH:
        raise mistake(f"values are nested beyond the limit of {MAX_DEPTH} levels", place)
    if count > MAX_VALUES:
        raise mistake(f"the number of keys and values exceeds the limit of {MAX_VALUES:,}", place)


def check_keys(keys: list[yaml.Node]) -> None:
    """Check that the keys of a mapping are distinct names, and mark them as text."""
    names = set()
    for key in keys:
        if not isinstance(key, yaml.ScalarNode):
            raise mistake("expected a name before the colon; put text with brackets or braces in quotes", key)
        if key.value in names:
            raise mistake(f"{key.value!r} is given twice. Remove one of them", key)
        names.add(key.value)
        if key.tag == f"{TAG}null":
            key.tag = f"{TAG}str"


def mistake(problem: str, place: Any) -> yaml.YAMLError:
    """Return an error at a node or event."""
    return ConstructorError(None, None, problem, place.start_mark)


def parse_mapping(text: str, source: object, loader: type[Loader] = TextLoader) -> dict[str, Any]:
    """Return the keys and values in a YAML text.

    Raises:
        ValueError: The text is no valid YAML mapping, or is beyond the limits. The message begins with `source`.
    """
    if len(text) > MAX_CHARACTERS:
        raise ValueError(f"{source} is longer than the limit of {MAX_CHARACTERS:,} characters.")
    try:
        values = yaml.load(text, loader)
    except yaml.MarkedYAMLError as error:
        problem = str(error.problem)
        if problem.startswith("but ") or error.context == "while scanning an alias":
            problem = f"{error.context}, {problem}"
        if "'\\t'" in problem:
            problem = "found a tab, but YAML only allows spaces here"
        if re.search("(an|undefined) alias", problem):
            problem += ". YAML reads * as an alias, so put quotes around a value that begins with it."
        assert error.problem_mark
        raise ValueError(f"{source}, line {error.problem_mark.line + 1}: {problem}") from error
    except yaml.reader.ReaderError as error:
        line = text.count("\n", 0, error.position) + 1
        raise ValueError(f"{source}, line {line} contains a non-text character. Save the file as UTF-8.") from error
    if not isinstance(values, dict):
        content = {type(None): "is empty", list: "holds a list"}.get(type(values), "holds a single value")
        raise ValueError(f"{source} {content}. Expected one NAME: VALUE option per line.")
    return values


def read_mapping(path: Path, loader: type[Loader] = TextLoader) -> dict[str, Any]:
    """Return the keys and values in a YAML file, by default as text.

    Raises:
        ValueError: The file cannot be read, or as for `parse_mapping`.
    """
    with open_text(path) as file:
        text = file.read(MAX_CHARACTERS + 1)
    return parse_mapping(text, path, loader)


def read_stored(path: Path) -> dict[str, Any]:
    """Return the keys and typed values in a YAML file that this package has written."""
    return read_mapping(path, Loader)
