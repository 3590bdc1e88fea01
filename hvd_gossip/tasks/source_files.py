"""Checksums of a task file and of the user's modules that it imports, by which a run notices an edit."""

from __future__ import annotations

import ast
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from hvd_gossip.tasks.user_module import import_root
from hvd_gossip.utils.files import digest

__all__ = ["SourceDigests", "changed_files", "describe_nodes", "imported_files", "source_digests"]

DOCUMENTED = (ast.Module, ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)


class SourceDigests(dict[str, str]):
    """A checksum of the code in each file, by its path relative to the task file.

    Attributes:
        sources: the content of each file.
    """

    def __init__(self) -> None:
        super().__init__()
        self.sources: dict[str, bytes] = {}


def source_digests(task: Path) -> SourceDigests:
    """Return the checksums of a task file and of the modules that it imports from its folder or package.

    Comments, docstrings, formatting and the version of Python do not count. No code is run.
    """
    task = task.expanduser().resolve()
    folders = [import_root(task), task.parent]
    digests = SourceDigests()
    pending = [task]
    while pending:
        path = pending.pop()
        if (name := os.path.relpath(path, task.parent)) in digests:
            continue
        source = path.read_bytes()
        digests.sources[name] = source
        try:
            tree = ast.parse(source)
        except SyntaxError, ValueError:
            digests[name] = digest(source)
            continue
        digests[name] = digest("\n".join(describe_nodes(tree)).encode())
        pending += imported_files(tree, path, folders)
    return digests


def describe_nodes(tree: ast.AST) -> Iterator[str]:
    """Yield a line for each node and each field of a syntax tree, the same ones in every version of Python."""
    pending: list[object] = [tree]
    while pending:
        node = pending.pop()
        if not isinstance(node, ast.AST):
            # Python limits the length of decimal numbers.
            yield hex(node) if type(node) is int else ascii(node)
            continue
        fields = fields_of(node)
        yield " ".join([type(node).__name__, *(f"{name}={len(items)}" for name, items in fields.items())])
        for items in fields.values():
            pending += items


def fields_of(node: ast.AST) -> dict[str, list[Any]]:
    """Return the fields of a node as lists. Empty ones are left out, since new versions of Python add such fields."""
    fields = {
        name: value if isinstance(value, list) else [value]
        for name, value in ast.iter_fields(node)
        if value is not None
    }
    # This is the prefix of u"text".
    fields.pop("kind", None)
    if isinstance(node, DOCUMENTED) and ast.get_docstring(node) is not None:
        fields["body"] = node.body[1:]
    if isinstance(node, ast.JoinedStr):
        fields["values"] = joined_pieces(node.values)
    return {name: fields[name] for name in sorted(fields) if fields[name]}


def joined_pieces(values: list[ast.expr]) -> list[object]:
    """Return the fields of an f-string and the texts between them, which versions of Python split differently."""
    pieces: list[Any] = [""]
    for value in values:
        if isinstance(value, ast.Constant):
            pieces[-1] += value.value
        else:
            pieces += [value, ""]
    return pieces


def imported_files(tree: ast.AST, path: Path, folders: list[Path]) -> Iterator[Path]:
    """Yield the files in these folders that the import statements of a module refer to."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield from files_of(alias.name.split("."), folders)
        elif isinstance(node, ast.ImportFrom):
            package = node.module.split(".") if node.module else []
            searched = list(path.parents[node.level - 1 : node.level]) if node.level else folders
            for alias in node.names:
                yield from files_of([*package, alias.name], searched)


def files_of(names: list[str], folders: list[Path]) -> Iterator[Path]:
    """Yield the files of a dotted name and of the packages above it."""
    for folder in folders:
        for length in range(1, len(names) + 1):
            module = folder.joinpath(*names[:length])
            yield from filter(Path.is_file, (module.with_suffix(".py"), module / "__init__.py"))


def changed_files(before: Mapping[str, str], now: Mapping[str, str]) -> list[str]:
    """Return the files that differ between two results of `source_digests`."""
    return [name for name in sorted({*before, *now}) if before.get(name) != now.get(name)]
