"""The manual's page on the architecture: its figure shows the levels as they are, and the files it names exist."""

from __future__ import annotations

import re
import runpy
from pathlib import Path

from .test_floors import FLOORS

ROOT = Path(__file__).parents[2]
SCRIPT = ROOT / "docs" / "figures" / "levels.py"


def test_the_figure_shows_all_folders_on_their_levels() -> None:
    script = runpy.run_path(str(SCRIPT))
    assert script["PURPOSES"].keys() == FLOORS.keys() - {"", "__main__"}
    assert script["FIGURE"].read_text() == script["draw"](FLOORS), "run python docs/figures/levels.py"


def test_the_figure_of_a_step_is_what_its_script_draws() -> None:
    script = runpy.run_path(str(SCRIPT.with_name("steps.py")))
    assert script["FIGURE"].read_text() == script["draw"](), "run python docs/figures/steps.py"


def test_the_files_along_the_paths_of_a_step_exist() -> None:
    page = (ROOT / "docs" / "architecture.rst").read_text()
    steps = page[page.index("\nNeighbors on a graph\n") : page.index("The simulator takes the same steps")]
    paths = re.findall(r"``(\w+/[\w/.]*)``", steps)
    assert len(paths) > 15
    assert [path for path in paths if not (ROOT / "hvd_gossip" / path).exists()] == []


def test_the_files_and_functions_that_the_page_names_exist() -> None:
    page = (ROOT / "docs" / "architecture.rst").read_text()
    paths = re.findall(r"``((?:hvd_gossip|tests|mpi_scripts|docs)/[^`\s]*)``", page)
    assert len(paths) > 30
    assert [path for path in paths if not (ROOT / path).exists()] == []
