"""The YAML file of an experiment: reading and checking it, and the copy in the folder of its runs."""

from __future__ import annotations

import dataclasses
import shlex
import unicodedata
from functools import partial
from pathlib import Path
from string import Formatter
from typing import Any

import yaml

from hvd_gossip.compat.runs import ADDED_OPTIONS, current_options, experiment_layout
from hvd_gossip.compat.spellings import Tell, current_option, quiet
from hvd_gossip.compat.warning import warn_renamed
from hvd_gossip.dbench.experiment import Experiment, run_specs
from hvd_gossip.train import setup
from hvd_gossip.train.options import TrainConfig
from hvd_gossip.utils.files import write
from hvd_gossip.utils.options import parse_values
from hvd_gossip.utils.yaml_files import read_mapping

__all__ = ["check_folder", "implementations", "read", "save"]

MAX_RUNS = 10_000


def read(path: Path) -> Experiment:
    """Read and check an experiment.

    Args:
        path: its YAML file.

    Raises:
        ValueError: the file cannot be read, or the experiment cannot be run.
    """
    experiment = load(path, warn_renamed)
    folder = Path(experiment.folder).expanduser()
    if path.resolve() == copy_path(folder).resolve() and not any(folder.glob("*/config.yaml")):
        raise ValueError(f"{path} lies where the experiment keeps its copy: rename the file, or choose another folder")
    # The runs that are left must be comparable with those that are done.
    saved = read_copy(folder)
    if saved and not saved.options["fit_recipe"]:
        experiment.options.setdefault("fit_recipe", False)
    try:
        check(experiment)
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from error
    return experiment


def load(path: Path, tell: Tell) -> Experiment:
    """Return the experiment in a file, with dotted names of options in today's spelling.

    Raises:
        ValueError: the file cannot be read, an entry is unknown or missing, or a value does not fit.
    """
    values = read_mapping(path)
    common, named = values.pop("options", None), values.pop("implementations", None)
    try:
        given = parse_values(Experiment, values, partial(current_option, "dbench", tell=tell))
        given = {name: value for name, value in {**given, "implementations": named}.items() if value is not None}
        if missing := [name for name in ("folder", "implementations", "scales") if name not in given]:
            raise ValueError(f"{', '.join(missing)} is missing")
        given["implementations"] = {
            str(name): train_options(f"implementations.{name}", options, tell)
            for name, options in as_mapping("implementations", named).items()
        }
        return Experiment(**given, options=train_options("options", common, tell))
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from error


def as_mapping(entry: str, values: Any) -> dict[Any, Any]:
    """Return the names and values of an entry, which may be empty."""
    if not isinstance(values, dict | None):
        raise ValueError(f"got {values} for {entry}: expected names and values")
    return values or {}


def train_options(entry: str, values: Any, tell: Tell) -> dict[str, Any]:
    """Return dotted names and values of the options of hvd-gossip train in an entry of an experiment.

    Raises:
        ValueError: an option is unknown, or a value does not fit; names the entry.
    """
    values = as_mapping(entry, values)
    try:
        options = parse_values(TrainConfig, values, partial(current_option, "train", tell=tell))
    except ValueError as error:
        raise ValueError(f"{entry}: {error}") from error
    return current_options(options, tell)


def check(experiment: Experiment) -> None:
    """Check that every run of an experiment is possible, before the first one starts.

    Raises:
        ValueError: an option or a run is impossible; the message names it.
    """
    for name in ("implementations", "scales", "seeds", "learning_rates"):
        values = list(getattr(experiment, name))
        if (not values and name != "learning_rates") or len(set(values)) < len(values):
            raise ValueError(f"the experiment's {name} are {values}: expected at least one, each once")
    for name in experiment.implementations:
        if not name or not all(sign in "_.+-" or unicodedata.category(sign)[0] in "LMN" for sign in name):
            raise ValueError(f"got the implementation {name!r}: expected a name of letters, digits, and any of _ . + -")
    each = len(experiment.seeds) + len(experiment.learning_rates) * (len(experiment.learning_rates) > 1)
    if (runs := len(experiment.implementations) * len(experiment.scales) * each) > MAX_RUNS:
        raise ValueError(f"the experiment has {runs:,} runs, more than the limit of {MAX_RUNS:,}: split it")
    check_launch(experiment.launch)
    for spec in run_specs(experiment):
        try:
            setup.check(spec.config(), spec.n)
        except ValueError as error:
            raise ValueError(f"run {spec.name}: {error}") from error


def check_launch(launch: str) -> None:
    """Check that a command to start a run can be filled in, and split into words as a shell does."""
    try:
        fields = {name for _, name, _, _ in Formatter().parse(launch) if name is not None}
        shlex.split(launch)
    except ValueError as error:
        raise ValueError(f"got launch = {launch!r}: {error}") from error
    if fields != {"n", "options"}:
        raise ValueError(f"got launch = {launch!r}: expected {{n}} and {{options}}, and nothing else in braces")


def copy_path(folder: Path) -> Path:
    """Return the file in the folder of the runs that holds their experiment."""
    return folder / experiment_layout(folder).file


def entries(experiment: Experiment) -> dict[str, Any]:
    """Return what the copy holds: all but the number of jobs, which changes no result."""
    values = dataclasses.asdict(experiment)
    del values["jobs"]
    if values["options"].get("fit_recipe") is None:
        values["options"]["fit_recipe"] = True
    return values


def save(experiment: Experiment, folder: Path) -> None:
    """Write the copy, unless there is one."""
    if not (path := copy_path(folder)).exists():
        write(path, yaml.safe_dump(entries(experiment), sort_keys=False).encode())


def read_copy(folder: Path) -> Experiment | None:
    """Return the experiment whose runs lie in a folder, if there is one.

    Raises:
        ValueError: the copy cannot be read.
    """
    if not (path := copy_path(folder)).exists():
        return None
    saved = load(path, quiet)
    return dataclasses.replace(saved, options=ADDED_OPTIONS | saved.options)


def check_folder(experiment: Experiment, folder: Path) -> None:
    """Check that a folder holds no runs of another experiment.

    Raises:
        ValueError: it does; the message names the options that differ.
    """
    if (saved := read_copy(folder)) is None:
        return
    old = entries(saved)
    differing = [name for name, value in entries(experiment).items() if old[name] != value]
    if differing or list(saved.implementations) != list(experiment.implementations):
        raise ValueError(
            f"{folder} holds the runs of another experiment, see {copy_path(folder)}, which differs in "
            f"{', '.join(differing) or 'the order of its implementations'}: choose another folder"
        )


def implementations(folder: Path) -> list[str]:
    """Return the names of the implementations whose runs lie in a folder, in their order; none without a valid file."""
    try:
        return [str(name) for name in read_mapping(copy_path(folder))["implementations"]]
    except (ValueError, KeyError, TypeError):
        return []
