"""The folders of experiments that earlier releases have begun. Their remaining runs must match the others."""

from __future__ import annotations

import json
from functools import lru_cache
from pathlib import Path
from typing import Any, Final, NamedTuple

__all__ = ["OLD_TUNING", "default_algorithm", "experiment_layout", "explicit_entries", "lacks_default"]

OLD_TUNING: Final = "metric"
"""What experiments chose learning rates by before they said so."""


class Layout(NamedTuple):
    """How the folder of an experiment is kept.

    Attributes:
        file: the name of the experiment's copy.
        lr_prefix: what stands before the learning rate in the name of a run.
        validates: whether learning rates are chosen by runs of their own on validation samples; otherwise by the
            results of the first seed.
    """

    file: str
    lr_prefix: str
    validates: bool


LAYOUT = Layout("experiment.yaml", "-lr", validates=True)
FIRST_LAYOUT = Layout("plan.yaml", "-r", validates=False)


def experiment_layout(folder: Path) -> Layout:
    """Return the layout that an experiment's folder was begun with, and keeps."""
    has_first_file = (folder / FIRST_LAYOUT.file).exists() and not (folder / LAYOUT.file).exists()
    # Without runs beside it, a file of this name is the user's own.
    return FIRST_LAYOUT if has_first_file and any(folder.glob("*-n*-s*/config.yaml")) else LAYOUT


def explicit_entries(entries: dict[str, Any]) -> dict[str, Any]:
    """Return the entries of an experiment with the defaults spelled out that it has up to `recipe_version` 2."""
    shared = entries["options"]
    if shared["recipe_version"] > 2:
        return entries
    implementations = {
        name: {"algorithm": "dpsgd"} | own if "graph" in own and "algorithm" not in shared else own
        for name, own in entries["implementations"].items()
    }
    return entries | {"options": {"lr.scaling": "linear"} | shared, "implementations": implementations}


def default_algorithm(folder: Path) -> str | None:
    """Return the algorithm of an experiment's runs that name no method, or None for today's default."""
    return "dpsgd" if any(map(lacks_default, folder.absolute().glob("*/about.json"))) else None


@lru_cache(maxsize=4096)
def lacks_default(path: Path) -> bool:
    """Return whether an about.json is from the time when the default was dpsgd, which it then did not record."""
    try:
        about = json.loads(path.read_bytes())
    except OSError, ValueError, RecursionError:
        # A damaged run is reported when it is read.
        return False
    return isinstance(about, dict) and "task" in about and "default_algorithm" not in about
