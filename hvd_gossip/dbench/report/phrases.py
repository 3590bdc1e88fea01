"""Names, lists and amounts as they stand in the sentences of a report."""

from __future__ import annotations

import math
from collections.abc import Sequence

from hvd_gossip.dbench.report.groups import Group
from hvd_gossip.dbench.runs import Run
from hvd_gossip.dbench.seed_noise import Estimate
from hvd_gossip.utils.plotting import counted

__all__ = ["amount", "effect_text", "listed", "names_of", "plus_minus", "quoted"]

MAX_NAMES_LENGTH = 100
"""Characters of a list of implementations in a sentence; the table below it names all."""


def quoted(name: str) -> str:
    """Return a name as it can stand in a sentence; those made of algorithm and graph have commas."""
    return f"'{name}'" if "," in name else name


def listed(items: Sequence[str]) -> str:
    """Join items with commas and a final "and"."""
    *leading, last = items
    return f"{', '.join(leading)} and {last}" if leading else last


def names_of(groups: Sequence[Group]) -> str:
    """Return the names of implementations, or their number if the list would be long."""
    names = list(dict.fromkeys(quoted(group.implementation) for group in groups))
    text = listed(names)
    return text if len(names) == 1 or len(text) <= MAX_NAMES_LENGTH else counted(len(names), "implementation")


def amount(run: Run, value: float) -> str:
    """Return the size of a difference in the metric of a run, with its unit."""
    return f"{value:.2f} points" if run.in_percent else f"{value:.3g}"


def plus_minus(run: Run, effect: Estimate) -> str:
    """Return a difference in the metric of a run with its sign, and half of its interval if it has one."""
    digits = ".2f" if run.in_percent else ".3g"
    # Adding 0.0 turns -0.0 into 0.0.
    value = round(effect.value, 2 if run.in_percent else 12) + 0.0
    return f"{value:+{digits}}" + ("" if math.isnan(effect.half_width) else f" ± {effect.half_width:{digits}}")


def effect_text(run: Run, effect: Estimate) -> str:
    """Return `plus_minus` with its unit, and with the reason if there is no interval."""
    text = plus_minus(run, effect) + " points" * run.in_percent
    return f"{text} (the seeds give no interval)" if math.isnan(effect.half_width) else text
