"""The tables of a report as files: LaTeX for papers, and CSV for scripts and spreadsheets."""

from __future__ import annotations

import csv
import math
import re
import unicodedata
from pathlib import Path

from hvd_gossip.utils import formulas
from hvd_gossip.utils.tables import Rows, lines
from hvd_gossip.utils.terminal import printable

__all__ = ["has_numbers", "latex_table", "write_csv"]

NUMBER = re.compile(r"(over |within )?[-+]?\.?\d[\d,.]*(e[-+]?\d+)?( |$)")
"""The start of a cell with a number, an interval or an amount."""
GREEK = {
    letter: unicodedata.name(letter).split()[-1].lower().replace("lamda", "lambda")
    for letter in "αβγδεζηθικλμνξπρστυφχψωΓΔΘΛΞΠΣΥΦΨΩ"
}
LATEX_ESCAPES: dict[str, str | int | None] = {
    **{sign: f"\\{sign}" for sign in "&%$#_{}"},
    **{letter: f"$\\{name.title() if letter.isupper() else name}$" for letter, name in GREEK.items()},
    "\\": r"\textbackslash{}",
    "~": r"\textasciitilde{}",
    "^": r"\textasciicircum{}",
    "`": r"\textasciigrave{}",
    "<": r"\textless{}",
    ">": r"\textgreater{}",
    "|": r"\textbar{}",
    # After the end of a row, these two would be read as its options.
    "[": "{[}",
    "*": "{*}",
    "±": r"$\pm$",
    "µ": r"$\mu$",
    "\n": " ",
}
MISSING_LETTER = re.compile("[^\x00-\x7fÀ-ž]|[ÐðÞþĄąĐđĘęĦħĮįĸĿŀŉŊŋŦŧŲų]")
"""A character that LaTeX's default fonts lack. They have most of the accented Latin letters."""
HEADING_WIDTH = 10
TEXT_WIDTH = 24
"""The characters after which a heading, or the text of another cell, continues on a new line."""
LATEX_TABLE = r"""% Requires \usepackage{{booktabs,graphicx}}. A table that is wider than the line is scaled to fit.
\noindent\resizebox{{\ifdim\width>\linewidth\linewidth\else\width\fi}}{{!}}{{\small\setlength{{\tabcolsep}}{{3pt}}%
\begin{{tabular}}{{{alignment}}}
\toprule
{head}
\midrule
{body}
\bottomrule
\end{{tabular}}}}%
% {caption}
"""


def has_numbers(rows: Rows) -> list[bool]:
    """Return for each column whether it holds numbers, among which words such as "never" may stand."""
    return [any(NUMBER.match(str(cell)) for cell in cells) for _, *cells in zip(*lines(rows), strict=True)]


def latex_table(rows: Rows, caption: str) -> str:
    """Return rows as a table that fits the line, and a caption in a comment below it."""
    alignment = ["r" if is_number else "l" for is_number in has_numbers(rows)]

    def line(cells: list[object], width: int, anchor: str) -> str:
        texts = (latex_cell(str(cell), side, width, anchor) for cell, side in zip(cells, alignment, strict=True))
        return " & ".join(texts) + r" \\"

    headings, *body = lines(rows)
    return LATEX_TABLE.format(
        alignment="".join(alignment),
        head=line(headings, HEADING_WIDTH, "b"),
        body="\n".join(line(cells, TEXT_WIDTH, "t") for cells in body),
        caption=latex_text(caption).strip(),
    )


def latex_cell(text: str, side: str, width: int, anchor: str) -> str:
    """Return a cell, in several lines if it is long. `anchor` aligns its top ("t") or bottom ("b") line."""
    # A line must not turn into a formula where the whole cell is text.
    convert = latex_text if len(formulas.split(text)) > 1 else escaped
    parts = [convert(part) for part in formulas.wrap(text, width)]
    if len(parts) < 2:
        return "".join(parts)
    stacked = r" \\ ".join(parts)
    return rf"\begin{{tabular}}[{anchor}]{{@{{}}{side}@{{}}}}{stacked}\end{{tabular}}"


def latex_text(text: str) -> str:
    """Return a text for pdfLaTeX, in which only simple formulas are not escaped."""
    return "".join(f"${part}$" if index % 2 else escaped(part) for index, part in enumerate(formulas.split(text)))


def escaped(text: str) -> str:
    """Escape a text for pdfLaTeX. Letters that it cannot set appear as their code points."""
    text = unicodedata.normalize("NFC", text)
    missing = set(MISSING_LETTER.findall(text)) - LATEX_ESCAPES.keys()
    text = printable(text, missing).translate(str.maketrans(LATEX_ESCAPES))
    # Two hyphens would become a dash, as in --target.
    return re.sub(r"^-(?=[\d.])", "$-$", text).replace("--", "-{}-")


def write_csv(path: Path, rows: Rows) -> None:
    """Write rows as a CSV file in UTF-8, in which numbers are numbers and text is no formula."""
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
