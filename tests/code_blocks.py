"""The examples of the manual, run as they stand there."""

from __future__ import annotations

import importlib.util
import re
import textwrap
from pathlib import Path
from typing import Any

import pytest

DOCS = Path(__file__).parents[1] / "docs"


def needs(*packages: str) -> list[pytest.MarkDecorator]:
    """Return marks that run tests on two ranks only, and where these packages are installed."""
    missing = [package for package in packages if importlib.util.find_spec(package) is None]
    return [
        pytest.mark.skipif(bool(missing), reason=f"{', '.join(missing)} is not installed"),
        pytest.mark.ranks(2, reason="two ranks show it, and the imports take long"),
        pytest.mark.filterwarnings("ignore"),
    ]


def examples(page: str) -> list[str]:
    """Return the Python examples of a page."""
    blocks = re.findall(r"\.\. code-block:: python\n\n((?: {4}.*\n|\n)+)", (DOCS / page).read_text())
    assert blocks, f"{page} has no example"
    return [textwrap.dedent(block) for block in blocks]


def run_code(page: str, *blocks: str) -> dict[str, Any]:
    """Run examples of a page one after the other, as one program, in the current folder; return its variables."""
    variables: dict[str, Any] = {"__name__": "example"}
    for block in blocks:
        exec(compile(block, page, "exec"), variables)
    return variables


def run_example(page: str) -> dict[str, Any]:
    """Run the first Python example of a page in the current folder, and return its variables."""
    return run_code(page, examples(page)[0])
