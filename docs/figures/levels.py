"""Draw the folders of the package on their levels: the figure of the page on the architecture.

    python docs/figures/levels.py

The levels are those that tests/unit/test_floors.py enforces, and a test compares the figure with them.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

FIGURE = Path(__file__).with_suffix(".svg")
PURPOSES = {
    "graphs": "topologies, schedules",
    "membership": "hosts of an elastic job",
    "metrics": "dispersion of replicas",
    "utils": "spec strings, files, plots",
    "migrations": "files of earlier releases",
    "mixing": "W(t) x, flat buffers, kernels",
    "compression": "vectors as fewer bytes",
    "asynchronous": "protocol of AD-PSGD",
    "algorithms": "one paper in each file",
    "mean_gradients": "the mean gradient in 4 bits",
    "balance": "step times and batch sizes",
    "comm": "MPI, Horovod, shared memory",
    "torch": "what a script imports",
    "ddp": "hooks of DDP and FSDP2",
    "sim": "all replicas in one process",
    "tasks": "data, losses, metrics",
    "models": "networks for the tasks",
    "train": "one trainer for ranks and simulator",
    "bench": "time of exchanges",
    "dbench": "experiments and reports",
    "cli": "the command hvd-gossip",
}
WIDTH, HEIGHT, GAP = 920, 56, 10


def draw(levels: Mapping[str, int]) -> str:
    """Return the figure as SVG, the highest level on top.

    Args:
        levels: the level of each folder and of single files.
    """
    rows = [
        [name for name in PURPOSES if levels[name] == level] for level in sorted(set(levels.values()), reverse=True)
    ]
    height = len(rows) * (HEIGHT + GAP) + GAP
    # A background of its own keeps the text readable on dark pages.
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" font-family="sans-serif">',
        f'<rect width="{WIDTH}" height="{height}" rx="8" fill="#f4f6f8"/>',
    ]
    for index, names in enumerate(rows):
        top = GAP + index * (HEIGHT + GAP)
        lines.append(f'<text x="18" y="{top + 33}" font-size="16" fill="#4a5560">{len(rows) - 1 - index}</text>')
        lines.extend(boxes(names, top))
    return "\n".join([*lines, "</svg>", ""])


def boxes(names: list[str], top: int) -> Iterator[str]:
    """Yield the boxes of a level from left to right."""
    left = 46
    width = (WIDTH - left - GAP * len(names)) / len(names)
    for number, name in enumerate(names):
        x = left + number * (width + GAP)
        middle = x + width / 2
        yield f'<rect x="{x:.1f}" y="{top}" width="{width:.1f}" height="{HEIGHT}" rx="5" fill="#fff" stroke="#2f6690"/>'
        yield (
            f'<text x="{middle:.1f}" y="{top + 24}" font-size="16" font-weight="bold" fill="#16324a" '
            f'text-anchor="middle">{name}</text>'
        )
        yield (
            f'<text x="{middle:.1f}" y="{top + 43}" font-size="12" fill="#2b3640" text-anchor="middle">'
            f"{PURPOSES[name]}</text>"
        )


if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).parents[2] / "tests" / "unit"))
    from test_floors import FLOORS

    FIGURE.write_text(draw(FLOORS))
