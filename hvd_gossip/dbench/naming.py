"""The names of implementations: those of the experiment that a run belongs to, or what tells runs apart."""

from __future__ import annotations

from functools import lru_cache

from hvd_gossip.dbench import experiment_file
from hvd_gossip.dbench.runs import Run
from hvd_gossip.train import config as configuration

__all__ = ["VARYING_OPTIONS", "experiment_name", "implementation_names", "position"]

VARYING_OPTIONS = ("n", "seed", *configuration.RESUMABLE_OPTIONS)
"""Options that may differ between the runs of one implementation."""
FITTED_OPTIONS = ("epochs", "data.batch_size", "lr.base")
"""Options that may differ between its scales, as they do with a recipe that is fitted to these."""

names_in_folder = lru_cache(maxsize=16)(experiment_file.implementations)


def implementation_names(runs: list[Run]) -> list[str]:
    """Return the name of each run's implementation.

    Runs of an experiment have the name that the experiment gives them; others are named by algorithm, graph and all
    options that differ between them.
    """
    names = [experiment_name(run) for run in runs]
    options = [
        {name: value for name, value in configuration.flat(run.config).items() if name not in VARYING_OPTIONS}
        for run in runs
    ]
    unnamed = [values for values, name in zip(options, names, strict=True) if name is None]
    in_label = ("graph", "algorithm", "allreduce_backend")
    scales = [run.config["n"] for run, name in zip(runs, names, strict=True) if name is None]

    def differs(key: str) -> bool:
        pairs = {(n * (key in FITTED_OPTIONS), str(values.get(key))) for n, values in zip(scales, unnamed, strict=True)}
        return len(pairs) > len(dict(pairs))

    differing = [key for key in (unnamed[0] if unnamed else {}) if key not in in_label and differs(key)]
    suffixes = [", ".join(f"{key}={values.get(key)}" for key in differing) for values in options]
    return [
        name or (f"{run.label} ({suffix})" if suffix else run.label)
        for run, name, suffix in zip(runs, names, suffixes, strict=True)
    ]


def experiment_name(run: Run) -> str | None:
    """Return the implementation's name in the experiment whose folder the run lies in, or None."""
    suffix = f"-n{run.config['n']}-s{run.config['seed']}"
    names = names_in_folder(run.folder.parent)
    return next((name for name in names if run.folder.name.startswith(name + suffix)), None)


def position(name: str, run: Run) -> int:
    """Return the position of an implementation in its experiment, or 0 without one."""
    names = names_in_folder(run.folder.parent)
    return names.index(name) if name in names else 0
