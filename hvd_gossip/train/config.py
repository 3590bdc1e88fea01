"""Checks and derived values of a training configuration."""

from __future__ import annotations

import dataclasses
import json
import math
import re
import warnings
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from hvd_gossip import tasks
from hvd_gossip.algorithms.method_choice import Method, Request, choose_method, graph_spec
from hvd_gossip.algorithms.registry import GOSSIP, MEAN
from hvd_gossip.comm.mixers.allreduce import ALLREDUCE_BACKENDS
from hvd_gossip.graphs.analysis.machine import Machine, parse_links
from hvd_gossip.graphs.registry import AUTO
from hvd_gossip.migrations.runs import continued_options, stored_options
from hvd_gossip.mixing.dtypes import INT4, compression_dtype
from hvd_gossip.models import MODELS
from hvd_gossip.sim.compute_times import ComputeTimes
from hvd_gossip.tasks import Task, check_folder_options
from hvd_gossip.train.interruptions import parse_interval
from hvd_gossip.train.optimizers import check_optimizer
from hvd_gossip.train.options import OWN, TrainConfig
from hvd_gossip.train.recipe import VERSION, fit, fit_rate, optimizer_name
from hvd_gossip.utils import spec_string
from hvd_gossip.utils.option_checks import check_number
from hvd_gossip.utils.options import plain

__all__ = [
    "RECIPE_RULES",
    "RESUMABLE_OPTIONS",
    "as_list",
    "check_simulated",
    "check_values",
    "clock_model",
    "default_run",
    "differences",
    "flat",
    "folder_options",
    "graph_size",
    "identity",
    "is_evaluated",
    "method_of",
    "nested",
    "parse_failures",
    "remaining_failures",
    "request_of",
    "resolve",
    "run_path",
    "stored",
    "typed_name",
    "unflatten",
    "warn_of_late_failures",
    "with_method",
    "with_optimizer",
]

MAX_SEED = 2**32 - 1
MAX_CONCENTRATION = 1e6
RESUMABLE_OPTIONS = (
    "run", "device", "elastic", "progress", "overlap", "merge", "checkpoint_every", "norms_every", "probe_every",
    "evaluate_every", "placement", "on_failure", "on_divergence", "data.workers", "data.folder", "fit_recipe",
    "transport", "evaluate", "keep_checkpoints", "checkpoint_gap", "compile", "recipe_version", "extension",
    "log_every",
)  # fmt: skip
"""Options that may differ when a run is resumed: they change no step that was taken."""
RECIPE_RULES: dict[str, Any] = {"fit_recipe": True, "recipe_version": VERSION}
"""Options that say how a recipe is applied, with their values in a new run. A run or experiment keeps its own."""
RECIPE_SETTINGS = ("precision", "channels_last", "compile", "evaluate", "checkpoint_gap", "steps_per_epoch")
"""Options whose default is the recipe's field of the same name."""
ALWAYS_STORED = ("task", "graph", "algorithm", "epochs", "n", "seed")
"""Options for which no default stands in: a file without them is damaged."""


def is_evaluated(epoch: int, every: int, epochs: int) -> bool:
    """Return whether an epoch, counted from 1, is evaluated.

    Example:
        >>> [epoch for epoch in range(1, 8) if is_evaluated(epoch, 3, 7)]
        [3, 6, 7]
    """
    return epoch % every == 0 or epoch == epochs


def check_values(config: TrainConfig, n: int) -> None:
    """Check names and numbers that no other part of the package checks.

    Args:
        config: as the user gave it.
        n: the number of replicas.

    Raises:
        ValueError: an unknown name, or a value that is impossible.
    """
    tasks.check_name(config.task)
    check_folder_options(config.task, config.data.folder, folder_options(vars(config.data)))
    if config.model is not None and not tasks.is_user_task(config.task):
        spec_string.check_choice("model", config.model, MODELS)
    spec_string.check_choice("allreduce_backend", config.allreduce_backend, ALLREDUCE_BACKENDS)
    if config.n not in (None, n):
        ranks = "1 rank" if n == 1 else f"{n} ranks"
        raise ValueError(f"n is set to {config.n}, but this job has {ranks}. Use mpirun -n {config.n}, or remove n.")
    check_number("seed", config.seed, lambda seed: seed <= MAX_SEED, f"at most {MAX_SEED}")
    for name, value in flat(nested(config)).items():
        if isinstance(value, float):
            check_number(name, value, math.isfinite, "a finite number")
    expected = f"at most {MAX_CONCENTRATION:.0e} (omit it for IID shards)"
    check_number("data.dirichlet", config.data.dirichlet or 0, lambda value: value <= MAX_CONCENTRATION, expected)
    check_optimizer(with_optimizer(config).optimizer)
    if any(milestone >= 1 for milestone in config.lr.milestones):
        raise ValueError(f"--lr.milestones must be fractions of the run below 1, but got {config.lr.milestones}.")
    clock_model(config, n)
    parse_interval(config.checkpoint_every)
    parse_failures(config.failures, n)
    if config.keep_epochs and not config.init_from:
        raise ValueError("--keep_epochs requires --init_from. Specify the run whose epochs should count.")


def check_simulated(config: TrainConfig) -> None:
    """Check that the simulator has the precision of a run.

    Raises:
        ValueError: it does not.
    """
    if config.precision == "fp16":
        raise ValueError("--precision fp16 needs loss scaling, which is not simulated. Use bf16, or train on ranks.")


def with_optimizer(config: TrainConfig) -> TrainConfig:
    """Return the configuration with the optimizer of its task, where that is known without loading the task."""
    if config.optimizer.name or tasks.is_user_task(config.task):
        return config
    name = tasks.OPTIMIZERS.get(config.task, "sgd")
    return dataclasses.replace(config, optimizer=dataclasses.replace(config.optimizer, name=name))


def request_of(config: TrainConfig) -> Request:
    """Return what the options of a run ask for."""
    has_graph = config.graph != AUTO or config.group_size is not None
    compression = AUTO if config.compression == AUTO else compression_dtype(config.compression)
    return Request(config.algorithm, has_graph, config.fit_to_link, config.overlap, compression)


def method_of(config: TrainConfig) -> Method:
    """Return the method of a new run on one node, or that of a run whose options are explicit."""
    return choose_method(request_of(config))


def with_method(config: TrainConfig, method: Method) -> TrainConfig:
    """Return the configuration with explicit options for a method."""
    compression = config.compression
    if compression == AUTO and method.compression != AUTO:
        compression = "int4" if method.compression is INT4 else "none"
    return dataclasses.replace(config, algorithm=method.spec, compression=compression)


def parse_failures(text: str | None, n: int) -> dict[int, list[int]]:
    """Return the ranks that die, by the number of steps that they have taken before.

    Args:
        text: `RANK@STEP`, or several of them with commas between; None for no failure.
        n: the number of ranks.

    Raises:
        ValueError: the text has another form, or names a rank twice or one that does not exist, or all ranks.

    Example:
        >>> parse_failures("2@120,5@300,1@120", 8)
        {120: [2, 1], 300: [5]}
    """
    failures = defaultdict(list)
    for entry in text.split(",") if text else ():
        match = re.fullmatch(r"(\d+)@(\d+)", entry.strip())
        if not match or int(match[1]) >= n:
            raise ValueError(f"--failures must be RANK@STEP,… with ranks from 0 to {n - 1}, but got {text!r}.")
        failures[int(match[2])].append(int(match[1]))
    ranks = [rank for dead in failures.values() for rank in dead]
    if len(set(ranks)) < len(ranks) or len(ranks) >= n:
        raise ValueError(
            f"--failures must list each rank at most once and keep one of the {n} ranks alive, but got {text!r}."
        )
    return dict(failures)


def warn_of_late_failures(failures: dict[int, list[int]], steps: int) -> None:
    """Warn of failures that a run of so many steps does not reach.

    Warns:
        UserWarning: names the ranks.
    """
    if late := remaining_failures(failures, steps):
        named = ", ".join(f"{rank}@{step}" for step, ranks in sorted(late.items()) for rank in ranks)
        warnings.warn(
            f"The failures {named} may never happen, because the run has only {steps:,} steps if no rank fails.",
            stacklevel=2,
        )


def remaining_failures(failures: dict[int, list[int]], taken: int) -> dict[int, list[int]]:
    """Return the failures that are still to come after so many steps.

    Example:
        >>> remaining_failures({120: [2, 1], 300: [5]}, 200)
        {300: [5]}
    """
    return {step: ranks for step, ranks in failures.items() if step >= taken}


def as_list(specs: str | list[str]) -> list[str]:
    """Return the spec strings of an option that takes one, or a list of them."""
    return [specs] if isinstance(specs, str) else specs


def folder_options(data: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `data` options that are keyword arguments of `tasks.load`, as hashable values."""
    options = {name: data[name] for name in ("labels", "tier", "test") if data.get(name)}
    return {name: tuple(value) if isinstance(value, list) else value for name, value in options.items()}


def clock_model(config: TrainConfig, n: int) -> tuple[ComputeTimes, Machine]:
    """Return the compute times and the machine of the virtual time.

    Raises:
        ValueError: a spec string is wrong.
    """
    clock = config.clock
    stragglers, links = as_list(clock.stragglers), as_list(clock.link)
    times = ComputeTimes(n, clock.compute_time or "constant:seconds=0.1", stragglers, config.seed)
    return times, Machine(clock.ranks_per_node, **parse_links(links))


def graph_size(config: TrainConfig, n: int) -> int:
    """Return the number of nodes of the graph: replicas, or groups of them.

    Raises:
        ValueError: groups do not come out even.
    """
    if config.group_size is None:
        return n
    if not config.group_size.isdigit() or int(config.group_size) < 1 or n % int(config.group_size):
        raise ValueError(f"--group_size must be 'node' or a divisor of the {n} ranks, but got {config.group_size!r}.")
    return n // int(config.group_size)


def resolve(config: TrainConfig, task: Task, n: int) -> TrainConfig:
    """Return the configuration with the task's recipe filled in where the user gave no value.

    Raises:
        ValueError: the task has no such model.
    """
    config = with_method(config, method_of(config))
    recipe, model = fit(config, task, n), task.model
    if config.model is not None:
        spec_string.check_choice("model", config.model, task.models, owner=f"task {config.task!r}")

    def given(value: Any, default: Any) -> Any:
        return default if value is None else value

    optimizer = optimizer_name(config, task)
    resolved = dataclasses.replace(
        config,
        **{name: given(getattr(config, name), default) for name, default in RECIPE_RULES.items()},
        **{name: given(getattr(config, name), getattr(recipe, name)) for name in RECIPE_SETTINGS},
        model=given(config.model, model),
        n=n,
        epochs=given(config.epochs, recipe.epochs),
        run=str(run_path(config, n)),
        data=dataclasses.replace(
            config.data,
            batch_size=given(config.data.batch_size, recipe.batch_size),
            accumulation=given(config.data.accumulation, recipe.accumulation),
        ),
        optimizer=dataclasses.replace(
            config.optimizer,
            name=optimizer,
            weight_decay=given(config.optimizer.weight_decay, 0.0 if optimizer == OWN else recipe.weight_decay),
            clip_norm=given(config.optimizer.clip_norm, recipe.clip_norm),
        ),
        lr=fit_rate(config, task, n, neighbors=n),
    )
    check_optimizer(resolved.optimizer)
    return plain(resolved)


def run_path(config: TrainConfig, n: int) -> Path:
    """Return the run folder."""
    return Path(default_run(config, n) if config.run is None else config.run).expanduser()


def typed_name(config: TrainConfig) -> str:
    """Return the spec string of a run's method, or "gossip" for gossip on a graph."""
    spec = method_of(config).spec
    return GOSSIP if spec == graph_spec(request_of(config)) else spec


def default_run(config: TrainConfig, n: int) -> str:
    """Return a run folder named after the main options."""
    method = method_of(config).algorithm
    # Stored runs of local SGD and similar methods have their unused graph in the name, and must still be found.
    graph = "" if method.centralized else f"-{config.graph}"
    wire = "" if config.compression in (AUTO, "none") else f"-{config.compression}"
    wire += "-fit" * config.fit_to_link
    groups = "" if config.group_size is None else f"-g{config.group_size}"
    name = f"{config.task}{graph}-{typed_name(config)}{wire}-n{n}{groups}-s{config.seed}"
    return "runs/" + "".join(c if c.isalnum() or c in "-_." else "_" for c in name)


def nested(config: TrainConfig) -> dict[str, Any]:
    """Return the configuration as nested dictionaries of plain values, as YAML and JSON know them."""
    return json.loads(json.dumps(dataclasses.asdict(plain(config))))


def flat(values: dict[str, Any]) -> dict[str, Any]:
    """Return dotted names and values of a nested configuration."""
    groups = {name: value if isinstance(value, dict) else {"": value} for name, value in values.items()}
    return {f"{name}.{key}".rstrip("."): value for name, group in groups.items() for key, value in group.items()}


def unflatten(options: dict[str, Any]) -> dict[str, Any]:
    """Return the nested configuration of dotted names and values."""
    values: dict[str, Any] = {}
    for name, value in options.items():
        group, _, key = name.partition(".")
        if key and isinstance(values.setdefault(group, {}), dict):
            values[group][key] = value
        else:
            values.setdefault(name, value)
    return values


def stored(options: dict[str, Any]) -> dict[str, Any]:
    """Return dotted names and values that any release has stored, in today's words, with the options added since."""
    defaults = {name: value for name, value in flat(nested(TrainConfig())).items() if name not in ALWAYS_STORED}
    return with_plain_compression(stored_options(options, defaults))


def with_plain_compression(values: dict[str, Any]) -> dict[str, Any]:
    """Replace the compression "auto" by "none", except for the methods that take 4 bits between nodes."""
    name = str(values.get("algorithm")).partition(":")[0]
    is_plain = values.get("compression") == AUTO and name not in (MEAN, GOSSIP)
    return values | {"compression": "none"} if is_plain else values


def identity(config: TrainConfig) -> dict[str, Any]:
    """Return the dotted names and values that determine the steps of a run."""
    return {name: value for name, value in flat(nested(config)).items() if name not in RESUMABLE_OPTIONS}


def differences(old: dict[str, Any], new: dict[str, Any]) -> list[str]:
    """Return the forbidden differences of two flat configurations, each as text."""
    before = with_plain_compression(continued_options(old, new))
    after = with_plain_compression(new)
    names = sorted((old.keys() | new.keys()) - set(RESUMABLE_OPTIONS))
    return [
        f"{name}: {old.get(name)!r}, now {new.get(name)!r}" for name in names if before.get(name) != after.get(name)
    ]
