"""Regenerate the tables and figures in docs/studies from the stored results.

python -m mpi_scripts.studies.pages scale
"""

from __future__ import annotations

import argparse
import re
from pathlib import Path

from hvd_gossip.utils import plotting
from mpi_scripts.studies.pages import ada, default, gap, scale, time_to_accuracy
from mpi_scripts.studies.pages.layout import Table, as_csv, as_rst
from mpi_scripts.studies.results import PAGES, STUDIES

MODULES = {"default": default, "scale": scale, "ada": ada, "gap": gap, "time": time_to_accuracy}
"""Each has `tables(folder)` by name, and `pictures(folder)` by the name of their file."""


def render(study: str, tables: dict[str, Table]) -> dict[Path, str]:
    """Return the contents of a study's page, and of a CSV file for each table that has no place on it.

    The place of a table is between the comments `.. table of NAME` and `.. end of table`.

    Raises:
        ValueError: the page neither has a place for a table nor links to its file.
    """
    page = PAGES / f"{study}.rst"
    text = page.read_text()
    files = {}
    for name, table in tables.items():
        place = re.compile(rf"^(\.\. table of {re.escape(name)}\n).*?^(?=\.\. end of table)", re.MULTILINE | re.DOTALL)
        link = f"tables/{study}_{name.replace(' ', '_')}.csv"
        if found := place.search(text):
            text = f"{text[: found.end(1)]}\n{as_rst(table)}\n\n{text[found.end() :]}"
        elif link in text:
            files[PAGES / link] = as_csv(table)
        else:
            raise ValueError(f"{page.name} needs the marker '.. table of {name}', or a link to {link}")
    return {page: text} | files


def main() -> None:
    """Rewrite the pages, or print the tables of other results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("studies", nargs="+", choices=MODULES)
    parser.add_argument(
        "--out", type=Path, help="read the CSV files from this folder, save the figures there, and print the tables"
    )
    arguments = parser.parse_args()
    out = arguments.out
    for name in arguments.studies:
        module = MODULES[name]
        tables = module.tables(out or STUDIES)
        if out:
            print("\n\n".join(f"{title}\n{as_rst(table)}" for title, table in tables.items()))
        else:
            for path, text in render(name, tables).items():
                path.write_text(text)
        for file, figure in module.pictures(out or STUDIES).items():
            plotting.save(figure, (out or PAGES) / file)


if __name__ == "__main__":
    main()
