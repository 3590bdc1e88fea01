"""The subcommand `recommend`: methods by their time to accuracy, from a model or from an experiment's results."""

from __future__ import annotations

import json
import shlex
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hvd_gossip.cli import graph_tables
from hvd_gossip.graphs.analysis.machine import Machine, describe_links, parse_links
from hvd_gossip.graphs.analysis.methods import MEMORY_BANDWIDTH, rank_methods
from hvd_gossip.graphs.analysis.recommend import MAX_STEPS, Training, recommend
from hvd_gossip.utils.tables import print_table, terminal_table
from hvd_gossip.utils.terminal import printable

if TYPE_CHECKING:
    from hvd_gossip.dbench.report.groups import ReportData
    from hvd_gossip.dbench.runs import Run

__all__ = ["run"]

RESNET50_PARAMETERS = 25.6e6
STEP_OPTIONS: dict[str, Any] = {
    "graphs": [], "plot": None, "bytes_per_parameter": 4, "epsilon": 1e-3, "max_steps": MAX_STEPS, "seed": 0,
    "memory_bandwidth": MEMORY_BANDWIDTH,
}  # fmt: skip
"""Options of the ranking by steps alone, with their defaults."""
METHOD_OPTIONS = {"algorithm": "dpsgd", "compression": "none", "overlap": False, "group_size": None}
"""Options of a run that belong to its method, with their defaults."""


def run(arguments: Any) -> None:
    """Print the recommendation.

    Raises:
        ValueError: an option is out of range, or runs cannot be read.
    """
    # Only runs can tell this, so there is no such option.
    arguments.delayed_part = None
    if arguments.runs and (data := read_runs(arguments)):
        rank_by_time(arguments, data)
    elif arguments.target is not None:
        raise ValueError("--target requires the results of several implementations. Pass their folder with --runs.")
    else:
        rank_by_step(arguments)


def read_runs(arguments: Any) -> ReportData | None:
    """Return the results of several implementations; a single one only fills in the options that are not given."""
    # Reading runs takes PyTorch, and seconds.
    from hvd_gossip.dbench import modelled_time, runs
    from hvd_gossip.dbench.report import groups

    found, missing = runs.read_all([Path(arguments.runs)])
    scales = sorted({run.config["n"] for run in found})
    if len({group.implementation for group in groups.gather(found).groups}) == 1:
        nearest = min(scales, key=lambda n: abs(n - (arguments.n or scales[-1])))
        options = modelled_time.machine_options([run for run in found if run.config["n"] == nearest])
        vars(arguments).update({name: value for name, value in options.items() if vars(arguments)[name] in (None, [])})
        # The fraction changes with the number of replicas.
        arguments.delayed_part = modelled_time.delayed_part([run for run in found if run.config["n"] == arguments.n])
        return None
    if arguments.n not in (None, *scales):
        raise ValueError(f"{arguments.runs} has results for {scales}, not -n {arguments.n}. Add it to `scales`.")
    if unused := [name for name, default in STEP_OPTIONS.items() if vars(arguments)[name] != default]:
        raise ValueError(f"{unused[0]} cannot be used with the results of an experiment. Remove it.")
    clock = {
        "compute_time": None if arguments.compute is None else f"constant:seconds={arguments.compute!r}",
        "stragglers": arguments.slowdown and [f"slow:rank=0,factor={arguments.slowdown:g}"] * (arguments.slowdown != 1),
        "link": arguments.link or None,
        "ranks_per_node": arguments.ranks_per_node,
        "parameters": arguments.parameters,
    }
    chosen = [run for run in found if arguments.n in (None, run.config["n"])]
    timed, notes = modelled_time.on_machine(chosen, {name: value for name, value in clock.items() if value is not None})
    return groups.gather(timed, missing + notes, arguments.target)


def rank_by_time(arguments: Any, data: ReportData) -> None:
    """Print the implementations of an experiment by their time to the target, and how the soonest is started."""
    from hvd_gossip.dbench.report import summary, time_to_target
    from hvd_gossip.train.records.log import finite

    sentences, ranked = time_to_target.sentences(data), {n: time_to_target.arrivals(data, n) for n in data.scales}
    for text in data.missing:
        print(printable(f"hvd-gossip: {text}"), file=sys.stderr)
    if arguments.json:
        choices = [
            {"n": n, "implementation": arrival.group.implementation, "options": options_of(arrival.group.runs[0]),
             "seconds_to_target": arrival.interval.estimate}
            for n, found in ranked.items() for arrival in found
        ]  # fmt: skip
        print(json.dumps(finite({"choices": choices, "answer": sentences[:-1], "assumptions": sentences[-1]})))
        return
    print(*map(printable, sentences), sep="\n")
    print_table(terminal_table(summary.ranking(data)))
    for n, tied in time_to_target.leaders(ranked).items():
        if len(tied) == 1:
            print(printable(f"best for {n} replicas: add {options_of(tied[0].group.runs[0])} to hvd-gossip train"))
            continue
        print(f"no clear winner for {n} replicas. Add one of these to hvd-gossip train, or run more seeds:")
        # The order of their times may be chance, so they are listed in the order of the experiment.
        for arrival in sorted(tied, key=lambda arrival: arrival.group.number):
            print(printable(f"  {arrival.group.implementation}: {options_of(arrival.group.runs[0])}"))


def options_of(run: Run) -> str:
    """Return the options of `hvd-gossip train` that make up the method of a run."""
    from hvd_gossip.dbench.experiment import to_arguments

    options = {"graph": run.config["graph"]} if run.has_graph else {}
    options |= {name: run.config[name] for name, default in METHOD_OPTIONS.items() if run.config[name] != default}
    if (sharding := run.config["data"]["sharding"]) != "static":
        options["data.sharding"] = sharding
    return shlex.join(to_arguments(options))


def rank_by_step(arguments: Any) -> None:
    """Print methods by their estimated time to accuracy and graphs by their step time, and plot graphs on request."""
    graph_tables.check_size(n := arguments.n)
    job = {
        "n": n,
        "parameters": arguments.parameters or RESNET50_PARAMETERS,
        "bytes_per_parameter": arguments.bytes_per_parameter,
        "compute": arguments.compute or 0.0,
        "epsilon": arguments.epsilon,
        "seed": arguments.seed,
        "slowdown": arguments.slowdown or 1.0,
    }
    ranks_per_node = arguments.ranks_per_node or 1
    links = parse_links(arguments.link)
    result = recommend(
        ranks_per_node=ranks_per_node, links=links, graphs=tuple(arguments.graphs), max_steps=arguments.max_steps, **job
    )
    training = Training(machine=Machine(ranks_per_node, **links), **job)
    methods = rank_methods(training, arguments.memory_bandwidth, arguments.delayed_part)
    if arguments.json:
        print(graph_tables.recommendation_json(methods, result, n, arguments.epsilon, assumptions(arguments)))
    else:
        print_table(graph_tables.method_table(methods))
        print_table(graph_tables.recommendation_table(result, n, arguments.epsilon, arguments.max_steps))
        print(f"computed for: {assumptions(arguments)}")
        if job["slowdown"] > 1:
            print("not ranked: --data.sharding balanced, with which a straggler costs only its own share")
        print(printable(graph_tables.recommended_command(methods, result)))
        for name, reason in result.skipped.items():
            print(printable(f"skipped: {reason}" if name in reason else f"skipped: {name}: {reason}"))
    if arguments.plot:
        path = graph_tables.plot_recommendation(result, n, arguments.epsilon, Path(arguments.plot))
        print(printable(f"plot: {path}"), file=sys.stderr if arguments.json else sys.stdout)


def assumptions(arguments: Any) -> str:
    """Return in words the machine and the model that steps are computed for, and what of it nobody has given."""
    compute, slowdown = arguments.compute, arguments.slowdown or 1
    parts = [
        f"{1e3 * compute:.4g} ms of computation per step, which hides an overlapped exchange for as long as it lasts"
        if compute
        else "no computation at all" + " (assumed, so nothing overlaps; pass --compute or --runs)" * (compute is None),
        f"one straggler that is {slowdown:g} times slower" if slowdown > 1 else "no straggler",
        "allreduce after the backward pass, but that of DDP during it",
        describe_links(arguments.ranks_per_node or 1, arguments.link),
        f"few-bit kernels at {arguments.memory_bandwidth / 1e9:,.0f} GB/s"
        + " (assumed: half of an A100's peak)" * (arguments.memory_bandwidth == MEMORY_BANDWIDTH),
        f"{arguments.parameters or RESNET50_PARAMETERS:,.0f} parameters"
        + " (assumed: ResNet50)" * (arguments.parameters is None),
    ]
    if arguments.delayed_part is not None:
        parts.append(f"gossip delays {100 * arguments.delayed_part:.0f} % of its averages between nodes, as recorded")
    return "; ".join(parts)
