"""The manual is complete: names of the code that its build cannot miss are on the right pages."""

from __future__ import annotations

import importlib
import inspect
import re
import sys
from pathlib import Path

import pytest

from hvd_gossip.algorithms import ALGORITHMS
from hvd_gossip.compression import COMPRESSORS
from hvd_gossip.graphs import GRAPHS
from hvd_gossip.tasks import TASKS

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
API = DOCS / "api"
TABLES = {"graphs": GRAPHS, "algorithms": ALGORITHMS, "api/compression": COMPRESSORS, "tasks": TASKS}
"""The page that names all entries of a table."""


def documented() -> set[str]:
    """Return the names that the API reference describes or mentions."""
    text = "".join(path.read_text() for path in API.glob("*.rst"))
    entries = re.findall(r"^(?:\.\. (?:auto|py:data)\w*::| {4}:members:| {13}(?=\w+$)).*$|``\w+``", text, re.MULTILINE)
    return set(re.findall(r"\w+", " ".join(entries)))


def test_every_name_that_the_manual_or_an_example_uses_is_in_the_api_reference() -> None:
    paths = [*DOCS.glob("*.rst"), *(ROOT / "mpi_scripts/examples").glob("*.py")]
    text = "".join(path.read_text() for path in paths)
    used = set(re.findall(r"\b(?:hvd|graphs)\.(?:elastic\.)?(\w+)", text))
    used |= set(re.findall(r"\w+", " ".join(re.findall(r"from hvd_gossip[\w.]* import ([\w, ]+)", text))))
    modules = ("torch", "torch.elastic", "ddp", "graphs", "algorithms", "compression", "sim", "tasks", "models")
    public = {name for module in modules for name in importlib.import_module(f"hvd_gossip.{module}").__all__}
    assert {"init", "ring", "Task", "ElasticSampler"} <= used & public
    assert ((used & public) | GRAPHS.keys()) - documented() == set()


def test_the_api_reference_names_the_members_that_it_shows() -> None:
    """A bare option would publish every inner method of a class."""
    assert [path.name for path in API.glob("*.rst") if ":members:\n" in path.read_text()] == []


def test_every_algorithm_has_its_equation_on_the_api_page() -> None:
    page = (DOCS / "api/algorithms.rst").read_text()
    modules = {build.__module__ for build in ALGORITHMS.values() if inspect.isclass(build)}
    assert {module for module in modules if f":: {module}\n" not in page} == set()


@pytest.mark.parametrize("page", TABLES)
def test_every_entry_of_a_table_is_on_its_page(page: str) -> None:
    literals = " ".join(re.findall(r"``(.+?)``", (DOCS / f"{page}.rst").read_text()))
    assert set(TABLES[page]) - set(re.findall(r"\w+", literals)) == set()


def test_every_environment_variable_is_documented() -> None:
    folders = ("hvd_gossip", "mpi_scripts", "containers")
    files = [
        path for folder in folders for path in (ROOT / folder).rglob("*") if path.suffix in (".py", ".sh", ".cmake")
    ]
    pattern = r"\bHVD_GOSSIP_[A-Z_]*[A-Z]\b"
    used = {name for path in files for name in re.findall(pattern, path.read_text())}
    assert {"HVD_GOSSIP_SHARED_MEMORY", "HVD_GOSSIP_VENV"} <= used
    pages = "".join((ROOT / name).read_text() for name in ("docs/environment.rst", "CONTRIBUTING.rst", "CHANGES.rst"))
    assert used - set(re.findall(pattern, pages)) == set()


def test_every_option_of_the_command_line_is_described(monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("sphinx")
    monkeypatch.syspath_prepend(DOCS / "_extensions")
    lines = list(importlib.import_module("commands").describe_commands())
    sys.modules.pop("commands")
    assert ".. option:: --graph GRAPH" in lines
    assert [option for option, text in zip(lines, lines[2:], strict=False) if text.strip().startswith("None")] == []
