"""The console on which commands print their tables, and durations as people read them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table
from rich.text import Text

from hvd_gossip.utils.printable import printable
from hvd_gossip.utils.terminal import is_terminal

__all__ = ["create_table", "duration", "print_table"]

FILE_WIDTH = 180
"""Characters per line where the output goes to a file; the widest table fits."""


class TextTable(Table):
    """A table that shows its strings as they are; rich would read `[ring]` as a style and `:star:` as an emoji."""

    def add_column(self, header: Any = "", *arguments: Any, **options: Any) -> None:
        """Add a column with this heading."""
        super().add_column(as_text(header), *arguments, **options)

    def add_row(self, *cells: Any, **options: Any) -> None:
        """Add a row of cells."""
        super().add_row(*map(as_text, cells), **options)


def as_text(value: object, style: str = "") -> Text:
    """Return a value as text that neither rich nor the terminal interprets."""
    return Text(printable(str(value)), style)


def console() -> Console:
    """Return a console as wide as the terminal, or wide enough for every table where there is no terminal."""
    return Console(force_terminal=is_terminal(), width=None if is_terminal() else FILE_WIDTH)


def create_table(title: str | None = None, caption: str | None = None) -> Table:
    """Return an empty table."""
    return TextTable(
        title=title and as_text(title, "table.title"),
        title_justify="left",
        caption=caption and as_text(caption, "table.caption"),
        caption_justify="left",
        box=SIMPLE_HEAD,
        collapse_padding=True,
    )


def print_table(table: Table, screen: Console | None = None) -> None:
    """Print a table; where a terminal is too narrow for it, with a line for each column.

    Args:
        table: with a heading for each column.
        screen: where it is printed (default: standard output).
    """
    screen = screen or console()
    rows = range(table.row_count)
    if fits(table, screen):
        screen.print(table)
        return
    whole = exchanged(table, rows)
    screen.print(*filter(None, (table.title, table.caption)), sep="\n", highlight=False)
    for part in [whole] if fits(whole, screen) else [exchanged(table, [row]) for row in rows]:
        screen.print(part)


def fits(table: Table, screen: Console) -> bool:
    """Return whether a table is complete on this screen; columns that wrap need room for their longest words."""
    width = screen.measure(table, options=screen.options.update(max_width=10 * FILE_WIDTH)).maximum
    for column in table.columns:
        if not column.no_wrap:
            texts = [str(text) for text in (column.header, *column.cells)]
            width -= max(map(len, texts)) - max(len(word) for text in texts for word in text.split())
    return width <= screen.width


def exchanged(table: Table, rows: Sequence[int]) -> Table:
    """Return some rows of a table as columns, beside its headings."""
    result = create_table()
    result.show_header = False
    for column in table.columns:
        cells = list(column.cells)
        result.add_row(column.header, *(cells[row] for row in rows))
    for place, column in enumerate(result.columns):
        column.no_wrap, column.overflow = place == 0 or len(rows) > 1, "fold"
    return result


def duration(seconds: float) -> str:
    """Return a duration in the unit that suits it.

    Example:
        >>> duration(7.2), duration(130), duration(7260)
        ('7 s', '2 min', '2.0 h')
    """
    if seconds < 100:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 5400 else f"{seconds / 3600:.1f} h"
