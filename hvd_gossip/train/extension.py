"""An extension: a Python file of the user that registers algorithms, graphs and compressors by name."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from hvd_gossip.algorithms import ALGORITHMS
from hvd_gossip.compression import COMPRESSORS
from hvd_gossip.graphs import GRAPHS
from hvd_gossip.tasks.source_files import source_digests
from hvd_gossip.tasks.user_module import SearchPath, explained, import_file

__all__ = ["check_file", "load", "loaded_files"]

TABLES: dict[str, dict[str, Any]] = {"algorithm": ALGORITHMS, "graph": GRAPHS, "compressor": COMPRESSORS}
SEARCH_PATH = SearchPath()
"""The modules beside an extension must stay importable when a task file from another folder is loaded."""

_files: dict[str, dict[str, str]] = {}


def check_file(name: str) -> Path:
    """Check that the file of an extension exists, and return its resolved path."""
    path = Path(name).expanduser()
    if path.suffix != ".py" or not path.is_file():
        raise ValueError(f"extension must be an existing file that ends in .py, but got {name!r}.")
    return path.resolve()


def load(name: str | None) -> None:
    """Execute the file of an extension, if there is one.

    Raises:
        ValueError: the file is missing, fails, or replaces a built-in name.
    """
    if name is None:
        return
    path = check_file(name)
    _files[name] = source_digests(path)
    before = {kind: dict(table) for kind, table in TABLES.items()}
    with explained(f"extension {name} cannot be imported"):
        import_file(path, SEARCH_PATH)
    for kind, table in TABLES.items():
        # Runs store only the name, so a report would take them for runs of the built-in method.
        if replaced := replaced_names(before[kind], table):
            table.update(before[kind])
            raise ValueError(f"extension {name} replaces the built-in {kind} {replaced[0]!r}. Choose another name.")


def replaced_names(before: Mapping[str, Any], after: Mapping[str, Any]) -> list[str]:
    """Return the built-in names of a table that no longer mean what they did."""
    built_in = [name for name, build in before.items() if getattr(build, "__module__", "").startswith("hvd_gossip.")]
    return [name for name in built_in if after.get(name) is not before[name]]


def loaded_files(name: str | None) -> dict[str, str] | None:
    """Return the checksums of an extension's code as this process has executed it, or None."""
    return None if name is None else _files.get(name)
