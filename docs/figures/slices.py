"""Draw the three phases of an average on a dense lattice: the figure of the page on Ada.

python docs/figures/slices.py
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

FIGURE = Path(__file__).with_suffix(".svg")
BLOCKS = 3
MEMBERS = 4
FOLLOWED = 1
"""The place of the slice whose way is drawn."""
PANEL_WIDTH = 306
HEIGHT = 486
CELL = 26
STRONG = "#c8501e"
PALE = "#8a97a3"
PHASES = [
    ("1. Scatter", "Each member collects one slice", "from its whole block."),
    ("2. Halo", "The owners of a slice exchange", "the k/2 copies next to each border."),
    ("3. Gather", "Each owner averages its slice for", "every member, and returns it."),
]


def middle_of(rank: int) -> int:
    """Return the height at which a rank's model is drawn."""
    return 100 + 26 * rank + 22 * (rank // MEMBERS)


def text(x: float, y: float, words: str, size: int = 14, style: str = "") -> str:
    """Return a line of text."""
    return f'<text x="{x}" y="{y}" font-size="{size}" fill="#16324a" {style}>{words}</text>'


def arrow(x: int, source: int, destination: int, bend: int, color: str, shift: int = 0) -> str:
    """Return an arc from one rank to another, to the right of their models."""
    start = middle_of(source) + shift
    end = middle_of(destination) + shift
    path = f"M{x} {start} C{x + bend} {start} {x + bend} {end} {x + 4} {end}"
    return f'<path d="{path}" fill="none" stroke="{color}" stroke-width="1.6" marker-end="url(#tip{color[1:]})"/>'


def models(left: int) -> Iterator[str]:
    """Yield the blocks, with a row of slices for each rank."""
    for first in range(0, BLOCKS * MEMBERS, MEMBERS):
        top = middle_of(first) - 17
        yield f'<rect x="{left}" y="{top}" width="170" height="112" rx="6" fill="#fff" stroke="#2f6690"/>'
    for rank in range(BLOCKS * MEMBERS):
        y = middle_of(rank)
        yield text(left + 8, y + 4, f"rank {rank}", 12, 'font-weight="bold"' * (rank % MEMBERS == FOLLOWED))
        for place in range(MEMBERS):
            color = "#f0a57e" if place == FOLLOWED else "#dde4ea"
            x = left + 60 + place * CELL
            yield f'<rect x="{x}" y="{y - 9}" width="{CELL - 2}" height="18" fill="{color}"/>'


def messages(phase: int, x: int) -> Iterator[str]:
    """Yield the messages that carry the slice; those of the middle block's owner stand out."""
    owners = range(FOLLOWED, BLOCKS * MEMBERS, MEMBERS)
    middle = owners[1]
    if phase == 1:
        for other, shift, copies in ((owners[0], -5, "2, 3"), (owners[2], 5, "8, 9")):
            yield arrow(x, middle, other, 30, PALE, shift * 2)
            yield arrow(x, other, middle, 62, STRONG, shift // 2)
            yield text(x + 52, (middle_of(other) + middle_of(middle)) / 2 + 4, f"ranks {copies}", 12)
        return
    for owner in owners:
        for member in set(range(owner - FOLLOWED, owner - FOLLOWED + MEMBERS)) - {owner}:
            ends = (member, owner) if phase == 0 else (owner, member)
            yield arrow(x, *ends, 18 + 18 * abs(member - owner), STRONG if owner == middle else PALE)


def draw() -> str:
    """Return the figure as SVG."""
    width = PANEL_WIDTH * len(PHASES)
    lines = [f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {HEIGHT}" font-family="sans-serif">']
    for color in (STRONG, PALE):
        size = 'viewBox="0 0 8 8" refX="6" refY="4" markerWidth="5" markerHeight="5" orient="auto"'
        lines.append(f'<marker id="tip{color[1:]}" {size}><path d="M0 0 L8 4 L0 8z" fill="{color}"/></marker>')
    # A background of its own keeps the text readable on dark pages.
    lines.append(f'<rect width="{width}" height="{HEIGHT}" rx="8" fill="#f4f6f8"/>')
    for phase, (title, *caption) in enumerate(PHASES):
        left = 14 + phase * PANEL_WIDTH
        lines.append(text(left, 28, title, 17, 'font-weight="bold"'))
        lines += [text(left, 49 + 18 * number, line) for number, line in enumerate(caption)]
        lines += models(left)
        lines += messages(phase, left + 172)
        lines.append(text(left, HEIGHT - 14, "at most one model per rank"))
    return "\n".join([*lines, "</svg>", ""])


if __name__ == "__main__":
    FIGURE.write_text(draw())
