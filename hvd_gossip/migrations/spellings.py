"""The old spellings of options and spec strings that stored files may contain."""

from __future__ import annotations

from collections.abc import Mapping

from hvd_gossip.utils import spec_string

__all__ = ["current_option", "current_spec"]

OPTIONS = {
    "run": {"wire": "compression", "allreduce": "allreduce_backend", "rate": "lr"},
    "experiment": {"rates": "learning_rates"},
}
"""Old and new names of options, and of groups of options, by the kind of file."""
SPEC_NAMES = {
    "every": "periodic_gossip",
    "global_average_every": "periodic_global_average",
    "partial_mixing": "dsgd_ac",
}
LINKS = {"inside": "intra_node", "between": "inter_node"}
NAMES: dict[str, Mapping[str, str]] = {"algorithm": SPEC_NAMES, "graph": {}, "link": LINKS}
"""The names in spec strings, by what these describe."""
SPEC_OPTIONS = {
    "average_state": {"of": "base"},
    "dasgd": {"tau": "period", "d": "delay"},
    "gossip_pga": {"h": "period"},
    "local_sgd": {"h": "period"},
    "periodic_global_average": {"h": "period", "of": "base"},
    "periodic_gossip": {"h": "period", "of": "base"},
    "push_sum": {"overlap": "stale"},
    "ada_feedback": {"of": "measure"},
    "periodic": {"every": "period", "graph": "base"},
}
"""The options in spec strings, by today's name of the algorithm or graph."""


def current_option(kind: str, name: str) -> str:
    """Return today's dotted name of an option of a "run" or an "experiment".

    Example:
        >>> current_option("run", "rate.base")
        'lr.base'
    """
    first, dot, rest = name.partition(".")
    return OPTIONS[kind].get(first, first) + dot + rest


def current_spec(kind: str, text: str) -> str:
    """Return the spec string of an algorithm, graph or link in today's spelling; any other text stays as it is.

    Example:
        >>> current_spec("algorithm", "every:h=4,of=(dasgd:tau=2,d=1)")
        'periodic_gossip:period=4,base=(dasgd:period=2,delay=1)'
    """
    try:
        spec_string.parse(text)
    except ValueError:
        # The code that builds it reports the error.
        return text
    return respell(text, NAMES[kind])


def respell(text: str, names: Mapping[str, str]) -> str:
    """Replace the words of a spec string and of those inside it; blanks stay, for stored runs are compared as text."""
    if text.strip().startswith("(") and text.strip().endswith(")"):
        inner = text.strip()[1:-1]
        return text.replace(inner, respell(inner, names), 1)
    name, colon, tail = text.partition(":")
    name = replace_word(name, names)
    if options := SPEC_OPTIONS.get(name.strip()):
        parts = []
        for part in spec_string.split(tail, text):
            key, equals, value = part.partition("=")
            parts.append(replace_word(key, options) + equals + respell(value, names))
        tail = ",".join(parts)
    return name + colon + tail


def replace_word(text: str, table: Mapping[str, str]) -> str:
    """Return a word between blanks as the table spells it."""
    word = text.strip()
    return text.replace(word, table.get(word, word), 1)
