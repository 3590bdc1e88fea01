r"""Simple mathematics in labels, such as `$\tau_0$`: the part of TeX's notation that can only draw symbols.

A formula is checked against a small grammar that both LaTeX and matplotlib accept. Anything else stays text.
"""

from __future__ import annotations

import re
import string

__all__ = ["split", "wrap"]

GREEK = (
    "alpha beta gamma delta epsilon varepsilon zeta eta theta vartheta iota kappa lambda mu nu xi pi rho sigma tau "
    "upsilon phi varphi chi psi omega Gamma Delta Theta Lambda Xi Pi Sigma Upsilon Phi Psi Omega"
)
OTHERS = "ell infty nabla partial prime star times cdot pm approx sim leq geq ll gg to in"
SYMBOL = rf"(?:[A-Za-z0-9+\-=<>()\[\],./|*]|\\%|\\(?:{'|'.join(f'{GREEK} {OTHERS}'.split())})(?![A-Za-z]))"
OPERATOR = r"\\(?:log|min|max|neq)(?![A-Za-z])"
"""LaTeX builds these from several symbols, so they need braces in a subscript or superscript."""
ACCENT = r"\\(?:hat|bar|tilde|sqrt|mathrm|mathbf)"
MAX_DEPTH = 2
MAX_LENGTH = 80


def formula_pattern(depth: int) -> str:
    """Return a regular expression for formulas whose braces are nested at most this deep."""
    argument = SYMBOL
    atom = f"(?:{SYMBOL}|{OPERATOR})"
    if depth:
        group = rf"\{{{formula_pattern(depth - 1)}\}}"
        argument = f"(?:{SYMBOL}|{group})"
        atom = rf"(?:{atom}|(?:{ACCENT}|\\frac{group})?{group})"
    # TeX stops at a second subscript or superscript.
    scripts = rf"(?:\^{argument}(?:_{argument})?|_{argument}(?:\^{argument})?)"
    return rf"(?:{atom}{scripts}?|{scripts})(?: *{atom}{scripts}?)*"


def is_formula(text: str) -> bool:
    return len(text) <= MAX_LENGTH and re.fullmatch(formula_pattern(MAX_DEPTH), text) is not None


def split(text: str) -> list[str]:
    r"""Return the plain parts of a text, and between them its formulas without their dollar signs.

    The whole text is one plain part unless all of its dollar signs enclose simple formulas.

    Example:
        >>> split("D$^2$ with $k = 4$")
        ['D', '^2', ' with ', 'k = 4', '']
        >>> split("$5 or $6"), split(r"$\input{file}$")
        (['$5 or $6'], ['$\\input{file}$'])
    """
    parts = text.split("$")
    # As in Pandoc, a digit after the closing sign marks a price.
    has_price = any(part[:1].isdigit() for part in parts[2::2])
    if len(parts) % 2 == 0 or has_price or not all(map(is_formula, parts[1::2])):
        return [text]
    return parts


def wrap(text: str, width: int, breaks_words: bool = False) -> list[str]:
    """Break a text into lines of at most this many characters where possible, but never within a formula.

    Example:
        >>> wrap("ring with $k = 4$", 12)
        ['ring with', '$k = 4$']
    """
    words: list[list[str]] = [[]]
    for index, part in enumerate(split(text)):
        for piece in [f"${part}$"] if index % 2 else part:
            if piece in string.whitespace:
                words.append([])
            else:
                words[-1].append(piece)
    lines: list[str] = []
    for pieces in filter(None, words):
        word = "".join(pieces)
        if lines and len(lines[-1]) + len(word) < width:
            lines[-1] += f" {word}"
            continue
        lines.append("")
        for piece in pieces:
            if breaks_words and lines[-1] and len(lines[-1] + piece) > width:
                lines.append("")
            lines[-1] += piece
    return lines
