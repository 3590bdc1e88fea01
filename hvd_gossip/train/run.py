"""Start of a run, on the ranks of a job or with all replicas in this process."""

from __future__ import annotations

import dataclasses
from functools import partial
from pathlib import Path

from hvd_gossip.algorithms.base import uses_graph
from hvd_gossip.comm.runtime import job, world
from hvd_gossip.comm.runtime.group_size import ranks_of_node
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.choice import check_transport
from hvd_gossip.graphs.adaptive import needs_feedback
from hvd_gossip.graphs.analysis import placement
from hvd_gossip.graphs.registry import AUTO, DENSE
from hvd_gossip.tasks import LOADED_ONCE, Task
from hvd_gossip.tasks.folder import find_folder
from hvd_gossip.train import adaptive_graph, config as configuration, extension, setup
from hvd_gossip.train.backends import device
from hvd_gossip.train.backends.mpi import MPIBackend
from hvd_gossip.train.backends.mpi_asynchronous import AsynchronousMPIBackend
from hvd_gossip.train.backends.mpi_balanced import BalancedMPIBackend
from hvd_gossip.train.backends.simulated import SimulatedBackend
from hvd_gossip.train.backends.simulated_asynchronous import AsynchronousSimulation
from hvd_gossip.train.backends.vmap_defaults import with_stored_format
from hvd_gossip.train.options import TrainConfig
from hvd_gossip.train.process_group import from_first
from hvd_gossip.train.records.run_folder import CONFIG, choose_part
from hvd_gossip.train.setup import Setup
from hvd_gossip.train.trainer import Trainer

__all__ = ["simulate", "train"]

SIMULATED = "simulated-"
"""The beginning of the names of default run folders of the simulator."""


def train(config: TrainConfig) -> Path:
    """Train on all ranks of the job, and return the run folder.

    Raises:
        ValueError: on every rank, for values that are impossible, data that is missing, or a run folder that holds
            something else.
    """
    device.use_launched(config.device)
    while (folder := build_trainer(config, world.start(on_failure=config.on_failure)).run()) is None:
        world.replace_dead()
    return folder


def build_trainer(config: TrainConfig, ranks: World) -> Trainer:
    """Build the trainer of this rank."""
    # The run keeps its size if ranks die while it is built.
    size = job.comm().Get_size() if ranks.recovery else ranks.size
    options = {f"option {name}": value for name, value in configuration.flat(configuration.nested(config)).items()}
    if not ranks.is_same(options, "compare the configuration"):
        ranks.check_all_same(options)
    # Loading the data can take minutes, so a missing GPU is reported first.
    ranks.run_collectively(lambda: device.choose(config.device, ranks.local_rank, ranks.local_size))
    ranks.run_collectively(lambda: check_transport("transport", config.transport))
    ranks.run_collectively(lambda: extension.load(config.extension))
    if config.elastic:
        # Rank 0 looks for the parts of the run: another rank may see its new folder already.
        config = from_first(ranks, partial(choose_part, config, size))
    if config.group_size == "node":
        config = dataclasses.replace(config, group_size=str(ranks_of_node(ranks)))
    # Ranks may see different folders, and that of rank 0 counts.
    typed = config.algorithm
    config = from_first(ranks, partial(setup.choose_algorithm, config, size, ranks.spans_nodes))
    if config.graph == AUTO:
        config = choose_graph(config, ranks, size)
    config = from_first(ranks, partial(setup.keep_recipe, config, size))
    ada_rule = from_first(ranks, partial(adaptive_graph.choose_rule, config, size))
    task = share_task(config, ranks, size) if config.task in LOADED_ONCE else None
    build = partial(setup.build, config, size, task, ada_rule)
    parts = ranks.run_collectively(lambda: ranks.warn_on_rank_0(build))
    # Ranks with other conventions than those in the folder of rank 0 would enter other collectives.
    stored = {"conventions": parts.conventions, "has_begun": parts.has_begun}
    parts = parts._replace(name=name_of(typed, parts.config), **from_first(ranks, lambda: stored))
    if config.placement == "auto" and parts.has_graph and config.group_size is None:
        ranks = place_replicas(parts, ranks)
    backend: type[MPIBackend] = AsynchronousMPIBackend if parts.algorithm.asynchronous else MPIBackend
    if parts.config.data.sharding == "balanced":
        backend = BalancedMPIBackend
    return Trainer(parts, backend(parts, ranks))


def name_of(typed: str, config: TrainConfig) -> str:
    """Return the name of a run's method: what the user has typed, or what "auto" has become."""
    return configuration.typed_name(config) if typed == AUTO else typed


def share_task(config: TrainConfig, ranks: World, size: int) -> Task:
    """Load the task on rank 0, and return it on all ranks."""
    from_first(ranks, partial(setup.check, config, size))
    task = from_first(ranks, partial(setup.load_task, config, size))
    ranks.run_collectively(lambda: find_folder(config.task, config.data.folder, "the files that rank 0 has there"))
    return task


def choose_graph(config: TrainConfig, ranks: World, size: int) -> TrainConfig:
    """Return the configuration with the graph that "auto" means for this job, and tell it where that is news."""
    # Ranks that have died already count as those of the first node.
    nodes = ranks.nodes() + [0] * (size - ranks.size)
    choose = partial(setup.choose_graph, config, size, nodes)
    # Ranks may see different folders, and that of rank 0 counts.
    chosen = ranks.bcast(ranks.run_collectively(lambda: ranks.warn_on_rank_0(choose)))
    is_news = chosen.graph != AUTO and (len(set(nodes)) > 1 or chosen.graph != DENSE)
    if is_news and ranks.rank == 0 and config.progress != "none" and uses_graph(setup.method_of(config)):
        reason = f"for {len(set(nodes))} node{'s' * (len(set(nodes)) > 1)}"
        if (configuration.run_path(chosen, size) / CONFIG).exists():
            reason = f"as stored in {chosen.run}"
        print(f"graph auto is {chosen.graph}, {reason}", flush=True)
    return chosen


def place_replicas(parts: Setup, ranks: World) -> World:
    """Give ranks numbers with which neighbors share nodes, where the graph allows it; no result changes."""
    nodes = ranks.nodes()
    if len(nodes) != parts.schedule.n:
        return ranks
    placed = ranks.bcast(placement.place(parts.schedule, nodes).tolist() if ranks.rank == 0 else None)
    if ranks.size < len(nodes) or placed == list(range(ranks.size)):
        return ranks
    if ranks.rank == 0 and parts.config.progress != "none":
        before, after = (
            placement.count_crossings(parts.schedule, layout) for layout in (nodes, [nodes[rank] for rank in placed])
        )
        print(f"replica placement reduces inter-node messages per round from {before:g} to {after:g}", flush=True)
    return world.reorder(placed)


def simulate(config: TrainConfig) -> Path:
    """Train n replicas in this process, without MPI, and return the run folder.

    Raises:
        ValueError: for values that are impossible or are not simulated, data that is missing, or a run folder that
            holds something else.
    """
    n = config.n
    if n is None:
        raise ValueError("The number of replicas is missing. Set it with -n.")
    device.choose(config.device, 0, 1)
    extension.load(config.extension)
    setup.method_of(config, is_simulated=True)
    if config.elastic:
        config = choose_part(config, n)
    typed = config.algorithm
    config = setup.choose_algorithm(config, n, prefix=SIMULATED)
    if config.run is None:
        if config.graph == AUTO:
            config = dataclasses.replace(config, graph=DENSE)
        folder = Path(configuration.default_run(config, n))
        config = dataclasses.replace(config, run=str(folder.with_name(SIMULATED + folder.name)))
    parts = setup.build(config, n)
    parts = parts._replace(config=with_stored_format(config, parts.config, parts.task.recipe))
    parts = parts._replace(name=name_of(typed, parts.config))
    configuration.check_simulated(parts.config)
    backend = AsynchronousSimulation if parts.algorithm.asynchronous else SimulatedBackend
    while (path := Trainer(parts, backend(parts)).run()) is None:
        # Checkpoints identify a schedule as it is before it has loaded any decisions.
        if needs_feedback(parts.schedule):
            _, schedule = setup.build_method(parts.config, n)
            parts = parts._replace(schedule=schedule)
    return path
