"""The settings that an implementation searches: combinations of values for its options, or for its method's."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from itertools import product
from pathlib import Path
from typing import Any

from hvd_gossip.utils import spec_string
from hvd_gossip.utils.limits import MAX_RUNS

__all__ = [
    "SEPARATOR",
    "SPECS",
    "Setting",
    "check_search",
    "combinations",
    "setting_in",
    "setting_text",
    "with_setting",
]

type Setting = tuple[tuple[str, Any], ...]
"""A value for each searched option."""
SPECS = ("algorithm.", "graph.")
"""These prefixes name an option within a spec string."""
SEPARATOR = "@"
"""Precedes the setting in the name of a run folder."""
MAX_TEXT_BYTES = 120


def combinations(search: Mapping[str, list[Any]]) -> list[Setting]:
    """Return the settings of a search.

    Example:
        >>> list(map(setting_text, combinations({"algorithm.gamma": [0.1, 0.3], "optimizer.momentum": [0]})))
        ['gamma=0.1,momentum=0', 'gamma=0.3,momentum=0']
    """
    return [tuple(zip(search, values, strict=True)) for values in product(*search.values())]


def setting_text(setting: Setting) -> str:
    """Return a setting as it stands in reports and in the names of folders."""
    pairs = ((name.rpartition(".")[2], f"{value:g}" if isinstance(value, float) else value) for name, value in setting)
    return ",".join(f"{name}={re.sub(r'[^\w.+-]', '_', str(value))}" for name, value in pairs)


def setting_in(folder: Path) -> str:
    """Return the `setting_text` in the name of a run folder, which is empty without a search."""
    return folder.name.partition(SEPARATOR)[2].removesuffix("-tuning")


def check_search(search: Mapping[str, Any]) -> None:
    """Raise a ValueError unless a search has a list for each option, and its settings can name folders."""
    if not search:
        raise ValueError("expected options with lists of values, such as {algorithm.gamma: [0.1, 0.3]}")
    for name, values in search.items():
        if not (isinstance(values, list) and values and all(isinstance(v, bool | int | float | str) for v in values)):
            raise ValueError(f"{name} must be a list of numbers or words, but got {values}")
    if math.prod(map(len, search.values())) > MAX_RUNS:
        raise ValueError(f"there are more than {MAX_RUNS:,} combinations")
    texts = list(map(setting_text, combinations(search)))
    if len(set(texts)) < len(texts):
        raise ValueError("values must differ in their letters or first six digits, which name the runs")
    if max(len(text.encode()) for text in texts) > MAX_TEXT_BYTES:
        raise ValueError(f"names and values may take {MAX_TEXT_BYTES} bytes together, because they name the runs")


def with_setting(options: Mapping[str, Any], setting: Setting) -> dict[str, Any]:
    """Return the options of a run with a setting.

    Raises:
        ValueError: The spec string of a searched option is missing, or has that option already.
    """
    changed = dict(options)
    for name, value in setting:
        if not name.startswith(SPECS):
            changed[name] = value
            continue
        kind, _, option = name.partition(".")
        if not changed.get(kind):
            raise ValueError(f"the search has {name}, but the implementation names no {kind}")
        if option in spec_string.parse(changed[kind])[1]:
            raise ValueError(f"the search has {name}, which {kind} {changed[kind]!r} sets already. Remove one of them.")
        text = f"({value})" if "," in str(value) else value
        changed[kind] = spec_string.with_option(changed[kind], **{option: text})
    return changed
