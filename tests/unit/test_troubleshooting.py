"""The manual explains messages as the code prints them: whoever rewords one mends the page."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import hvd_gossip

PACKAGE = Path(hvd_gossip.__file__).parent
ROOT = Path(__file__).parents[2]
QUOTED = re.findall(r":message:`([^`]+)`", (ROOT / "docs" / "troubleshooting.rst").read_text())


def text(node: ast.AST) -> str | None:
    """Return a string of Python code with the sign … for each value that is filled in, or None for other code."""
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        return node.value
    if isinstance(node, ast.JoinedStr):
        return "".join(part.value if isinstance(part, ast.Constant) else "…" for part in node.values)
    return None


def python_strings(code: str) -> Iterator[str]:
    """Yield all strings of a module but its docstrings."""
    tree = ast.parse(code)
    documentation = {id(node.value) for node in ast.walk(tree) if isinstance(node, ast.Expr)}
    yield from (found for node in ast.walk(tree) if id(node) not in documentation and (found := text(node)))


def other_strings(code: str) -> list[str]:
    """Return what stands in double quotes in a shell script or a C file, with … for each variable."""
    return re.findall(r'"([^"]*)"', re.sub(r"\$\{[^}]*\}|\$\w+", "…", code).replace("\\n", "\n"))


def is_printed(message: str, strings: set[str]) -> bool:
    """Return whether a string of the code begins with this message."""
    return any(string.startswith(message.removesuffix("…")) for string in strings)


@pytest.fixture(scope="module")
def strings() -> set[str]:
    found = {string for path in PACKAGE.rglob("*.py") for string in python_strings(path.read_text())}
    for path in (*ROOT.glob("mpi_scripts/*.sh"), *PACKAGE.rglob("*.c")):
        found.update(other_strings(path.read_text()))
    return {string.lstrip() for string in found}


@pytest.mark.parametrize("message", QUOTED)
def test_the_code_prints_each_message_that_the_page_explains(message: str, strings: set[str]) -> None:
    assert is_printed(message, strings), "the code has no such message: write it as the code does, with … for values"


def test_a_message_that_has_been_reworded_is_found() -> None:
    strings = set(python_strings('"""A docstring."""\nraise ValueError(f"got {n} ranks: " f"expected {m}")'))
    assert is_printed("got … ranks: expected …", strings)
    assert is_printed("got … ranks", strings)
    assert not is_printed("got … replicas", strings)
    assert not is_printed("A docstring", strings)
