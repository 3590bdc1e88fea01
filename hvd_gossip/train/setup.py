"""What a run is made of, built once from its configuration."""

from __future__ import annotations

import dataclasses
import math
import re
import warnings
from collections.abc import Callable, Collection, Sequence
from functools import partial
from numbers import Integral
from pathlib import Path
from typing import NamedTuple

from torch import nn

from hvd_gossip import tasks
from hvd_gossip.algorithms import Algorithm
from hvd_gossip.algorithms.automatic_graph import automatic_graph
from hvd_gossip.algorithms.base import uses_graph
from hvd_gossip.algorithms.compatibility import Options, check_options
from hvd_gossip.algorithms.gossip import Gossip
from hvd_gossip.algorithms.method_choice import choose_method
from hvd_gossip.algorithms.registry import MEAN
from hvd_gossip.graphs import Schedule, schedule
from hvd_gossip.graphs.adaptive import needs_feedback
from hvd_gossip.graphs.registry import AUTO, DENSE
from hvd_gossip.migrations.runs import Conventions, earlier_gossip_folder, has_fallen_back
from hvd_gossip.mixing.dtypes import COMPRESSION_DTYPES
from hvd_gossip.tasks import Task
from hvd_gossip.tasks.base import skew_labels
from hvd_gossip.tasks.characters import characters
from hvd_gossip.tasks.validation import take_part
from hvd_gossip.train import adaptive_graph, config as configuration, own_recipe, recipe
from hvd_gossip.train.adaptive_graph import AdaRule, check_adaptive_graph
from hvd_gossip.train.neighbors import count_neighbors
from hvd_gossip.train.optimizers import mark_hidden_layers
from hvd_gossip.train.options import ClockConfig, TrainConfig
from hvd_gossip.train.records import run_folder
from hvd_gossip.train.records.entries import check_metric
from hvd_gossip.utils.seeding import Seeds

__all__ = ["Setup", "build", "check", "count_epoch_samples", "count_steps", "select_samples"]

MAX_EPOCH_SAMPLES = 10**9
"""Balanced batches, and the batches that a dead rank leaves, hold the indices of an epoch in memory."""


class Setup(NamedTuple):
    """The parts of a run.

    Attributes:
        config: with the task's recipe filled in.
        task: with its data, and with its recipe in the version of the run.
        algorithm: what is run.
        schedule: round -> graph, of replicas or of groups of them.
        conventions: those that the run was begun with.
        name: what the user calls the method, if that is not its spec string.
        epoch_samples: the number of samples in an epoch of all replicas, or None if it is a pass over the data.
        has_begun: whether the run has stored results, perhaps with another number of ranks.
    """

    config: TrainConfig
    task: Task
    algorithm: Algorithm
    schedule: Schedule
    conventions: Conventions = Conventions()
    name: str | None = None
    epoch_samples: int | None = None
    has_begun: bool = False

    @property
    def seeds(self) -> Seeds:
        """The seeds for the code of a task file. Our own tasks draw only from generators that they are given."""
        seed = self.config.seed if tasks.is_user_task(self.config.task) else None
        return Seeds(seed, with_torch=self.conventions.seeds_user_code)

    @property
    def counts_labels(self) -> bool:
        """Whether batches of one size may have different numbers of labels."""
        return tasks.is_user_task(self.config.task) or self.config.task in tasks.PADDED

    @property
    def has_graph(self) -> bool:
        """Whether the algorithm averages on the graph of the configuration."""
        return uses_graph(self.algorithm)

    @property
    def unscored(self) -> list[int]:
        """The replicas that the results leave out, in ascending order."""
        return sorted(set(map(int, self.algorithm.unscored)))

    def scaling_neighbors(self, steps_per_epoch: int) -> Callable[[int], float] | None:
        """Return the function from a step to the neighbors that the learning rate follows, if it follows any."""
        n = self.config.n
        assert n is not None
        if self.config.lr.scaling == "effective":
            count = count_neighbors(self.algorithm, self.schedule, n)
            return lambda step: count(step, step // steps_per_epoch)

        def largest_average(step: int) -> int:
            graph = self.schedule(self.algorithm.round_of(step), step // steps_per_epoch)
            return (graph.degree + 1) * n // graph.n

        return largest_average if self.config.lr.scaling == "neighbors" and self.has_graph else None


def build(config: TrainConfig, n: int, task: Task | None = None, ada_rule: AdaRule | None = None) -> Setup:
    """Build the parts of a run on n replicas. Its task is loaded and its rule for Ada chosen, unless they are given.

    Raises:
        ValueError: values that are impossible or contradict each other, or data that is missing.
    """
    configuration.check_values(config, n)
    config = choose_graph(choose_algorithm(config, n) if config.algorithm == AUTO else config, n)
    # Mistakes are told before data is loaded, and warnings once the length of the run is known.
    check(config, n)
    task = task or load_task(config, n)
    check_metric(config.task, task.metric)
    if config.data.dirichlet is not None:
        skew_labels(task)
    task = select_samples(task, config)
    check_samples(task, config, n)
    config = keep_recipe(config, n)
    resolved = configuration.resolve(config, task, n)
    recipe.check_rate(config, task)
    task = dataclasses.replace(task, recipe=recipe.recipe_of(resolved, task))
    own_recipe.check_options(resolved, task)
    epoch_samples = count_epoch_samples(resolved, task, n)
    steps = count_steps(resolved, task, n)
    ada_rule = ada_rule or adaptive_graph.choose_rule(resolved, n)
    spec = adaptive_graph.fit_to_length(resolved, method_of(config), steps, ada_rule)
    resolved = dataclasses.replace(resolved, graph=spec)
    method, graph = build_method(resolved, n)
    neighbors = count_neighbors(method, graph, n)(0, 0) if resolved.lr.scaling == "effective" else n
    resolved = dataclasses.replace(resolved, lr=recipe.fit_rate(config, task, n, neighbors))
    recipe.warn_of_limits(config, resolved, task, neighbors)
    adaptive_graph.warn_if_constant(resolved, method, graph, steps)
    if resolved.optimizer.name == "muon":
        models = {name: partial(build_for_muon, constructor) for name, constructor in task.models.items()}
        task = dataclasses.replace(task, models=models)
    first = first_part(resolved, n)
    conventions = run_folder.read_conventions(first)
    has_begun = run_folder.has_begun(first)
    return Setup(resolved, task, method, graph, conventions, epoch_samples=epoch_samples, has_begun=has_begun)


def count_steps(config: TrainConfig, task: Task, n: int) -> int:
    """Return the number of steps of a run on equal shards, whose recipe is filled in."""
    assert config.epochs
    samples = count_epoch_samples(config, task, n) or len(task.train)
    return config.epochs * math.ceil(math.ceil(samples / n) / config.data.step_samples)


def count_epoch_samples(config: TrainConfig, task: Task, n: int) -> int | None:
    """Return the samples in an epoch of a given number of steps, or None if an epoch is a pass over the data.

    Non-IID shards differ in size, so their epoch has the steps of equal shards, with a full batch from each replica.
    A run that keeps the epochs of another one also keeps their samples, so that it neither repeats nor skips any.

    Raises:
        ValueError: the epoch is too long, or the other run had epochs of another length.
    """
    folder = configuration.run_path(config, n)
    if config.keep_epochs and config.init_from:
        for run in (folder, Path(config.init_from).expanduser()):
            if not run_folder.has_begun(run):
                continue
            steps = run_folder.read_config(run / run_folder.CONFIG)["steps_per_epoch"]
            if steps != config.steps_per_epoch:
                raise ValueError(f"--keep_epochs needs the epochs of {run}. Set --steps_per_epoch {steps}.")
            return run_folder.read_about(run).get("epoch_samples")
    steps = config.steps_per_epoch or 0
    if config.data.dirichlet and not steps and run_folder.read_conventions(first_part(config, n)).fills_skewed_batches:
        steps = math.ceil(len(task.train) / (n * config.data.step_samples))
    samples = steps * config.data.step_samples * n
    if samples > MAX_EPOCH_SAMPLES:
        raise ValueError(
            f"An epoch may have at most {MAX_EPOCH_SAMPLES:,} samples, but {steps:,} steps of {n:,} "
            f"replicas have {samples:,}. Lower --steps_per_epoch, and raise --epochs."
        )
    return samples or None


def build_for_muon(constructor: Callable[[], nn.Module]) -> nn.Module:
    """Build a model whose hidden layers Muon can tell from the others."""
    model = constructor()
    # The backend explains it if a task file returns something else.
    return mark_hidden_layers(model) if isinstance(model, nn.Module) else model


def load_task(config: TrainConfig, n: int) -> Task:
    """Load the task; a stored run keeps the text that it began with."""
    folder = config.data.folder
    if (
        config.task == "characters"
        and folder
        and run_folder.read_conventions(first_part(config, n)).reads_text_verbatim
    ):
        return characters(folder, verbatim=True)
    task = tasks.load(config.task, folder, **configuration.folder_options(vars(config.data)))
    if task.validation is not None and config.data.validation is None and task.scheduler is None:
        warnings.warn(f"the validation set of task {task.name!r} is used only with --data.validation", stacklevel=2)
    return task


def first_part(config: TrainConfig, n: int) -> Path:
    """Return the folder in which a run began; an elastic run has a further folder for each number of ranks."""
    folder = configuration.run_path(config, n)
    if config.elastic and config.keep_epochs:
        return folder.parent / re.sub(r"-part\d+$", "", folder.name)
    return folder


def select_samples(task: Task, config: TrainConfig) -> Task:
    """Return the task with the samples that a run trains on, and is evaluated on."""
    data = config.data
    task = task if data.fraction is None else take_part(task, data.fraction)
    return task if data.validation is None else tasks.hold_out(task, data.validation, config.seed)


def keep_recipe(config: TrainConfig, n: int) -> TrainConfig:
    """Return the configuration with the kind of recipe that its run folder was begun with, if the user names none."""
    missing = [name for name in configuration.RECIPE_RULES if getattr(config, name) is None]
    if not missing:
        return config
    rules = run_folder.config_of(configuration.run_path(config, n)) or configuration.RECIPE_RULES
    return dataclasses.replace(config, **{name: rules[name] for name in missing})


def check_samples(task: Task, config: TrainConfig, n: int) -> None:
    """Check that there is a training sample for each replica, and a whole batch.

    Args:
        task: with its data.
        config: as the user gave it.
        n: the number of replicas.

    Raises:
        ValueError: a replica has no sample.

    Warns:
        UserWarning: a replica has fewer samples than a batch.
    """
    if len(task.train) < n:
        raise ValueError(
            f"Cannot train {n:,} replicas on the {len(task.train):,} training samples of task {task.name!r}. Use at "
            "most one replica per sample."
        )
    data = config.data
    shard = -(-len(task.train) // n)
    has_equal_shards = data.sharding != "dynamic" and data.dirichlet is None
    is_one_pass = not (config.steps_per_epoch or task.recipe.steps_per_epoch)
    if has_equal_shards and is_one_pass and data.batch_size is not None and data.batch_size > shard:
        text = f"--data.batch_size is {data.batch_size:,}, but each of {n:,} replicas has at most {shard:,} samples"
        warnings.warn(f"{text}, so every epoch is a single, smaller batch.", stacklevel=2)


def check(config: TrainConfig, n: int) -> None:
    """Check a configuration for n replicas without loading data.

    Raises:
        ValueError: an unknown name or option, or values that contradict each other.
    """
    configuration.check_values(config, n)
    with warnings.catch_warnings():
        # The run itself warns of a graph that does not keep the mean.
        warnings.simplefilter("ignore", UserWarning)
        build_method(config, n)


def choose_algorithm(config: TrainConfig, n: int, spans_nodes: bool | None = None, prefix: str = "") -> TrainConfig:
    """Return the configuration with the explicit method of its run folder, or of a new run.

    Args:
        config: as the user gave it.
        n: the number of replicas.
        spans_nodes: whether the ranks are on several nodes, or None for a simulation, whose clock tells.
        prefix: of the names of default run folders.
    """
    request = configuration.request_of(config)._replace(
        is_simulated=spans_nodes is None,
        spans_nodes=config.clock.spans_nodes(n) if spans_nodes is None else spans_nodes,
    )
    folder = configuration.run_path(config, n)
    if config.run is None:
        folder = folder.with_name(prefix + folder.name)
        if not folder.exists() and (earlier := earlier_gossip_folder(folder, prefix + config.task)).exists():
            folder = earlier
    stored = run_folder.config_of(folder)
    if request.is_open and has_fallen_back(stored):
        kept = {name: stored[name] for name in ("algorithm", "compression", "overlap")}
        return dataclasses.replace(config, run=config.run or str(folder), **kept)
    method = choose_method(request, continued=stored.get("algorithm"))
    if isinstance(method.algorithm, Gossip) or method.spec == MEAN:
        # The name of the folder must not depend on the nodes.
        config = dataclasses.replace(config, run=config.run or str(folder))
    return configuration.with_method(config, method)


def choose_graph(config: TrainConfig, n: int, nodes: Sequence[int] = ()) -> TrainConfig:
    """Return the configuration with a graph in place of "auto": that of its run folder, or one for the nodes.

    Args:
        config: as the user gave it.
        n: the number of replicas.
        nodes: the node of each of them (default: there is one).
    """
    if config.graph != AUTO or isinstance(method_of(config), Gossip):
        return config
    graph = automatic_graph(method_of(config), nodes or [0] * n, config.group_size is not None)
    # Other nodes than before must find the same folder; one node names it after its graph.
    folders = [configuration.run_path(dataclasses.replace(config, graph=name), n) for name in (AUTO, DENSE)]
    for folder in folders:
        if stored := run_folder.config_of(folder):
            return dataclasses.replace(config, graph=stored.get("graph", graph), run=config.run or str(folder))
    return dataclasses.replace(config, graph=graph, run=config.run or str(folders[graph == DENSE]))


def method_of(config: TrainConfig, is_simulated: bool = False) -> Algorithm:
    """Build the algorithm.

    Raises:
        ValueError: it is unknown, or cannot be combined with the other options.
    """
    method = configuration.method_of(config).algorithm
    check_options(method, options_of(config)._replace(is_simulated=is_simulated))
    return method


def options_of(config: TrainConfig) -> Options:
    """Return the options of a run that have to fit its algorithm."""
    size = config.group_size
    return Options(
        graph=config.graph != AUTO,
        group_size=int(size) if size and size.isdigit() else size,
        compression=COMPRESSION_DTYPES.get(config.compression),
        overlap=config.overlap,
        fit_to_link=config.fit_to_link,
        on_failure=config.on_failure != "abort",
        transport=config.transport,
        norms_every=bool(config.norms_every),
        probe_every=bool(config.probe_every),
        dynamic_sharding=config.data.sharding == "dynamic",
        balanced_sharding=config.data.sharding == "balanced",
        dirichlet=config.data.dirichlet is not None,
        global_progress=config.lr.progress == "global",
        failures=bool(config.failures),
        clock=config.clock != ClockConfig(),
    )


def check_unscored(config: TrainConfig, method: Algorithm, n: int) -> None:
    """Raise a ValueError unless the replicas that an algorithm leaves unscored are some of the run's."""
    unscored = method.unscored
    is_collection = isinstance(unscored, Collection)
    if not is_collection or not all(isinstance(i, Integral) and 0 <= i < n for i in unscored) or len({*unscored}) == n:
        raise ValueError(
            f"algorithm {method.name!r}: unscored must list replicas from 0 to {n - 1}, but not all of them. "
            f"Got {unscored!r}."
        )
    options = {
        "failures": config.failures,
        "on_failure": config.on_failure != "abort",
        "probe_every": config.probe_every,
    }
    for name, is_used in options.items():
        if is_used and len(unscored):
            raise ValueError(
                f"`{name}` cannot be combined with algorithm {method.name!r}, which leaves replicas unscored. "
                "Remove it."
            )


def build_method(config: TrainConfig, n: int) -> tuple[Algorithm, Schedule]:
    """Build algorithm and schedule, and check that they fit each other and the other options.

    Raises:
        ValueError: names the algorithm, what it needs, and what it got.
    """
    method = method_of(config)
    check_unscored(config, method, n)
    spec = automatic_graph(method, [0] * n) if config.graph == AUTO else config.graph
    graph = schedule(spec, configuration.graph_size(config, n), config.seed)
    optimizer = configuration.with_optimizer(config).optimizer
    if optimizer.name == "sgd":
        check_options(method, Options(momentum=optimizer.momentum or 0.0))
    # A simulation or a single rank survives with any backend, so only the optimizer checks it against `on_failure`.
    compression = COMPRESSION_DTYPES.get(config.compression)
    check_options(method, Options(compression=compression, allreduce_backend=config.allreduce_backend))
    if needs_feedback(graph):
        check_adaptive_graph(config, method, graph)
    if not method.centralized:
        method.prepare(graph)
    return method, graph
