"""The checksums of code and data that earlier releases have stored in about.json.

Format 1 has no fingerprints of samples. Its checksums of code are those of `ast.unparse`, whose text depends on the
version of Python, so they can only be compared with others of the same version.
"""

from __future__ import annotations

import ast
import platform
from collections.abc import Mapping
from typing import Any

from hvd_gossip.utils.files import digest

__all__ = ["FORMAT", "current_checksums", "current_code"]

FORMAT = 2
CODE = {"task": "its task file", "extension": "its extension"}


def current_checksums(about: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entry "checksums" of an about.json in today's form. Its code may still need `current_code`."""
    if "checksums" in about:
        return dict(about["checksums"])
    entries = {name: about.get(name, {}) for name in CODE}
    return {
        "format": 1,
        "python": about.get("versions", {}).get("python"),
        "code": {name: entry.get("later_files") or entry.get("files") or {} for name, entry in entries.items()},
        "samples": about["task"].get("samples"),
        "digest": about["task"].get("digest"),
        "sets": {},
        "changes": [{"what": [CODE[name]]} for name, entry in entries.items() if entry.get("later_files")],
    }


def current_code(
    stored: Mapping[str, str], python: str | None, sources: Mapping[str, bytes], now: Mapping[str, str]
) -> dict[str, str]:
    """Return stored checksums of code, with today's checksums for the files that have not been edited.

    Args:
        stored: the checksums by file.
        python: the version of Python that checksums of format 1 depend on, or None for a later format.
        sources: the present content of the files.
        now: today's checksums of that content.
    """
    if python is None:
        return dict(stored)
    if python != platform.python_version():
        # An edit cannot be told from another way of printing the same code.
        return {}
    translated = {checksum_of_format_1(source): now[name] for name, source in sources.items()}
    return {name: translated.get(checksum, checksum) for name, checksum in stored.items()}


def checksum_of_format_1(source: bytes) -> str:
    """Return the checksum of a file as format 1 has it under this version of Python."""
    try:
        tree = ast.parse(source)
    except SyntaxError, ValueError:
        return digest(source)
    for node in ast.walk(tree):
        if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef) and ast.get_docstring(node) is not None:
            del node.body[0]
    return digest(ast.unparse(tree).encode(errors="replace"))
