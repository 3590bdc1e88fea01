"""Old spellings of commands, flags, options in files, spec strings and environment variables."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence

from hvd_gossip.compat.warning import warn_renamed
from hvd_gossip.utils import spec_string

__all__ = ["current_arguments", "current_method_name", "current_option", "current_spec", "quiet", "read_variable"]

COMMANDS = {"plan": "recommend"}
OPTIONS = {"wire": "compression", "allreduce": "allreduce_backend", "rate": "lr"}
"""Options of a run, and groups of them."""
COMMAND_OPTIONS = {
    "train": OPTIONS,
    "simulate": OPTIONS,
    "graph": {"wire-bytes": "bytes_per_parameter"},
    "recommend": {"wire-bytes": "bytes_per_parameter", "ranks-per-node": "ranks_per_node"},
    "dbench": {"dry-run": "dry_run", "rates": "learning_rates"},
    "bench": {"batch": "batch_size", "step": "model", "wires": "compressions"},
}
"""For each command its flags, and the names in the files that it reads."""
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
METHOD_NAMES = {"gossip, default": "gossip, adaptive groups", "default, bf16": "adaptive groups, bf16"}
"""Parts of the names of the methods of `bench`."""
VARIABLES = {
    "HVD_GOSSIP_STALL_SECONDS": "HVD_GOSSIP_STALL_CHECK_TIME_SECONDS",
    "HVD_GOSSIP_STALL_END_SECONDS": "HVD_GOSSIP_STALL_SHUTDOWN_TIME_SECONDS",
}

Tell = Callable[[str, str], None]
"""A function that is called with each old spelling and the new one."""


def quiet(old: str, new: str) -> None:
    """Tell nothing: what a release has stored is no spelling of the user's."""


def current_option(command: str, name: str, tell: Tell = warn_renamed) -> str:
    """Return today's dotted name of an option of a command.

    Example:
        >>> current_option("train", "rate.base", quiet)
        'lr.base'
    """
    first, dot, rest = name.partition(".")
    new = COMMAND_OPTIONS.get(command, {}).get(first, first)
    if new != first:
        tell(f"the option {first}", new)
    return new + dot + rest


def current_arguments(words: Sequence[str]) -> list[str]:
    """Return a command line, without the program's name, in today's spelling."""
    result = list(words)
    if result and result[0] in COMMANDS:
        warn_renamed(f"the command {result[0]}", COMMANDS[result[0]])
        result[0] = COMMANDS[result[0]]
    for index, word in enumerate(result):
        if word == "--":
            break
        if word.startswith("--"):
            # A plus appends to a list.
            name = word[2:].partition("=")[0].removesuffix("+")
            result[index] = word.replace(name, current_option(result[0], name), 1)
    return result


def current_spec(kind: str, text: str, tell: Tell = warn_renamed) -> str:
    """Return the spec string of an algorithm, graph or link in today's spelling; any other text stays as it is.

    Example:
        >>> current_spec("algorithm", "every:h=4,of=(dasgd:tau=2,d=1)", quiet)
        'periodic_gossip:period=4,base=(dasgd:period=2,delay=1)'
    """
    try:
        spec_string.parse(text)
    except ValueError:
        # Whoever builds it tells what is wrong.
        return text
    new = respell(text, NAMES[kind])
    if new != text:
        tell(f"the {kind} {text}", new)
    return new


def current_method_name(text: str, tell: Tell = warn_renamed) -> str:
    """Return a part of the name of a method of `bench` in today's spelling.

    Example:
        >>> current_method_name("gossip, default, bf16", quiet)
        'gossip, adaptive groups, bf16'
    """
    new = text
    for old_part, new_part in METHOD_NAMES.items():
        new = new.replace(old_part, new_part)
    if new != text:
        tell(f"the method {text!r}", repr(new))
    return new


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


def read_variable(name: str, default: str) -> str:
    """Return an environment variable, which may be set under its old name."""
    for old, new in VARIABLES.items():
        if new == name and old in os.environ:
            warn_renamed(old, new)
            default = os.environ[old]
    return os.environ.get(name, default)
