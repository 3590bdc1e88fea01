"""Describes where a script calls a training function, so that a restarted script's calls can be recognized."""

from __future__ import annotations

import ast
import hashlib
import linecache
import sysconfig
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache
from itertools import islice
from numbers import Number
from pathlib import PurePath
from types import FrameType
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor, strided

__all__ = ["Place", "find_place"]

LIBRARIES = ("<frozen", *(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")))
MAX_ITEMS = 32
"""Of a container or an array, so many items are described."""
COMPREHENSIONS = (ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)


class Loop(NamedTuple):
    """The variables that count a loop, and the type of the values that identify an iteration."""

    names: set[str]
    kind: Any = object


class Place(NamedTuple):
    """What identifies a call. Commits store it, so a change of these descriptions needs a migration.

    Attributes:
        function: its name.
        lines: a digest of the lines that lead to the call. Their numbers do not count, so a script can be repaired.
        loops: the plain variables of the loops around it.
        outer: the same without the innermost loop.
        details: a digest of the arguments, and of more of these variables. They may depend on the number of ranks.
    """

    function: str
    lines: str
    loops: str
    outer: str
    details: str

    def __str__(self) -> str:
        return f"{self.function}() with {self.loops[:100]}" if self.loops else f"{self.function}()"


def find_place(function: Callable[..., Any], arguments: Sequence[Any], caller: FrameType) -> Place:
    """Return the place of a call, given its arguments besides the state."""
    lines = []
    variables: list[dict[str, Any]] = []
    for frame in script_frames(caller, function):
        line, loops = read_line(frame.f_code.co_filename, frame.f_lineno)
        lines.append(line)
        values = dict(frame.f_locals)
        for names, kind in loops:
            known = sorted(names & values.keys())
            variables.append({name: values[name] for name in known if isinstance(values[name], kind)})
    details = [*arguments, *(value for loop in variables for value in loop.values())]
    return Place(
        function=getattr(function, "__name__", "function"),
        lines=digest(lines),
        loops=describe_loops(variables),
        outer=describe_loops(variables[1:]),
        details=digest([describe(value, is_detailed=True) for value in details]),
    )


def describe_loops(variables: Sequence[Mapping[str, Any]]) -> str:
    return ", ".join(f"{name}={describe(value)}" for loop in reversed(variables) for name, value in loop.items())


def script_frames(caller: FrameType, function: Callable[..., Any]) -> Iterator[FrameType]:
    """Yield the frames of the user's own code, which may be installed like a library."""
    own_package = str(function.__module__).partition(".")[0]
    for frame, _ in traceback.walk_stack(caller):
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if package == own_package or not (package == "hvd_gossip" or frame.f_code.co_filename.startswith(LIBRARIES)):
            yield frame
        if frame.f_code.co_name == "<module>":
            return


@cache
def read_line(filename: str, number: int) -> tuple[str, list[Loop]]:
    """Return a text that identifies a line, and the loops around it from the inside."""
    source = linecache.getlines(filename)
    try:
        tree = ast.parse("".join(source))
        line = source[number - 1].strip()
    except SyntaxError, IndexError:
        return str(number), []
    loops = []
    for node in ast.walk(tree):
        if not getattr(node, "lineno", 0) <= number <= getattr(node, "end_lineno", 0):
            continue
        if isinstance(node, (ast.For, *COMPREHENSIONS)):
            loops += [Loop(names_in(loop.target, ast.Store)) for loop in getattr(node, "generators", [node])]
        elif isinstance(node, ast.While):
            # A float in a condition is a loss or a time, which a restart does not repeat.
            loops.append(Loop(names_in(node.test, ast.Load) & names_in(node, ast.Store), int | str))
    occurrence = [other.strip() for other in source[:number]].count(line)
    return f"{occurrence} {line}", loops[::-1]


def names_in(tree: ast.AST, context: type) -> set[str]:
    return {node.id for node in ast.walk(tree) if isinstance(node, ast.Name) and isinstance(node.ctx, context)}


def describe(value: Any, is_detailed: bool = False, depth: int = 3) -> str:
    """Return a text that is the same in each process.

    Example:
        >>> describe([1, {"name": "b"}, object()])
        '[1, [[name, b]], object]'
    """
    if value is None or isinstance(value, Number | str | PurePath | range):
        return str(value)
    is_dense = type(value) is Tensor and value.layout == strided and not (value.is_meta or value.is_nested)
    if is_detailed and (is_dense or isinstance(value, np.ndarray)):
        return str([*value.shape, describe(value.reshape(-1)[:MAX_ITEMS].tolist())])
    if depth and isinstance(value, list | tuple | dict):
        items = islice(value.items() if isinstance(value, dict) else value, MAX_ITEMS)
        return f"[{', '.join(describe(item, is_detailed, depth - 1) for item in items)}]"
    if is_detailed and hasattr(value, "__dict__"):
        return describe(vars(value), depth=2)
    return type(value).__name__


def digest(texts: Sequence[str]) -> str:
    return hashlib.sha256(ascii(texts).encode()).hexdigest()[:16]
