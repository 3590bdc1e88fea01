"""Tables as rows of dictionaries, and how they are printed on a terminal."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table
from rich.text import Text

from hvd_gossip.utils.terminal import is_terminal, printable

__all__ = ["Rows", "lines", "print_table", "terminal_table", "without_empty_columns"]

Rows = list[dict[str, Any]]
"""A table: one dictionary for each row, with the columns as keys."""
FILE_WIDTH = 180
"""Characters per line where the output goes to a file; the widest table fits."""


def lines(rows: Rows) -> list[list[Any]]:
    """Return the headings, in the order of their first appearance, and the cells of each row; None is an empty cell.

    Example:
        >>> lines([{"n": 4}, {"n": 8, "gap": 0.2}])
        [['n', 'gap'], [4, ''], [8, 0.2]]
    """
    names = list(dict.fromkeys(name for row in rows for name in row))
    return [names, *(["" if row.get(name) is None else row[name] for name in names] for row in rows)]


def without_empty_columns(rows: Rows) -> Rows:
    """Return rows without the columns in which no cell has a value."""
    used = [name for name in rows[0] if any(row[name] for row in rows)]
    return [{name: row[name] for name in used} for row in rows]


def terminal_table(
    rows: Rows,
    title: str | None = None,
    caption: str | None = None,
    left: Collection[str] = (),
    wrapped: Collection[str] = (),
) -> Table:
    """Return rows as a table for `print_table`.

    Args:
        rows: the cells.
        title: text above the table.
        caption: text below it.
        left: further columns that are aligned to the left, as the first one is.
        wrapped: columns whose text may take several lines.
    """
    table = Table(
        title=title and as_text(title, "table.title"),
        title_justify="left",
        caption=caption and as_text(caption, "table.caption"),
        caption_justify="left",
        box=SIMPLE_HEAD,
        collapse_padding=True,
    )
    headings, *body = lines(rows)
    for name in headings:
        is_text = name in (headings[0], *left, *wrapped)
        table.add_column(as_text(name), justify="left" if is_text else "right", no_wrap=name not in wrapped)
    for line in body:
        table.add_row(*map(as_text, line))
    return table


def as_text(value: object, style: str = "") -> Text:
    """Return a value as text that nothing interprets; rich would read `[ring]` as a style and `:star:` as an emoji."""
    return Text(printable(str(value)), style)


def print_table(table: Table, screen: Console | None = None) -> None:
    """Print a table; where a terminal is too narrow for it, with a line for each column.

    Args:
        table: with a heading for each column.
        screen: where it is printed (default: standard output).
    """
    screen = screen or Console(force_terminal=is_terminal(), width=None if is_terminal() else FILE_WIDTH)
    if fits(table, screen):
        screen.print(table)
        return
    screen.print(*filter(None, (table.title, table.caption)), sep="\n", highlight=False)
    parts: list[list[int]] = []
    for row in range(table.row_count):
        if parts and fits(exchanged(table, [*parts[-1], row]), screen):
            parts[-1].append(row)
        else:
            parts.append([row])
    for rows in parts:
        screen.print(exchanged(table, rows))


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
    result = terminal_table([])
    result.show_header = False
    for column in table.columns:
        cells = list(column.cells)
        result.add_row(column.header, *(cells[row] for row in rows))
    for place, column in enumerate(result.columns):
        column.no_wrap, column.overflow = place == 0 or len(rows) > 1, "fold"
    return result
