"""Tables: the same rows on a terminal, on a page, in a paper and in a CSV file."""

from __future__ import annotations

import csv
import html
import math
import re
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any

from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table
from rich.text import Text

from hvd_gossip.utils.terminal import is_terminal, printable

__all__ = ["Rows", "html_table", "latex_table", "print_table", "terminal_table", "write_csv"]

Rows = list[dict[str, Any]]
"""A table: one dictionary for each row, with the columns as keys."""
FILE_WIDTH = 180
"""Characters per line where the output goes to a file; the widest table fits."""
NUMBER = re.compile(r"(over |within )?[-+]?\.?\d[\d,.]*(e[-+]?\d+)?( |$)")
"""The start of a cell with a number, an interval or an amount."""
LATEX_ESCAPES = str.maketrans(
    {
        **{sign: f"\\{sign}" for sign in "&%$#_{}"},
        "\\": r"\textbackslash{}",
        "~": r"\textasciitilde{}",
        "^": r"\textasciicircum{}",
        "<": r"\textless{}",
        ">": r"\textgreater{}",
        "|": r"\textbar{}",
        # After the end of a row, these two would be read as its options.
        "[": "{[}",
        "*": "{*}",
        "±": r"$\pm$",
    }
)


def lines(rows: Rows) -> list[list[Any]]:
    """Return the headings, in the order of their first appearance, and the cells of each row; None is an empty cell.

    Example:
        >>> lines([{"n": 4}, {"n": 8, "gap": 0.2}])
        [['n', 'gap'], [4, ''], [8, 0.2]]
    """
    names = list(dict.fromkeys(name for row in rows for name in row))
    return [names, *(["" if row.get(name) is None else row[name] for name in names] for row in rows)]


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
    result = terminal_table([])
    result.show_header = False
    for column in table.columns:
        cells = list(column.cells)
        result.add_row(column.header, *(cells[row] for row in rows))
    for place, column in enumerate(result.columns):
        column.no_wrap, column.overflow = place == 0 or len(rows) > 1, "fold"
    return result


def html_table(rows: Rows) -> str:
    """Return rows as a table in HTML, with all text escaped. Columns of numbers have the class "number"."""
    headings, *body = lines(rows)
    attributes = [' class="number"' * has_numbers([line[place] for line in body]) for place in range(len(headings))]

    def row(tag: str, cells: list[Any]) -> str:
        pairs = zip(attributes, cells, strict=True)
        return "<tr>" + "".join(f"<{tag}{kind}>{html.escape(str(value))}</{tag}>" for kind, value in pairs) + "</tr>"

    head = f"<thead>{row('th', headings)}</thead>"
    return "\n".join(["<table>", head, "<tbody>", *(row("td", line) for line in body), "</tbody>", "</table>"])


def latex_table(rows: Rows, caption: str) -> str:
    """Return rows as a `tabular` environment for LaTeX's package booktabs, and a caption in a comment below."""
    headings, *body = lines(rows)
    alignment = "".join("r" if has_numbers([line[place] for line in body]) else "l" for place in range(len(headings)))

    def cell(value: Any) -> str:
        text = printable(str(value)).translate(LATEX_ESCAPES)
        return re.sub(r"^-(?=[\d.])", "$-$", text)

    head, *rest = (" & ".join(map(cell, line)) + r" \\" for line in (headings, *body))
    parts = [rf"\begin{{tabular}}{{{alignment}}}", r"\toprule", head, r"\midrule", *rest, r"\bottomrule"]
    return "\n".join([*parts, r"\end{tabular}", f"% {cell(caption).strip()}", ""])


def has_numbers(cells: list[Any]) -> bool:
    """Return whether a column holds numbers, among which words such as "never" may stand."""
    return any(NUMBER.match(str(cell)) for cell in cells)


def write_csv(path: Path, rows: Rows) -> None:
    """Write rows as a CSV file in UTF-8 for scripts and spreadsheets: numbers are numbers, and text is no formula."""
    with path.open("w", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows(map(csv_cell, line) for line in lines(rows))


def csv_cell(value: object) -> object:
    """Return what is written for a value: nothing for a number that is not finite, an apostrophe before a formula.

    Example:
        >>> csv_cell(-0.5), csv_cell("-ring"), csv_cell(math.nan)
        (-0.5, "'-ring", None)
    """
    if isinstance(value, str):
        return "'" * value.lstrip().startswith(("=", "+", "-", "@")) + printable(value)
    return None if isinstance(value, float) and not math.isfinite(value) else value
