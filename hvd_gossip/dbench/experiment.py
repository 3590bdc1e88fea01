"""An experiment: implementations × scales × seeds × learning rates, and the training runs that it consists of.

Source: Xie et al., Scaling Up Data Parallelism in Decentralized Deep Learning (2025), arXiv:2509.12213, which names
centralized implementations C_… and decentralized ones D_….
"""

from __future__ import annotations

import dataclasses
import json
import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import chain, product
from pathlib import Path
from typing import Any, Literal, NamedTuple

from jsonargparse.typing import NonNegativeInt, PositiveFloat

from hvd_gossip.algorithms.gossip import Gossip
from hvd_gossip.algorithms.method_choice import Request, choose_method
from hvd_gossip.dbench import budgets
from hvd_gossip.dbench.settings import SEPARATOR, Setting, combinations, setting_in, setting_text, with_setting
from hvd_gossip.graphs.registry import AUTO
from hvd_gossip.migrations.experiments import default_algorithm, experiment_layout, lacks_default
from hvd_gossip.train.adaptive_graph import ADA, AdaRule, stored_rule
from hvd_gossip.train.options import TrainConfig
from hvd_gossip.train.records import run_folder
from hvd_gossip.utils.limits import Epochs, Replicas, Runs
from hvd_gossip.utils.options import flatten, option_types

__all__ = [
    "BUDGETS",
    "GRID",
    "OWN_ENTRIES",
    "TRAIN_OPTIONS",
    "Experiment",
    "Grid",
    "RunSpec",
    "command",
    "completed",
    "forget_runs",
    "name_pattern",
    "run_spec",
    "run_specs",
    "runs_of",
    "select_scales",
    "to_arguments",
]

RESERVED_OPTIONS = ("run", "seed", "n", "lr.base", "data.validation", "progress", "extension")
"""Options of a run that the experiment sets itself."""
ENTRIES = {"run": "folder", "seed": "seeds", "n": "scales", "lr.base": "learning_rates", "extension": "extension"}
"""The entries of an experiment that reserved options come from."""
GRID = ("scales", "seeds", "learning_rates")
"""The entries of an experiment that an implementation can override, and that can be extended later."""
OWN_ENTRIES = (*GRID, "label", "search")
"""The entries of an implementation that are no options of its runs."""
BUDGETS = ("equal_bytes", "equal_steps", "equal_time")
TRAIN_OPTIONS = option_types(TrainConfig)
VALIDATION_PART = 0.1
"""Part of the training samples that learning rates are chosen by."""


class Grid(NamedTuple):
    """What one implementation is run with. `is_tuned` says whether it tries rates or settings on validation data."""

    scales: list[int]
    seeds: list[int]
    learning_rates: list[float]
    is_tuned: bool


@dataclass
class Experiment:
    """The options of an experiment, as its YAML file gives them."""

    folder: str
    """Folder for the run folders."""
    implementations: dict[str, dict[str, Any]]
    """The options of hvd-gossip train for each implementation by its name, for example {D_ring: {graph: ring}}.
    An implementation can also have its own scales, seeds and learning_rates, a label for reports, and a search, such as
    {algorithm.gamma: [0.1, 0.3]}, whose values are tried together with the learning rates."""
    scales: list[Replicas]
    """Numbers of replicas."""
    seeds: list[NonNegativeInt] = field(default_factory=lambda: [1, 2, 3])
    """Seeds of the runs; it takes at least three to tell differences from chance."""
    learning_rates: list[PositiveFloat] = field(default_factory=list)
    """Learning rates of one replica, which are multiplied by n unless the options set lr.scaling. Several are tried
    with the first seed, on training samples that are held out for validation. For each implementation and scale all
    seeds then use the best one, and all training samples (default: the recipe's learning rate)."""
    options: dict[str, Any] = field(default_factory=dict)
    """Options of hvd-gossip train for all runs."""
    equal_bytes: bool = False
    """Whether each implementation trains for as many epochs as it takes to send what the first one sends at the same
    scale (default: the same number of epochs for all)."""
    equal_steps: bool = False
    """Whether all train for as many epochs as it takes to come closest to the steps of the first implementation at the
    first scale, since an epoch of more replicas has fewer steps (default: the same number of epochs for all)."""
    jobs: Runs | None = None
    """Runs at the same time (default: one for each core where they are simulated by hvd-gossip simulate, else one)."""
    launch: str = "mpirun -n {n} hvd-gossip train {options}"
    """The command that starts a run, with {n} and {options} to fill in; for example srun, jsrun or horovodrun in place
    of mpirun, or hvd-gossip simulate -n {n} {options}."""
    equal_time: bool = False
    """Whether each implementation trains for as many epochs as come closest to the time of the first one at the same
    scale, on the machine that the options of the clock describe (default: the same number of epochs for all)."""
    tune_by: Literal["loss", "metric"] | None = None
    """What learning rates are chosen by (default: the loss, but a folder keeps what it was begun with)."""
    extend_rates: NonNegativeInt = 0
    """Further learning rates that are tried at most, one after the other, while the best is the highest or lowest."""
    tune_only: bool = False
    """Whether to stop after trying the learning rates on validation samples, for example in runs that are shorter than
    the real ones. The test set is then never used."""
    extension: str | None = None
    """A FILE.py that registers algorithms, graphs or compressors for all runs."""
    tune_epochs: Epochs | None = None
    """Number of epochs of the runs that try learning rates and settings (default: as many as the other runs)."""

    @property
    def path(self) -> Path:
        """The folder of the runs."""
        return Path(self.folder).expanduser()

    def grid(self, name: str) -> Grid:
        """Return the scales, seeds and learning rates of an implementation."""
        own = self.implementations[name]
        scales, seeds, rates = (getattr(self, entry) if own.get(entry) is None else own[entry] for entry in GRID)
        return Grid(scales, seeds, list(map(float, rates)), self.tune_only or len(rates) > 1 or "search" in own)

    def settings(self, name: str) -> list[Setting]:
        """Return all combinations of the values that an implementation searches; one empty setting without a search."""
        return combinations(self.implementations[name].get("search", {}))

    @property
    def groups(self) -> list[tuple[str, int]]:
        """The pairs of an implementation and a scale, in the order in which they run."""
        own = {name: self.grid(name).scales for name in self.implementations}
        scales = dict.fromkeys(chain(self.scales, *own.values()))
        return [(name, n) for n in scales for name in own if n in own[name]]

    @property
    def budgets(self) -> list[str]:
        """The entries that hold something else than the epochs equal; there may be one."""
        return [name for name in BUDGETS if getattr(self, name)]


@dataclass
class PartialExperiment(Experiment):
    """An experiment that runs only some of its scales. Its budget and its stored copy are those of the whole."""

    selected_scales: Sequence[int] = ()

    @property
    def groups(self) -> list[tuple[str, int]]:
        """The pairs of an implementation and a selected scale, in the order in which they run."""
        return [(name, n) for name, n in super().groups if n in self.selected_scales]


def select_scales(experiment: Experiment, scales: Sequence[int]) -> Experiment:
    """Return an experiment that runs only these of its scales.

    Raises:
        ValueError: no implementation has one of the scales.
    """
    known = sorted({n for _, n in experiment.groups})
    if missing := [n for n in scales if n not in known]:
        raise ValueError(
            f"The experiment has no scale {missing[0]}. Choose --scales from {' '.join(map(str, known))}, or add it to "
            "`scales` in the file."
        )
    return PartialExperiment(**vars(experiment), selected_scales=scales)


@dataclass(frozen=True)
class RunSpec:
    """The specification of one run of an experiment.

    Attributes:
        implementation: its name in the experiment.
        n: number of replicas.
        seed: seed of the run.
        learning_rate: that of one replica, or None for the recipe's.
        is_tuning: whether the run is for the choice of the learning rate and evaluated on validation samples.
        folder: the run folder.
        options: dotted names and values of the options of hvd-gossip train.
        setting: its values of the options that are searched.
    """

    implementation: str
    n: int
    seed: int
    learning_rate: float | None
    is_tuning: bool
    folder: Path
    options: dict[str, Any]
    setting: Setting = ()

    @property
    def name(self) -> str:
        """The name of the run folder, which is unique within the experiment."""
        return self.folder.name

    def config(self) -> TrainConfig:
        """Return the configuration that hvd-gossip train reads from the options."""
        config = TrainConfig()
        for name, value in self.options.items():
            group, _, key = name.rpartition(".")
            setattr(getattr(config, group) if group else config, key, value)
        return config


def run_specs(
    experiment: Experiment,
    best: Mapping[tuple[str, int], float | None] | None = None,
    best_settings: Mapping[tuple[str, int], Setting] | None = None,
) -> list[RunSpec]:
    """Return the runs of an experiment: those that try learning rates and settings, and those that use the best ones.

    Args:
        experiment: the experiment.
        best: the best learning rate by implementation and scale; where it is unknown, there are only the runs that try
            learning rates.
        best_settings: the best setting, likewise (default: the first one).
    """
    best = best or {}
    specs: list[RunSpec] = []
    for name, n in experiment.groups:
        _, seeds, listed, is_tuned = experiment.grid(name)
        rates: Sequence[float | None] = listed or [None]
        settings = experiment.settings(name)
        if is_tuned:
            tried = product(settings, rates)
            specs += [run_spec(experiment, name, n, seeds[0], rate, True, setting) for setting, rate in tried]
            if (name, n) not in best or experiment.tune_only:
                continue
        rate = best.get((name, n), rates[0])
        setting = (best_settings or {}).get((name, n), settings[0])
        specs += [run_spec(experiment, name, n, seed, rate, setting=setting) for seed in seeds]
    return completed(experiment, specs)


def run_spec(
    experiment: Experiment,
    name: str,
    n: int,
    seed: int,
    learning_rate: float | None,
    is_tuning: bool = False,
    setting: Setting = (),
) -> RunSpec:
    """Return the specification of one run.

    Raises:
        ValueError: an option is unknown, or one that the experiment sets itself.
    """
    parent = experiment.path
    layout = experiment_layout(parent)
    validates = is_tuning and layout.validates
    suffix = "" if learning_rate is None else f"{layout.lr_prefix}{learning_rate:g}"
    suffix += SEPARATOR + setting_text(setting) if setting else ""
    folder = parent / f"{name}-n{n}-s{seed}{suffix}{'-tuning' * validates}"
    own = {option: value for option, value in experiment.implementations[name].items() if option not in OWN_ENTRIES}
    given = flatten(experiment.options, TRAIN_OPTIONS) | flatten(own, TRAIN_OPTIONS)
    options = {option: value for option, value in with_setting(given, setting).items() if value is not None}
    if reserved := sorted(set(RESERVED_OPTIONS) & set(options)):
        instead = " and ".join(ENTRIES[option] for option in reserved if option in ENTRIES)
        owner = f" of {name}" if set(reserved) & set(flatten(own, TRAIN_OPTIONS)) else ""
        raise ValueError(
            f"the experiment sets {', '.join(reserved)} itself. Remove it from the options{owner}"
            + (f" and set {instead} at the top level of the file" if instead else "")
            + (" or in the implementation" if instead in GRID else "")
        )
    if algorithm := stored_algorithm(options, parent, name):
        options["algorithm"] = algorithm
    if experiment.extension is not None:
        options["extension"] = experiment.extension
    if learning_rate is not None:
        options["lr.base"] = learning_rate
        # A grid must mean the same peak learning rates for every implementation.
        options.setdefault("lr.scaling", "linear")
    if validates:
        options["data.validation"] = VALIDATION_PART
        if experiment.tune_epochs:
            options["epochs"] = experiment.tune_epochs
    options |= {"seed": seed, "run": str(folder), "progress": "none"}
    return RunSpec(name, n, seed, learning_rate, is_tuning, folder, options, setting)


def stored_algorithm(options: Mapping[str, Any], parent: Path, name: str) -> str | None:
    """Return the algorithm that an implementation has begun with, if a new run of these options would get another."""
    if options.get("algorithm", AUTO) != AUTO:
        return None
    has_graph = options.get("graph", AUTO) != AUTO or "group_size" in options
    request = Request(AUTO, has_graph, bool(options.get("fit_to_link")))
    stored = next(filter(None, map(algorithm_of, runs_of(parent, name))), None)
    if stored is None and request.is_open and options.get("compression") != "int4":
        stored = default_algorithm(parent)
    method = choose_method(request, continued=stored)
    return None if isinstance(method.algorithm, Gossip) or method == choose_method(request) else method.spec


@lru_cache(maxsize=4096)
def algorithm_of(folder: Path) -> str | None:
    """Read a run's algorithm once, since each of the others asks. A damaged run is reported when it is read."""
    try:
        return run_folder.read_config(folder / run_folder.CONFIG).get("algorithm")
    except ValueError:
        return None


@lru_cache(maxsize=4096)
def ada_rule_of(folder: Path) -> AdaRule | None:
    """Do `stored_rule` once for a run that has begun, since each of the others asks."""
    return stored_rule(folder)


def forget_runs() -> None:
    """Forget what has been read from run folders, after some of them have been moved."""
    for cached in (algorithm_of, ada_rule_of, lacks_default):
        cached.cache_clear()


def run_with_sparse_ada(parent: Path, name: str) -> Path | None:
    """Return the folder of a run of an implementation whose Ada has begun without a dense start, if there is one."""
    return next((folder for folder in runs_of(parent, name) if (rule := ada_rule_of(folder)) and not rule.k0), None)


def name_pattern(name: str, n: int | None = None) -> str:
    """Return a regular expression for the names of an implementation's runs, at one scale or at all."""
    return rf"{re.escape(name)}-n{n or '[0-9]+'}-s[0-9]+(-l?r[-+.e0-9]+)?({SEPARATOR}.+|-tuning)?"


def runs_of(parent: Path, name: str, n: int | None = None) -> list[Path]:
    """Return the folders of an implementation's runs that have begun, at one scale or at all."""
    pattern = re.compile(name_pattern(name, n))
    folders = (path.parent for path in sorted(parent.glob(f"{name}-n*/{run_folder.CONFIG}")))
    return [folder for folder in folders if pattern.fullmatch(folder.name)]


def completed(experiment: Experiment, specs: list[RunSpec]) -> list[RunSpec]:
    """Return runs with their numbers of epochs, and with the graphs that depend on these numbers."""
    return [with_stored_ada(spec) for spec in with_equal_budget(experiment, specs)]


def with_stored_ada(spec: RunSpec) -> RunSpec:
    """Return a run whose Ada starts as sparse as in the other runs of its implementation, which it is compared with."""
    if spec.options.get("graph") != ADA or stored_rule(spec.folder):
        return spec
    other = run_with_sparse_ada(spec.folder.parent, spec.implementation)
    rule = ada_rule_of(other) if other else None
    if rule is None:
        return spec
    graph = budgets.ada_graph(spec.config(), spec.n, rule)
    return dataclasses.replace(spec, options={**spec.options, "graph": graph})


def with_equal_budget(experiment: Experiment, specs: list[RunSpec]) -> list[RunSpec]:
    """Return runs with the numbers of epochs that the experiment's budget gives them.

    Raises:
        ValueError: there are two budgets, the experiment gives no number of epochs, or the traffic of a run is known
            only after training.
    """
    if len(experiment.budgets) > 1:
        raise ValueError(f"{' and '.join(experiment.budgets)} cannot be combined. Choose one of them.")
    if not experiment.budgets:
        return specs
    epochs: dict[tuple[str, int, Setting], int] = {}

    def with_epochs(spec: RunSpec) -> RunSpec:
        key = spec.implementation, spec.n, spec.setting
        if key not in epochs:
            try:
                epochs[key] = stored_epochs(spec, is_own=False) or budget_epochs(experiment, *key)
            except ValueError as error:
                raise ValueError(f"run {spec.name}: {error}") from error
        return dataclasses.replace(spec, options={**spec.options, "epochs": stored_epochs(spec) or epochs[key]})

    return list(map(with_epochs, specs))


def stored_epochs(spec: RunSpec, is_own: bool = True) -> int | None:
    """Return the epochs that a run, or one of another seed, has begun with, which a new estimate must not change."""
    folders = [spec.folder] if is_own else runs_of(spec.folder.parent, spec.implementation, spec.n)
    folders = [folder for folder in folders if setting_in(folder) == setting_text(spec.setting)]
    paths = (path for folder in folders if (path := folder / run_folder.CONFIG).exists())
    return next((run_folder.read_config(path).get("epochs") for path in paths), None)


def budget_epochs(experiment: Experiment, name: str, n: int, setting: Setting) -> int:
    """Return the number of epochs in which an implementation uses up what the first one does."""
    (budget,), first = experiment.budgets, next(iter(experiment.implementations))
    reference_n = experiment.scales[0] if experiment.equal_steps else n
    if len(experiment.settings(first)) > 1:
        raise ValueError(f"{first} sets the budget, so it cannot have a search. Put another implementation first.")
    config = budget_config(experiment, name, n, setting)
    reference = budget_config(experiment, first, reference_n, experiment.settings(first)[0])
    if reference.epochs is None:
        raise ValueError(f"{budget} requires the number of epochs of {first}. Set `epochs` in the options.")
    if experiment.equal_steps:
        return budgets.epochs_of_equal_steps(config, n, reference, reference_n)
    count = budgets.epochs_of_equal_time if experiment.equal_time else budgets.epochs_of_equal_bytes
    try:
        return count(config, n, reference)
    except ValueError as error:
        raise ValueError(f"{budget} cannot be used: {error}") from error


def budget_config(experiment: Experiment, name: str, n: int, setting: Setting) -> TrainConfig:
    """Return the configuration whose costs are those of a run, whatever its number of epochs turns out to be."""
    spec = run_spec(experiment, name, n, experiment.seeds[0], None, setting=setting)
    # The run folder decides how dense Ada starts.
    folder = run_with_sparse_ada(spec.folder.parent, name) if spec.options.get("graph") == ADA else None
    return dataclasses.replace(spec.config(), run=str(folder or spec.folder))


def command(experiment: Experiment, spec: RunSpec) -> list[str]:
    """Return the command that starts a run, as a list of arguments."""
    return shlex.split(experiment.launch.format(n=spec.n, options=shlex.join(to_arguments(spec.options))))


def to_arguments(options: Mapping[str, Any]) -> list[str]:
    """Return options as they are given on a command line.

    Example:
        >>> to_arguments({"graph": "ring", "merge": True})
        ['--graph', 'ring', '--merge', 'true']
    """
    arguments = []
    for name, value in options.items():
        text = str(value).lower() if isinstance(value, bool) else str(value)
        if isinstance(value, list) and "\\" in text:
            # YAML does not read Python's escapes within single quotes.
            text = json.dumps(value, ensure_ascii=False)
        # After a blank, a value with a dash at its beginning would be taken for an option.
        arguments += [f"--{name}={text}"] if text.startswith("-") else [f"--{name}", text]
    return arguments
