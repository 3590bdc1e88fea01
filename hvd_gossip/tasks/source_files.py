"""Checksums of a task file and of the user's modules that it imports, by which a run notices an edit."""

from __future__ import annotations

import ast
import os
from collections.abc import Iterator, Mapping
from pathlib import Path

from hvd_gossip.tasks.user_module import import_root
from hvd_gossip.utils.files import digest

__all__ = ["changed_files", "source_digests"]


def source_digests(task: Path) -> dict[str, str]:
    """Return a checksum of the code in each file, by its path relative to the task file. No code is run.

    Comments, docstrings and formatting do not count. Imports are followed within the task file's folder or package.
    """
    task = task.expanduser().resolve()
    folders = [import_root(task), task.parent]
    digests: dict[Path, str] = {}
    pending = [task]
    while pending:
        if (path := pending.pop()) in digests:
            continue
        source = path.read_bytes()
        try:
            tree = ast.parse(source)
        except (SyntaxError, ValueError):
            digests[path] = digest(source)
            continue
        digests[path] = digest(ast.unparse(without_docstrings(tree)).encode(errors="replace"))
        pending += imported_files(tree, path, folders)
    return {os.path.relpath(path, task.parent): digests[path] for path in sorted(digests)}


def without_docstrings(tree: ast.Module) -> ast.Module:
    """Remove the docstrings from a module, and return it."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef) and ast.get_docstring(node) is not None:
            del node.body[0]
    return tree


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
    return [name for name in {**before, **now} if before.get(name) != now.get(name)]
