"""Names in plots as they are: matplotlib reads `$…$` as a formula, and leaves `_name` out of legends."""

from __future__ import annotations

import re
from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING, Any

from hvd_gossip.utils.printable import printable

if TYPE_CHECKING:
    from matplotlib.figure import Figure
    from matplotlib.text import Text

__all__ = ["add_legend", "keep_text", "labeled"]

UNLABELED = re.compile(r"_child\d+|_nolegend_|")
"""What matplotlib calls the curves that were given no label."""


def labeled(*axes: Any) -> dict[str, Any]:
    """Return the first curve or set of points with each label."""
    handles: dict[str, Any] = {}
    for axis in axes:
        for handle in (*axis.lines, *axis.collections):
            if not UNLABELED.fullmatch(handle.get_label()):
                handles.setdefault(handle.get_label(), handle)
    return handles


def add_legend(owner: Any, handles: dict[str, Any], **options: Any) -> None:
    """Add a legend of the curves that `labeled` has found to a figure or to its axes, with options of matplotlib."""
    legend = owner.legend(list(handles.values()), ["label"] * len(handles), **options)
    for text, label in zip(legend.get_texts(), handles, strict=True):
        text.set_text(label)


def keep_text(figure: Figure) -> Figure:
    """Return a finished figure, all of whose titles, legends and names on axes are now drawn letter by letter."""
    for owner in (figure, *figure.axes):
        for text in _titles_and_legends(owner):
            _keep(text)
    for axis in (axis for axes in figure.axes for axis in (axes.xaxis, axes.yaxis)):
        _keep(axis.label)
        # Other formatters write numbers, with powers of ten as formulas.
        if type(axis.get_major_formatter()).__name__ in ("FuncFormatter", "FixedFormatter", "StrCategoryFormatter"):
            texts = axis.get_majorticklabels()
            before = [text.get_text() for text in texts]
            if (after := [_keep(text) for text in texts]) != before:
                axis.set_ticks(axis.get_majorticklocs(), after)
    return figure


def _titles_and_legends(owner: Any) -> list[Text]:
    from matplotlib.legend import Legend
    from matplotlib.text import Text

    return [text for child in owner.get_children() if isinstance(child, Text | Legend) for text in child.findobj(Text)]


def _keep(text: Text) -> str:
    """Switch formulas off, add the fonts that the letters need, and return what is drawn."""
    fonts = {letter: _font_with(letter) for letter in printable(text.get_text()) if not letter.isascii()}
    # Without a font all letters would be the same box.
    text.set_text(printable(text.get_text(), missing=[letter for letter, font in fonts.items() if font is None]))
    text.set_fontfamily(list(dict.fromkeys([*text.get_fontfamily(), *filter(None, fonts.values())])))
    text.set_parse_math(False)
    text.set_usetex(False)
    return text.get_text()


@cache
def _font_with(letter: str) -> str | None:
    """Return the name of an installed font that has a letter."""
    from matplotlib.font_manager import fontManager, get_font

    for font in sorted(fontManager.ttflist, key=lambda font: (font.name != "DejaVu Sans", font.name)):
        if (font.style, font.weight) == ("normal", 400) and not font.name.startswith("Last Resort"):
            with suppress(OSError, RuntimeError):  # the list is a cache, and can name fonts that are gone
                if get_font(font.fname).get_char_index(ord(letter)):
                    return str(font.name)
    return None
