"""Draw one training step of each of the three paths: the figure of the page on concepts.

python docs/figures/steps.py
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

FIGURE = Path(__file__).with_suffix(".svg")
WIDTH = 900
ROW_HEIGHT = 196
LEFT = 236
"""Where the time axis begins."""
BOX_HEIGHT = 40
LANES = {"rank": 66, "network": 134}
"""The top of each lane within a row."""
RANKS = 6
INK = "#16324a"
STRONG = "#c8501e"
PALE = "#8a97a3"
COMPUTE = "#cfe0ee"
AVERAGE = "#f6c7ab"
NEXT_STEP = "#e6eaee"


class Box(NamedTuple):
    """What a lane does from `start` to `end` on the time axis. A `|` in the label starts a new line."""

    lane: str
    start: int
    end: int
    label: str
    color: str = COMPUTE


class Method(NamedTuple):
    """A row of the figure. `sends` and `arrivals` are the times at which values enter and leave the network."""

    title: str
    caption: str
    has_graph: bool
    boxes: list[Box]
    sends: list[int]
    arrivals: list[int]


PASSES = [Box("rank", 0, 70, "forward"), Box("rank", 70, 200, "backward")]
METHODS = [
    Method(
        "Neighbors on a graph: D-PSGD and Ada",
        "Replicas differ. A rank waits for its neighbors.",
        True,
        [
            *PASSES,
            Box("rank", 200, 300, "update with|own gradient"),
            Box("network", 290, 470, "parameters|in 32 bits", AVERAGE),
            Box("rank", 460, 560, "average with|neighbors", AVERAGE),
            Box("rank", 560, 650, "next step", NEXT_STEP),
        ],
        sends=[295],
        arrivals=[465],
    ),
    Method(
        "The 4-bit mean",
        "Replicas stay equal. A rank waits for all ranks.",
        False,
        [
            *PASSES,
            Box("network", 100, 270, "gradients in 4 bits,|bucket by bucket", AVERAGE),
            Box("rank", 260, 370, "update with|mean gradient", AVERAGE),
            Box("rank", 370, 460, "next step", NEXT_STEP),
        ],
        sends=[105, 150, 195],
        arrivals=[265],
    ),
    Method(
        "Gossip between nodes: a late step",
        "Replicas differ by one step. A rank waits for all ranks, but one step later.",
        False,
        [
            *PASSES,
            Box("network", 0, 210, "the last step's|mean", NEXT_STEP),
            Box("rank", 200, 310, "update with|the last mean", AVERAGE),
            Box("rank", 310, 420, "look ahead with|own gradient"),
            Box("network", 300, 530, "gradients in 4 bits", AVERAGE),
            Box("rank", 420, 650, "next step", NEXT_STEP),
        ],
        sends=[305],
        arrivals=[205, 525],
    ),
]


def text(x: float, y: float, words: str, size: int = 14, style: str = "") -> str:
    """Return a line of text."""
    return f'<text x="{x}" y="{y}" font-size="{size}" fill="{INK}" {style}>{words}</text>'


def ranks(has_graph: bool) -> Iterator[str]:
    """Yield the ranks and who averages with whom. The first rank and its partners stand out."""
    angles = [2 * math.pi * rank / RANKS for rank in range(RANKS)]
    places = [(round(84 + 52 * math.sin(angle)), round(120 - 52 * math.cos(angle))) for angle in angles]
    for one, other in reversed(list(itertools.combinations(range(RANKS), 2))):
        if not has_graph or other - one in (1, RANKS - 1):
            color, width = (STRONG, 2.4) if one == 0 else (PALE, 1)
            path = "M{} {} L{} {}".format(*places[one], *places[other])
            yield f'<path d="{path}" stroke="{color}" stroke-width="{width}"/>'
    for rank, (x, y) in enumerate(places):
        yield f'<circle cx="{x}" cy="{y}" r="9" fill="{STRONG if rank == 0 else COMPUTE}" stroke="{INK}"/>'


def boxes(method: Method) -> Iterator[str]:
    """Yield the two lanes of a method."""
    for lane, top in LANES.items():
        yield text(LEFT - 8, top + 25, lane, style='text-anchor="end" font-style="italic"')
    for lane, start, end, label, color in method.boxes:
        size = f'width="{end - start}" height="{BOX_HEIGHT}"'
        yield f'<rect x="{LEFT + start}" y="{LANES[lane]}" {size} rx="4" fill="{color}" stroke="{PALE}"/>'
        lines = label.split("|")
        for number, line in enumerate(lines):
            y = LANES[lane] + 33 - 8 * len(lines) + 16 * number
            yield text(LEFT + (start + end) / 2, y, line, 13, 'text-anchor="middle"')


def arrows(method: Method) -> Iterator[str]:
    """Yield the arrows between the lanes."""
    upper = LANES["rank"] + BOX_HEIGHT + 2
    lower = LANES["network"] - 2
    paths = [f"M{LEFT + time} {upper} V{lower}" for time in method.sends]
    paths += [f"M{LEFT + time} {lower} V{upper}" for time in method.arrivals]
    for path in paths:
        yield f'<path d="{path}" stroke="{STRONG}" stroke-width="1.8" marker-end="url(#tip)"/>'


def draw() -> str:
    """Return the figure as SVG."""
    height = ROW_HEIGHT * len(METHODS)
    tip = 'id="tip" viewBox="0 0 8 8" refX="7" refY="4" markerWidth="5" markerHeight="5" orient="auto"'
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" font-family="sans-serif">',
        f'<marker {tip}><path d="M0 0 L8 4 L0 8z" fill="{STRONG}"/></marker>',
    ]
    for number, method in enumerate(METHODS):
        lines.append(f'<g transform="translate(0 {number * ROW_HEIGHT})">')
        # A background of its own keeps the text readable on dark pages.
        lines.append(f'<rect y="2" width="{WIDTH}" height="{ROW_HEIGHT - 6}" rx="8" fill="#f4f6f8"/>')
        lines.append(text(16, 28, method.title, 17, 'font-weight="bold"'))
        lines.append(text(16, 48, method.caption))
        lines += [*ranks(method.has_graph), *boxes(method), *arrows(method), "</g>"]
    return "\n".join([*lines, "</svg>", ""])


if __name__ == "__main__":
    FIGURE.write_text(draw())
