"""Tables and pictures of the study of Ada."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np

from hvd_gossip.utils import plotting
from mpi_scripts.studies.pages.layout import Cells, Table, accuracies, difference_text, log_ticks, paired
from mpi_scripts.studies.results import Records, number

SCALES = [96, 1008]
LONGER = ["random ring", "one peer"]
NAMES = [
    *("Ada", "Ada by feedback", "Ada by distance", "Ada, dense late"),
    *("lattice", "random regular", "groups", "exponential", "allreduce", *LONGER),
    *(f"{name}, longer" for name in LONGER),
]


def read(folder: Path) -> Cells:
    """Return the runs at tuned rates; those with more epochs come last."""
    records = {n: Records(f"fashion/n{n}", folder) for n in SCALES}
    return {(name, n): records[n][name] for name in NAMES for n in SCALES}


def part_of_bytes(cells: Cells, name: str, n: int) -> float:
    """Return what an implementation sends in its whole run, where Ada sends 1."""
    ours, adas = (sum(number(row, "bytes") for row in cells[key, n]) for key in (name, "Ada"))
    return ours / adas


def tables(folder: Path) -> dict[str, Table]:
    """Return each implementation's difference from Ada, and its bytes."""
    cells = read(folder)
    rivals = [key for key in cells if key[0] != "Ada"]
    found = paired({(name, n): (accuracies(cells[name, n]), accuracies(cells["Ada", n])) for name, n in rivals})

    def columns(name: str, n: int) -> list[str]:
        text = f"{np.mean(accuracies(cells[name, n])):.1f} %" if name == "Ada" else difference_text(found[name, n])
        return [text, f"{part_of_bytes(cells, name, n):.2f}"]

    header = ["", *(text for n in SCALES for text in (f"{n:,} replicas", "bytes"))]
    return {"equal bytes": [header, *([name, *(text for n in SCALES for text in columns(name, n))] for name in NAMES)]}


def pictures(folder: Path) -> dict[str, Any]:
    """Return the accuracy over the bytes; a line leads from a sparse graph to its longer run."""
    cells = read(folder)
    graphs = [name for name in NAMES if not name.endswith("longer")]
    figure = plotting.blank_figure(9.5, 4.2)
    for axis, n in zip(figure.subplots(1, len(SCALES)), SCALES, strict=True):
        for index, name in enumerate(graphs):
            names = [name, f"{name}, longer"] if name in LONGER else [name]
            x, y = (
                [part_of_bytes(cells, key, n) for key in names],
                [np.mean(accuracies(cells[key, n])) for key in names],
            )
            plotting.draw_curve(axis, index, name, x, y, markersize=7, linestyle=":" if name in LONGER else "none")
        axis.axhline(np.mean(accuracies(cells["Ada", n])), color=plotting.COLORS[0], linewidth=0.8)
        axis.set(xlabel="total bytes sent, relative to Ada", ylabel="test accuracy (%)", title=f"{n:,} replicas")
        least = min(part_of_bytes(cells, name, n) for name in graphs)
        log_ticks(axis, [tick for tick in (0.02, 0.05, 0.125, 0.25, 0.5, 1) if tick > 0.9 * least])
    plotting.legend(figure, 5)
    return {"ada.png": figure}
