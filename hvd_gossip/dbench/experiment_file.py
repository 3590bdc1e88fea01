"""The YAML file of an experiment: reading and checking it, and the copy in the folder of its runs."""

from __future__ import annotations

import dataclasses
import re
import shlex
import unicodedata
from functools import lru_cache, partial
from pathlib import Path
from string import Formatter
from typing import Any, NamedTuple

import yaml

from hvd_gossip.dbench.experiment import BUDGETS, GRID, OWN_ENTRIES, TRAIN_OPTIONS, Experiment, run_specs
from hvd_gossip.dbench.launch import simulation_arguments
from hvd_gossip.dbench.settings import SPECS, check_search
from hvd_gossip.graphs.registry import AUTO
from hvd_gossip.migrations.experiments import OLD_TUNING, experiment_layout, explicit_entries
from hvd_gossip.migrations.runs import ADDED_OPTIONS, current_options
from hvd_gossip.migrations.spellings import current_option
from hvd_gossip.train import extension, setup
from hvd_gossip.train.config import RECIPE_RULES, check_simulated, check_values
from hvd_gossip.utils.files import write
from hvd_gossip.utils.limits import MAX_RUNS
from hvd_gossip.utils.options import option_types, parse_values
from hvd_gossip.utils.spec_string import convert
from hvd_gossip.utils.terminal import shell_path
from hvd_gossip.utils.yaml_files import read_mapping, read_stored

__all__ = [
    "Outline",
    "changes",
    "check_folder",
    "copy_path",
    "entries",
    "outline",
    "previews_extension",
    "read",
    "read_copy",
    "save",
    "without_resources",
    "write_copy",
]

ENTRY_TYPES = option_types(Experiment)
MAX_LABEL_LENGTH = 80
RESOURCE_OPTION = re.compile(r"\s+--(gpus[_-]per[_-]rank|cores[_-]per[_-]rank|device)(=|\s+)\w+")


def read(path: Path, is_dry_run: bool = False) -> Experiment:
    """Read and check an experiment.

    Args:
        path: its YAML file.
        is_dry_run: whether to leave its extension unexecuted if `previews_extension` says so.

    Raises:
        ValueError: the file cannot be read, or the experiment cannot be run.
    """
    experiment = load(path)
    folder = experiment.path
    if path.resolve() == copy_path(folder).resolve() and not has_runs(folder):
        raise ValueError(f"The experiment would overwrite {path} with its own copy. Rename it or change `folder`.")
    # The runs that are left must be comparable with those that are done.
    saved = read_copy(folder)
    for name, default in RECIPE_RULES.items():
        if saved and saved.options[name] != default:
            experiment.options.setdefault(name, saved.options[name])
    if saved and has_rates(saved):
        experiment.tune_by = experiment.tune_by or saved.tune_by
    try:
        is_preview = is_dry_run and previews_extension(experiment)
        if is_preview:
            extension.check_file(str(experiment.extension))
        else:
            extension.load(experiment.extension)
        check(experiment, checks_methods=not is_preview)
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from error
    return experiment


def previews_extension(experiment: Experiment) -> bool:
    """Return whether an experiment has an extension that a dry run must not execute.

    A dry run is also how one looks at an experiment of somebody else. A budget cannot be computed without the code.
    """
    if experiment.extension is None or experiment.budgets:
        return False
    saved = read_copy(experiment.path)
    return saved is None or saved.extension != experiment.extension


def has_rates(experiment: Experiment) -> bool:
    """Return whether any implementation has learning rates other than the recipe's, or a search."""
    grids = map(experiment.grid, experiment.implementations)
    return any(grid.learning_rates or grid.is_tuned for grid in grids)


def has_runs(folder: Path) -> bool:
    """Return whether any run of an experiment has created its folder."""
    return any(folder.glob("*/config.yaml"))


def load(path: Path) -> Experiment:
    """Return the experiment in a file, with dotted names of options in today's spelling.

    Raises:
        ValueError: the file cannot be read, an entry is unknown or missing, or a value does not fit.
    """
    values = read_mapping(path)
    common, named = values.pop("options", None), values.pop("implementations", None)
    try:
        given = parse_values(ENTRY_TYPES, values, partial(current_option, "experiment"), MAX_RUNS)
        given["implementations"] = named or None
        given = {name: value for name, value in given.items() if value is not None}
        if missing := [name for name in ("folder", "implementations", "scales") if name not in given]:
            raise ValueError(f"{', '.join(missing)} is missing")
        given["implementations"] = {
            name: implementation(f"implementations.{name}", options)
            for name, options in as_mapping("implementations", named).items()
        }
        return Experiment(**given, options=train_options("options", common))
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from error


def as_mapping(entry: str, values: Any) -> dict[Any, Any]:
    """Return the names and values of an entry, which may be empty."""
    if not isinstance(values, dict | None):
        raise ValueError(f"{entry} must be a mapping of names to values, but got {values}")
    return values or {}


def implementation(entry: str, values: Any) -> dict[str, Any]:
    """Return the options of an implementation, and those of `OWN_ENTRIES` that it has."""
    values = as_mapping(entry, values)
    grid = {key: value for key, value in values.items() if key in GRID}
    options = train_options(entry, {key: value for key, value in values.items() if key not in OWN_ENTRIES})
    # A key without a value is read as an empty mapping.
    if values.get("label") not in (None, {}):
        options["label"] = read_label(f"{entry}.label", values["label"])
    if values.get("search") not in (None, {}):
        options["search"] = read_search(f"{entry}.search", values["search"])
    try:
        return options | parse_values(ENTRY_TYPES, grid, max_items=MAX_RUNS)
    except ValueError as error:
        raise ValueError(f"{entry}: {error}") from error


def read_label(entry: str, value: Any) -> str:
    """Return a label, without the line break that ends a block of YAML."""
    text = str(value).strip()
    if isinstance(value, dict | list) or len(text.splitlines()) != 1 or len(text) > MAX_LABEL_LENGTH:
        raise ValueError(f"{entry} must be one line of at most {MAX_LABEL_LENGTH} characters. Put it in quotes.")
    return text


def read_search(entry: str, values: Any) -> dict[str, list[Any]]:
    """Return the values of each searched option, by its dotted name."""
    given: dict[str, Any] = {}
    for name, value in as_mapping(entry, values).items():
        given |= {f"{name}.{key}": value[key] for key in value} if isinstance(value, dict) else {str(name): value}
    try:
        check_search(given)
    except ValueError as error:
        raise ValueError(f"{entry}: {error}") from error
    search = {}
    for name, listed in given.items():
        if name.startswith(SPECS):
            search[name] = [convert(value) if isinstance(value, str) else value for value in listed]
        elif "." not in name and name not in TRAIN_OPTIONS:
            raise ValueError(f"{entry}: {name} is no option of a run. Write algorithm.{name} or graph.{name}.")
        else:
            for value in listed:
                [(current, parsed)] = train_options(entry, {name: value}).items()
                search.setdefault(current, []).append(parsed)
    return search


def train_options(entry: str, values: Any) -> dict[str, Any]:
    """Return dotted names and values of the options of hvd-gossip train in an entry of an experiment.

    Raises:
        ValueError: an option is unknown, or a value does not fit; names the entry.
    """
    values = as_mapping(entry, values)
    try:
        options = parse_values(TRAIN_OPTIONS, values, partial(current_option, "run"))
    except ValueError as error:
        raise ValueError(f"{entry}: {error}") from error
    return current_options(options)


def check(experiment: Experiment, checks_methods: bool = True) -> None:
    """Check that every run of an experiment is possible, before the first one starts.

    Args:
        experiment: the experiment.
        checks_methods: whether to build the algorithms and graphs, which needs the experiment's extension.

    Raises:
        ValueError: an option or a run is impossible; the message names it.
    """
    for entry in ("implementations", *GRID):
        check_list(entry, list(getattr(experiment, entry)))
    grids = {name: experiment.grid(name) for name in experiment.implementations}
    runs = 0
    for name, grid in grids.items():
        if not name or not all(sign in "_.+-" or unicodedata.category(sign)[0] in "LMN" for sign in name):
            raise ValueError(f"Invalid implementation name {name!r}. Use only letters, digits and any of _ . + -")
        for entry in GRID:
            check_list(f"implementations.{name}.{entry}", getattr(grid, entry))
        if experiment.tune_only and not (grid.learning_rates or "search" in experiment.implementations[name]):
            raise ValueError(f"tune_only requires learning_rates, but {name} has none.")
        tried = max(1, len(grid.learning_rates)) * len(experiment.settings(name))
        runs += len(grid.scales) * (len(grid.seeds) + tried * grid.is_tuned)
    labels = [own.get("label", name) for name, own in experiment.implementations.items()]
    check_list("The labels of the implementations", labels)
    if experiment.extend_rates and all(len(grid.learning_rates) < 2 for grid in grids.values()):
        raise ValueError("extend_rates requires at least two learning_rates, because it continues their ratio.")
    has_search = any("search" in own for own in experiment.implementations.values())
    validated = {"search": has_search, "tune_only": experiment.tune_only, "tune_epochs": experiment.tune_epochs}
    for entry, is_used in validated.items():
        if is_used and not experiment_layout(experiment.path).validates:
            raise ValueError(
                f"{entry} needs a new folder, because this experiment was begun without validation samples."
            )
    if experiment.tune_epochs and not any(grid.is_tuned for grid in grids.values()):
        raise ValueError("tune_epochs requires several learning_rates or a search, since nothing is tuned otherwise.")
    if experiment.tune_epochs and experiment.budgets:
        raise ValueError(f"tune_epochs cannot be combined with {experiment.budgets[0]}. Remove one of them.")
    if runs > MAX_RUNS:
        raise ValueError(f"The experiment has {runs:,} runs, more than the limit of {MAX_RUNS:,}. Split it up.")
    check_launch(experiment.launch)
    for spec in run_specs(experiment):
        try:
            config = spec.config()
            if not checks_methods:
                check_values(config, spec.n)
                continue
            if simulation_arguments(shlex.split(experiment.launch)):
                check_simulated(config)
                setup.method_of(config, is_simulated=True)
            elif config.group_size == "node":
                # Only the job knows how many nodes its graph has.
                config = dataclasses.replace(config, group_size="1", graph=AUTO)
            setup.check(config, spec.n)
        except ValueError as error:
            raise ValueError(f"run {spec.name}: {error}") from error


def check_list(entry: str, values: list[Any]) -> None:
    """Check that a list has no duplicates. Only that of the learning rates may be empty."""
    if (not values and not entry.endswith("learning_rates")) or len(set(values)) < len(values):
        raise ValueError(f"{entry} must have at least one entry and no duplicates, but got {values}")
    if entry.endswith("learning_rates") and len({f"{rate:g}" for rate in values}) < len(values):
        raise ValueError(f"{entry} must differ in their first six digits, which name the runs, but got {values}")


def check_launch(launch: str) -> None:
    """Check that a command to start a run can be filled in, and split into words as a shell does."""
    # Text that is copied from a web page can contain no-break spaces, at which a shell does not split words.
    unquoted = re.sub(r"(['\"]).*?\1", "", launch)
    if space := re.search(r"[^\S \t\r\n]", unquoted):
        raise ValueError(f"launch contains the special space U+{ord(space[0]):04X}. Replace it with an ordinary space.")
    try:
        fields = {name for _, name, _, _ in Formatter().parse(launch) if name is not None}
        shlex.split(launch)
    except ValueError as error:
        raise ValueError(f"launch = {launch!r} cannot be parsed: {error}") from error
    if fields != {"n", "options"}:
        raise ValueError(f"launch must contain {{n}} and {{options}} and no other placeholder, but got {launch!r}")


def copy_path(folder: Path) -> Path:
    """Return the file in the folder of the runs that holds their experiment."""
    return folder / experiment_layout(folder).file


def entries(experiment: Experiment) -> dict[str, Any]:
    """Return what the copy holds: all but what changes no result of a run."""
    values = dataclasses.asdict(experiment)
    values.pop("selected_scales", None)
    del values["jobs"], values["extend_rates"], values["tune_only"]
    for options in (values["options"], *values["implementations"].values()):
        options.pop("keep_checkpoints", None)
        options.pop("merge", None)
    for name, default in RECIPE_RULES.items():
        if values["options"].get(name) is None:
            values["options"][name] = default
    return values | {"tune_by": experiment.tune_by or "loss"}


def save(experiment: Experiment, folder: Path) -> None:
    """Write the copy; one that is there takes what the experiment has added."""
    values = entries(experiment)
    if saved := read_copy(folder):
        old = entries(saved)
        added = {name: list(dict.fromkeys(old[name] + values[name])) for name in GRID}
        values = old | added | {"implementations": old["implementations"] | values["implementations"]}
        values["extension"] = experiment.extension or saved.extension
        values["launch"] = experiment.launch
        if values == old:
            return
    write_copy(values, copy_path(folder))


def write_copy(values: dict[str, Any], path: Path) -> None:
    """Write the `entries` of an experiment to a file."""
    write(path, yaml.safe_dump(values, sort_keys=False).encode())


def read_copy(folder: Path) -> Experiment | None:
    """Return the experiment whose runs lie in a folder, if there is one.

    Raises:
        ValueError: the copy cannot be read.
    """
    if not (path := copy_path(folder)).exists():
        return None
    saved = load(path)
    rules = {name: ADDED_OPTIONS[name] for name in RECIPE_RULES}
    return dataclasses.replace(saved, options=rules | saved.options, tune_by=saved.tune_by or OLD_TUNING)


def check_folder(experiment: Experiment, folder: Path) -> None:
    """Check that the runs in a folder are comparable with those of an experiment, which may have further ones.

    An edit of one implementation is no conflict. `changes` finds those.

    Raises:
        ValueError: they are not; the message names what differs.
    """
    saved = read_copy(folder)
    if not saved:
        return
    differing = conflicts(explicit_entries(entries(saved)), explicit_entries(entries(experiment)), folder)
    if not differing:
        return
    advice = "In an existing experiment, you can only edit implementations, and add seeds, scales and values to try."
    if has_runs(folder):
        advice += f" To resume its runs, use: hvd-gossip dbench {shell_path(copy_path(folder))}"
    raise ValueError(
        f"{folder} holds the runs of another experiment (see {copy_path(folder)}), which differs in "
        f"{', '.join(differing)}. Choose another folder. {advice}"
    )


def conflicts(old: dict[str, Any], new: dict[str, Any], folder: Path) -> list[str]:
    """Return in words what keeps the entries of an experiment from going on with the runs of earlier ones."""
    has_budget = any(old[name] for name in BUDGETS)

    def first_differs(name: str) -> bool:
        return bool(next(iter(old[name])) != next(iter(new[name])))

    found = {
        # Until a run has started, the command may be corrected.
        "launch": has_runs(folder) and without_resources(old["launch"]) != without_resources(new["launch"]),
        **{name: old[name] != new[name] for name in (*BUDGETS, "tune_epochs")},
        "the first implementation, which sets the budget": has_budget and first_differs("implementations"),
        "the first scale, which sets the budget": old["equal_steps"] and first_differs("scales"),
    }
    shared = tuning_conflicts(old, new, folder)
    found |= dict.fromkeys(shared, True)
    edited = old | {"implementations": new["implementations"]}
    for name in sorted(old["implementations"].keys() & new["implementations"].keys()):
        own = tuning_conflicts(entries_for(edited, name), entries_for(new, name), folder)
        found |= {f"{what} ({name})": True for what in own if what not in shared}
    options = [f"options ({text})" for text in changed_options(old["options"], new["options"])]
    return [what for what, differs in found.items() if differs] + options


def changed_options(old: dict[str, Any], new: dict[str, Any]) -> list[str]:
    """Return in words the options of runs that differ."""
    names = [name for name in old | new if name not in OWN_ENTRIES and old.get(name) != new.get(name)]
    return [f"{name}: {old.get(name)}, now {new.get(name)}" for name in names]


def changes(saved: Experiment, experiment: Experiment) -> dict[str, tuple[list[str], list[str]]]:
    """Return in words how the options and the tuning have changed, for each implementation of both experiments."""
    old = explicit_entries(entries(saved))
    new = explicit_entries(entries(experiment))
    found = {}
    for name in old["implementations"].keys() & new["implementations"].keys():
        options = [values["options"] | values["implementations"][name] for values in (old, new)]
        tuning = tuning_conflicts(entries_for(old, name), entries_for(new, name), experiment.path)
        found[name] = changed_options(*options), tuning
    return found


def without_resources(launch: str) -> str:
    """Return a command without its GPUs, cores and device, which may change when an experiment resumes.

    Example:
        >>> without_resources("hvd-gossip launch -n {n} --gpus_per_rank 1 train --device cuda {options}")
        'hvd-gossip launch -n {n} train {options}'
    """
    return RESOURCE_OPTION.sub("", launch)


def entries_for(values: dict[str, Any], name: str) -> dict[str, Any]:
    """Return the entries of an experiment as one of its implementations overrides them."""
    own = values["implementations"][name]
    return values | {entry: own[entry] for entry in (*GRID, "search") if own.get(entry) is not None}


def tuning_conflicts(old: dict[str, Any], new: dict[str, Any], folder: Path) -> list[str]:
    """Return the conflicts that concern the choice of the learning rate."""
    before = set(old["learning_rates"])
    now = set(new["learning_rates"])
    may_add_rates = bool(before) and experiment_layout(folder).validates
    searched = old.get("search", {})
    search = new.get("search", {})
    was_tuned = len(before) > 1 or bool(searched)
    found = {
        "search": list(searched) != list(search) or any(set(searched[name]) - set(search[name]) for name in search),
        "tune_by": was_tuned and old["tune_by"] != new["tune_by"],
        "learning_rates": not before <= now if may_add_rates else before != now,
        "the first seed, which is used to tune the learning rate": was_tuned and old["seeds"][0] != new["seeds"][0],
    }
    return [what for what, differs in found.items() if differs]


class Outline(NamedTuple):
    """What a report needs to know of an experiment.

    Attributes:
        labels: what a report calls each implementation, by its name and in the order of the experiment.
        budget: what is held equal: "epochs", "bytes", "steps" or "time".
        tune_by: what learning rates are chosen by.
    """

    labels: dict[str, str]
    budget: str = "epochs"
    tune_by: str = OLD_TUNING


def outline(folder: Path) -> Outline:
    """Return the outline of the experiment whose runs lie in a folder; an empty one without a valid copy."""
    try:
        status = (path := copy_path(folder)).stat()
        return read_outline(path, status.st_mtime_ns, status.st_size)
    except OSError, ValueError, KeyError, TypeError, AttributeError:
        return Outline({})


@lru_cache(maxsize=16)
def read_outline(path: Path, *version: int) -> Outline:
    """Read the outline in a version of a copy."""
    values = read_stored(path)
    budget = next((name.removeprefix("equal_") for name in BUDGETS if values.get(name)), "epochs")
    labels = {str(name): str((own or {}).get("label", name)) for name, own in values["implementations"].items()}
    return Outline(labels, budget, values.get("tune_by") or OLD_TUNING)
