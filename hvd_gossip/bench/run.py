"""The command `hvd-gossip bench`: what its options ask for, measured on all ranks."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path

import torch

from hvd_gossip import torch as hvd
from hvd_gossip.bench import method_specs, methods
from hvd_gossip.bench.exchanges import exchanges
from hvd_gossip.bench.measure import MIN_TURN_SECONDS, Candidate, Result, measure
from hvd_gossip.bench.options import COMPRESSIONS, PATHS, BenchConfig
from hvd_gossip.bench.output import race_table, table, write_files
from hvd_gossip.bench.race import Race
from hvd_gossip.comm.runtime import world as worlds
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.graphs import schedule
from hvd_gossip.models import IMAGE_MODELS
from hvd_gossip.utils import plotting, spec_string
from hvd_gossip.utils.tables import print_table

__all__ = ["check", "run"]

RACE_OPTIONS = (
    "folder",
    "target",
    "lr",
    "seed",
    "seeds",
    "methods",
    "periods",
    "low_ranks",
    "dirichlet",
    "slow_rank",
    "validation",
    "steps",
    "step_seconds",
    "step_spread",
)
UNITS = {"": 1, "B": 1, "KB": 1000, "MB": 1000**2, "GB": 1000**3, "KIB": 1024, "MIB": 1024**2, "GIB": 1024**3}


def run(config: BenchConfig) -> list[Result]:
    """Measure on all ranks; rank 0 prints a table as soon as it is complete, and writes files on request.

    Args:
        config: the options, the same on every rank.

    Returns:
        The times, the same on every rank.

    Raises:
        ValueError: on every rank, if an option is impossible.
    """
    hvd.init()
    world = worlds.current()
    torch.set_num_threads(1)
    results = []
    exchanged = world.run_collectively(lambda: check(config, world.size))
    race = world.run_collectively(lambda: Race(world, config)) if config.task else None
    racing = choose_methods(world, config) if race else {}
    for title, shapes in exchanged:
        nbytes = 4 * sum(shape.numel() for shape in shapes)
        compared = exchanges(world, shapes, config.graphs, config.paths, config.compressions)
        results.append(measure_and_print(world, config, title, nbytes, compared))
    if race:
        for seed in range(config.seed, config.seed + config.seeds):
            race.run(racing, seed)
            if world.rank == 0:
                print_table(race_table(race, seed, world.size))
    elif config.model:
        title = f"training step of {config.model}, batch {config.batch_size}"
        compared = training_steps(world, config.model, config.batch_size, config.graphs)
        results.append(measure_and_print(world, config, title, None, compared))
    if world.rank == 0:
        write_files(config, world, results, race)
    return results


def choose_methods(world: World, config: BenchConfig) -> dict[str, methods.Method]:
    """Return the methods that race.

    Raises:
        ValueError: on every rank, for a part of no name or an invalid spec string.
    """
    specs = list(filter(method_specs.is_spec, config.methods))
    parts = [text for text in config.methods or [""] if text not in specs]
    known = methods.rivals(world, config.periods, config.low_ranks) if parts else {}
    known[methods.DEFAULT] = methods.default
    known |= methods.settings_of_gossip(config.graphs, config.periods)
    unknown = [part for part in parts if not any(part in name for name in known)]
    world.raise_collectively(
        f"No method has {unknown[0]!r} in its name. Available methods: {'; '.join(known)}" if unknown else None
    )
    chosen = {name: method for name, method in known.items() if any(part in name for part in parts)}
    return chosen | {spec: world.run_collectively(partial(method_specs.from_spec, world, spec)) for spec in specs}


def training_steps(world: World, model: str, batch_size: int, graphs: list[str]) -> Iterator[Candidate]:
    """Yield the training step of each method on random images; short turns would miss a periodic average."""
    shape, classes = (3, 32, 32), 10
    compared = methods.rivals(world) | {methods.DEFAULT: methods.default} | methods.orders_of_gossip(graphs)
    for name, method in compared.items():
        torch.manual_seed(0)
        training = method(IMAGE_MODELS[model](shape, classes), partial(torch.optim.SGD, lr=1e-3, momentum=0.9))
        batch = torch.randn(batch_size, *shape), torch.randint(0, classes, (batch_size,))
        yield Candidate(name, partial(training.step, torch.nn.functional.cross_entropy, *batch))


def measure_and_print(
    world: World, config: BenchConfig, title: str, nbytes: int | None, compared: Iterable[Candidate]
) -> Result:
    """Measure candidates beside each other, and let rank 0 print the table."""
    # Ranks leave a barrier up to a few latencies apart; turns must be long enough that this does not count.
    turn_seconds = max(MIN_TURN_SECONDS, 20 * config.latency)
    operations = list(compared)
    result = Result(title, nbytes, measure(world, operations, config.seconds, turn_seconds))
    for candidate in operations:
        candidate.free()
    if world.rank == 0:
        print_table(table(config, result, world.size))
    return result


def check(config: BenchConfig, n: int) -> list[tuple[str, list[torch.Size]]]:
    """Check that everything can be measured, before the first measurement.

    Args:
        config: the options.
        n: number of ranks.

    Returns:
        For each exchange its title and the shapes of the tensors.

    Raises:
        ValueError: a name is unknown, a size cannot be read, or there is nothing to measure.
    """
    if not (config.sizes or config.shapes or config.model or config.task):
        raise ValueError("There is nothing to measure. Set --sizes (for example [1MB]), --shapes, --model or --task.")
    for option in RACE_OPTIONS:
        if not config.task and getattr(config, option) != getattr(BenchConfig(), option):
            raise ValueError(f"--{option} requires --task. Add a task or remove the option.")
    if config.step_spread and not config.step_seconds:
        raise ValueError("--step_spread requires --step_seconds. Set the mean length of a step.")
    if config.steps and config.seconds != BenchConfig().seconds and not (config.sizes or config.shapes):
        raise ValueError("--seconds cannot be combined with --steps, because schedules run to their end. Remove one.")
    if config.slow_rank < 1:
        raise ValueError(f"--slow_rank must be at least 1, but got {config.slow_rank:g}.")
    for what, values, choices in (
        ("path", config.paths, PATHS),
        ("compression", config.compressions, COMPRESSIONS),
        ("shapes", config.shapes, SHAPES),
        ("model", [config.model] if config.model and not config.task else [], IMAGE_MODELS),
    ):
        for value in values:
            spec_string.check_choice(what, value, choices)
    for graph in config.graphs:
        schedule(graph, n)
    if config.plot:
        plotting.check_path(Path(config.plot))
    counts = [parse_size(text) for text in config.sizes]
    return [(format_size(count), [torch.Size([count])]) for count in counts] + [
        (f"{name}'s parameters", SHAPES[name]()) for name in config.shapes
    ]


def parse_size(text: str) -> int:
    """Return the number of float32 values in a size that is given in bytes.

    Args:
        text: a number with a unit such as KB, MB or MiB, in capital or small letters; without a unit it is in bytes.

    Raises:
        ValueError: the text is no size, or is below 4 bytes.

    Example:
        >>> parse_size("4KB"), parse_size("100 MiB")
        (1000, 26214400)
    """
    match = re.fullmatch(r"\s*([0-9.]+(?:e[0-9]+)?)\s*([A-Za-z]*)\s*", text)
    try:
        count = int(float(match[1]) * UNITS[match[2].upper()]) // 4 if match else 0
    except KeyError, ValueError:
        count = 0
    if count < 1:
        raise ValueError(f"A size must be at least 4 bytes, written like 4KB, 1MB or 100MiB, but got {text!r}.")
    return count


def resnet50_shapes() -> list[torch.Size]:
    """Return the shapes of the 161 parameter tensors of ResNet-50 for 1,000 classes, 25,557,032 numbers in all."""
    with torch.device("meta"):
        return [parameter.shape for parameter in IMAGE_MODELS["resnet50"]((3, 224, 224), 1000).parameters()]


SHAPES = {"resnet50": resnet50_shapes}
"""Functions that return the parameter shapes of a model, by the name of the model."""


def format_size(count: int) -> str:
    """Return the size of a number of float32 values as text.

    Example:
        >>> format_size(1000), format_size(25_000_000)
        ('4 KB', '100 MB')
    """
    size = 4.0 * count
    for unit in ("B", "KB", "MB"):
        if size < 1000:
            return f"{size:.4g} {unit}"
        size /= 1000
    return f"{size:.4g} GB"
