"""The learning rates of runs, and the runs by which an experiment has chosen them."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import Any

from hvd_gossip.compat.runs import experiment_layout
from hvd_gossip.dbench.naming import experiment_name
from hvd_gossip.dbench.runs import Run, score
from hvd_gossip.train import config as configuration

__all__ = ["learning_rate", "split"]


def split(runs: list[Run]) -> tuple[list[Run], list[Run]]:
    """Return the runs that show results, and those by which experiments have chosen learning rates.

    The latter are evaluated on validation samples, and cannot be compared with results on the test set.

    Raises:
        ValueError: there are no results.
    """
    tuning = {id(run) for run in runs if run.is_validated and experiment_name(run)} | set(map(id, outdone(runs)))
    results = [run for run in runs if id(run) not in tuning]
    if not results:
        raise ValueError(
            f"got {len(runs)} runs that try learning rates, and no result: expected runs with the rates chosen, let "
            "the experiment go on"
        )
    return results, [run for run in runs if id(run) in tuning]


def outdone(runs: list[Run]) -> list[Run]:
    """Return the runs whose rate was not chosen, of experiments that try rates without validation samples."""
    tried: dict[tuple[Path, str, int], list[Run]] = {}
    for run in runs:
        if (name := experiment_name(run)) and not experiment_layout(run.folder.parent).validates:
            tried.setdefault((run.folder.parent, name, run.config["n"]), []).append(run)
    return [run for members in tried.values() for run in members if learning_rate(run) != chosen_rate(members)]


def chosen_rate(runs: list[Run]) -> Any:
    """Return the rate that further seeds have taken, or else the smallest one with the best result."""
    seeds = Counter(map(learning_rate, runs))
    results = ((learning_rate(run), score(run.final_metric(), run.higher_is_better)) for run in runs)
    return min((-seeds[rate], -result, rate) for rate, result in results)[2]


def learning_rate(run: Run) -> Any:
    """Return the learning rate of one replica."""
    return configuration.flat(run.config).get("lr.base")
