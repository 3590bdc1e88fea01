"""The part of an extension that an implementation uses, found without running any code.

The unit is a statement at the top level of a file. An implementation uses the statements that register the names in its
options, the statements that act on other packages, and all that these refer to. If in doubt, a statement counts.
"""

from __future__ import annotations

import ast
import copy
import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from hvd_gossip.tasks.source_files import SourceDigests, describe_nodes, imported_files
from hvd_gossip.tasks.user_module import import_root
from hvd_gossip.train.extension import TABLES
from hvd_gossip.utils.files import digest

__all__ = ["used_code"]

TABLE_NAMES = ("ALGORITHMS", "GRAPHS", "COMPRESSORS")
BUILT_IN = {kind: set(table) for kind, table in TABLES.items()}
DYNAMIC = {"globals", "eval", "exec", "__import__", "importlib"}
"""Code with these names can reach anything."""
WORD = re.compile(r"[^\s:=,()]+")


class Statement(NamedTuple):
    """A statement at the top level of a file."""

    file: Path
    node: ast.stmt


def used_code(extension: Path, files: SourceDigests, specs: Iterable[str]) -> str:
    """Return a checksum of the code that runs with certain spec strings depend on.

    Args:
        extension: The resolved path of the extension.
        files: Its `source_digests`.
        specs: The spec strings of the algorithm, the graph and the compressor.
    """
    try:
        code = Code(extension, files)
    except SyntaxError, ValueError:
        return digest("".join(sorted(files.values())).encode())
    used = code.used_by({word for spec in specs for word in WORD.findall(spec)})
    texts = [
        "\n".join(line for node in nodes if Statement(file, node) in used for line in describe_nodes(node))
        for file, nodes in code.nodes.items()
    ]
    return digest("\n\n".join(sorted(filter(None, texts))).encode())


class Code:
    """The statements of an extension and of the modules that it imports from its folder or package."""

    def __init__(self, extension: Path, files: SourceDigests) -> None:
        self.folders = [import_root(extension), extension.parent]
        self.nodes = {
            Path(os.path.normpath(extension.parent / name)): list(top_level(ast.parse(source)))
            for name, source in files.sources.items()
        }
        self.statements = [Statement(file, node) for file, nodes in self.nodes.items() for node in nodes]
        self.registrations: dict[str, list[Statement]] = {}
        self.definitions: dict[tuple[Path, str], list[Statement]] = {}
        for statement in self.statements:
            if name := registered_name(statement.node):
                self.registrations.setdefault(name, []).append(statement)
            for name in defined_names(statement.node):
                self.definitions.setdefault((statement.file, name), []).append(statement)

    def used_by(self, words: set[str]) -> set[Statement]:
        """Return the statements that runs depend on, given the words of their spec strings."""
        pending = [statement for statement in self.statements if self.acts_elsewhere(statement)]
        if words & (self.registrations.keys() | loaded_names()):
            pending += [statement for statement in self.statements if is_action(statement.node)]
            pending += self.registered_as(words)
        used: set[Statement] = set()
        while pending:
            statement = pending.pop()
            if statement not in used:
                used.add(statement)
                pending += self.referred_to(statement)
        return used

    def registered_as(self, words: set[str]) -> list[Statement]:
        """Return the statements that register any of some words; all of them if a name is computed."""
        if (words & loaded_names()) - self.registrations.keys():
            return self.statements
        return [statement for word in words for statement in self.registrations.get(word, [])]

    def acts_elsewhere(self, statement: Statement) -> bool:
        """Return whether a statement calls or changes another package, as `torch.set_default_dtype(...)` does."""
        if any(is_table(node) for node in ast.walk(statement.node)):
            return False
        for subject in subjects(statement.node):
            for file, node in self.definitions.get((statement.file, subject), []):
                if isinstance(node, ast.Import | ast.ImportFrom) and not self.files_of(file, node):
                    return True
        return False

    def referred_to(self, statement: Statement) -> Iterator[Statement]:
        """Yield the statements that a statement needs."""
        file = statement.file
        docstrings = {node.value for node in ast.walk(statement.node) if isinstance(node, ast.Expr)}
        for node in ast.walk(statement.node):
            if isinstance(node, ast.Name) and node.id in DYNAMIC:
                yield from self.statements
            elif isinstance(node, ast.Name):
                yield from self.definitions.get((file, node.id), [])
                yield from self.definitions.get((file, "*"), [])
            elif isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in docstrings:
                # A method may build another one by its name.
                yield from self.registered_as(set(WORD.findall(node.value)))
            elif isinstance(node, ast.Import | ast.ImportFrom):
                yield from self.imported_by(file, node)

    def imported_by(self, file: Path, node: ast.Import | ast.ImportFrom) -> Iterator[Statement]:
        """Yield the definitions of the names that an import takes from the user's modules, or else these modules."""
        names = [alias.name for alias in node.names] if isinstance(node, ast.ImportFrom) else ["*"]
        for other in self.files_of(file, node):
            for name in names:
                if name != "*" and (other, name) in self.definitions:
                    yield from self.definitions[other, name]
                else:
                    yield from (Statement(other, each) for each in self.nodes.get(other, []))

    def files_of(self, file: Path, node: ast.stmt) -> list[Path]:
        """Return the user's files that an import refers to."""
        return list(imported_files(node, file, self.folders))


def loaded_names() -> set[str]:
    """Return the names that extensions have registered in this process."""
    return {name for kind, table in TABLES.items() for name in table.keys() - BUILT_IN[kind]}


def top_level(tree: ast.Module) -> Iterator[ast.stmt]:
    """Yield the statements of a module that run when it is imported, with a separate import for each name."""
    for node in tree.body:
        if isinstance(node, ast.Import | ast.ImportFrom):
            for alias in node.names:
                single = copy.copy(node)
                single.names = [alias]
                yield single
        elif isinstance(node, ast.If) and ast.unparse(node.test) == "__name__ == '__main__'":
            yield from node.orelse
        elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
            yield node


def is_table(node: ast.AST) -> bool:
    """Return whether an expression is one of the tables of names."""
    name = node.id if isinstance(node, ast.Name) else node.attr if isinstance(node, ast.Attribute) else None
    return name in TABLE_NAMES


def registered_name(node: ast.stmt) -> str | None:
    """Return the name in a statement such as `ALGORITHMS["name"] = Class`, or None for any other statement."""
    match node:
        case ast.Assign(targets=[ast.Subscript(value=table, slice=ast.Constant(value=str(name)))]) if is_table(table):
            return name
    return None


def subjects(node: ast.stmt) -> list[str]:
    """Return the variables whose functions a statement calls for their effect, or whose parts it assigns to."""
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        return []
    if isinstance(node, ast.Expr):
        targets = [node.value]
    elif isinstance(node, ast.Assign | ast.AugAssign | ast.AnnAssign):
        assigned = node.targets if isinstance(node, ast.Assign) else [node.target]
        targets = [target for target in assigned if isinstance(target, ast.Attribute | ast.Subscript)]
    else:
        return [name for child in ast.iter_child_nodes(node) if isinstance(child, ast.stmt) for name in subjects(child)]
    return [name for target in targets if (name := leftmost_name(target))]


def leftmost_name(node: ast.expr) -> str | None:
    """Return the `a` of an expression such as `a.b[0].c()`."""
    while isinstance(node, ast.Attribute | ast.Subscript | ast.Call):
        node = node.func if isinstance(node, ast.Call) else node.value
    return node.id if isinstance(node, ast.Name) else None


def defined_names(node: ast.stmt) -> list[str]:
    """Return the variables that a statement sets."""
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        return [node.name]
    if isinstance(node, ast.Import | ast.ImportFrom):
        return [alias.asname or alias.name.partition(".")[0] for alias in node.names]
    stored = (child for child in ast.walk(node) if isinstance(child, ast.Name) and isinstance(child.ctx, ast.Store))
    return [child.id for child in stored]


def is_action(node: ast.stmt) -> bool:
    """Return whether a statement may do more than define or register a name, so that any method may depend on it."""
    if isinstance(node, ast.Assign | ast.AugAssign | ast.AnnAssign):
        return bool(subjects(node)) and not registered_name(node)
    definitions = ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef | ast.Import | ast.ImportFrom | ast.TypeAlias
    return not isinstance(node, definitions)
