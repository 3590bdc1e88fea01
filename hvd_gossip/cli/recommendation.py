"""The subcommand `recommend`: methods by their time to accuracy, from a model or from an experiment's results."""

from __future__ import annotations

import json
import math
import shlex
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rich.table import Table

from hvd_gossip.cli.graph_tables import check_size, format_number, format_rounds
from hvd_gossip.graphs import plots
from hvd_gossip.graphs.analysis.machine import (
    INTRA_NODE,
    NVLINK,
    Link,
    Machine,
    describe_links,
    format_bandwidth,
    parse_link,
    parse_links,
)
from hvd_gossip.graphs.analysis.methods import (
    DDP,
    DDP_16_BITS,
    DDP_COPIES,
    FOUR_BITS,
    GOSSIP,
    MARGIN,
    MEMORY_BANDWIDTH,
    Method,
    best_ddp,
    rank_methods,
)
from hvd_gossip.graphs.analysis.recommend import MAX_STEPS, OVERLAP, TIE, Choice, Recommendation, Training, recommend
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
METHOD_OPTIONS = ("algorithm", "overlap", "group_size", "fit_to_link", "extension")
"""Options of a run that belong to its method if they are set. Without its algorithm, a graph would run gossip."""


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
    from hvd_gossip.dbench.modelled_time import clock_of
    from hvd_gossip.dbench.report import summary, time_to_target
    from hvd_gossip.train.config import as_list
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
    clocks = [clock_of(run) for group in data.groups for run in group.runs if run.is_modelled]
    notes = [line for clock in clocks for line in assumed_link(clock.ranks_per_node, as_list(clock.link), INTRA_NODE)]
    for line in dict.fromkeys(notes):
        print(line)


def options_of(run: Run) -> str:
    """Return the options of `hvd-gossip train` that make up the method of a run."""
    from hvd_gossip.algorithms.allreduce import MeanGradients
    from hvd_gossip.dbench.experiment import to_arguments

    options = {"graph": run.config["graph"]} if run.has_graph else {}
    options |= {name: run.config[name] for name in METHOD_OPTIONS if run.config.get(name)}
    # Only the mean and gossip compress unless they are told otherwise.
    if run.config["compression"] not in ("auto", "none") or isinstance(run.method, MeanGradients):
        options["compression"] = run.config["compression"]
    if (sharding := run.config["data"]["sharding"]) != "static":
        options["data.sharding"] = sharding
    return shlex.join(to_arguments(options))


def rank_by_step(arguments: Any) -> None:
    """Print methods by their estimated time to accuracy and graphs by their step time, and plot graphs on request."""
    check_size(n := arguments.n)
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
    links = parse_links(arguments.link, NVLINK)
    result = recommend(
        ranks_per_node=ranks_per_node, links=links, graphs=tuple(arguments.graphs), max_steps=arguments.max_steps, **job
    )
    training = Training(machine=Machine(ranks_per_node, **links), **job)
    methods = rank_methods(training, arguments.memory_bandwidth, arguments.delayed_part)
    if arguments.json:
        print(recommendation_json(methods, result, n, arguments.epsilon, assumptions(arguments)))
    else:
        print_table(method_table(methods))
        print_table(recommendation_table(result, n, arguments.epsilon, arguments.max_steps))
        print(f"computed for: {assumptions(arguments)}")
        if job["slowdown"] > 1:
            print("not ranked: --data.sharding balanced, with which a straggler costs only its own share")
        print(printable(recommended_command(methods, result, assumed_link(ranks_per_node, arguments.link, NVLINK))))
        for name, reason in result.skipped.items():
            print(printable(f"skipped: {reason}" if name in reason else f"skipped: {name}: {reason}"))
    if arguments.plot:
        path = plots.plot_recommendation(result.choices, n, arguments.epsilon, Path(arguments.plot))
        print(printable(f"plot: {path}"), file=sys.stderr if arguments.json else sys.stdout)


def assumptions(arguments: Any) -> str:
    """Return in words the machine and the model that steps are computed for, and what of it nobody has given."""
    compute, slowdown = arguments.compute, arguments.slowdown or 1
    parts = [
        f"{1e3 * compute:.4g} ms of computation per step, which hides an overlapped exchange for as long as it lasts"
        if compute
        else "no computation at all" + " (assumed, so nothing overlaps; pass --compute or --runs)" * (compute is None),
        f"one straggler that is {slowdown:g} times slower" if slowdown > 1 else "no straggler",
        "allreduce during the backward pass",
        describe_links(arguments.ranks_per_node or 1, arguments.link, NVLINK),
        f"few-bit kernels at {arguments.memory_bandwidth / 1e9:,.0f} GB/s"
        + " (assumed: half of an A100's peak)" * (arguments.memory_bandwidth == MEMORY_BANDWIDTH),
        f"{arguments.parameters or RESNET50_PARAMETERS:,.0f} parameters"
        + " (assumed: ResNet50)" * (arguments.parameters is None),
    ]
    if arguments.delayed_part is not None:
        parts.append(f"{100 * arguments.delayed_part:.0f} % of gossip's steps between nodes are late, as recorded")
    return "; ".join(parts)


def assumed_link(ranks_per_node: int, links: list[str], default: Link) -> list[str]:
    """Return a line on the bandwidth inside a node if it is used but was not given. It can decide the verdict."""
    given = dict(map(parse_link, links))
    if ranks_per_node == 1 or "bandwidth" in given.get("intra_node", {}):
        return []
    names = {NVLINK: "NVLink", INTRA_NODE: "PCIe or CPUs"}
    other = INTRA_NODE if default == NVLINK else NVLINK
    return [
        f"  This assumes {format_bandwidth(default)} inside a node, as with {names[default]}. "
        f"For {names[other]}, pass --link intra_node:bandwidth={other.bandwidth * 8e-9:.0f}Gbit."
    ]


def recommendation_json(methods: list[Method], result: Recommendation, n: int, epsilon: float, assumptions: str) -> str:
    """Return one JSON object with the ranked methods and graphs, and the skipped graphs; infinite values are null."""
    ranked = [
        {
            "method": method.name,
            "options": method.options,
            "seconds_per_step": method.seconds,
            "seconds_per_delayed_step": method.delayed_seconds,
            "steps": method.steps,
            "kernel_seconds_per_step": method.kernel_seconds,
            "extra_copies": method.copies,
        }
        for method in methods
    ]
    choices = [
        {
            "graph": choice.graph,
            "options": choice.options,
            "degree": choice.degree,
            "gap": choice.rate.gap,
            "steps": choice.steps if math.isfinite(choice.steps) else None,
            "bytes_per_exchange": choice.exchange.bytes,
            "messages_per_exchange": choice.exchange.messages,
            "seconds_per_exchange": choice.exchange.seconds,
            "seconds_per_step": choice.seconds,
            "reason": choice.reason,
        }
        for choice in result.choices
    ]
    others = {"skipped": result.skipped, "faster": result.faster, "assumptions": assumptions}
    return json.dumps({"n": n, "epsilon": epsilon, "methods": ranked, "choices": choices, **others})


def method_table(methods: list[Method]) -> Table:
    """Return a table with one row for each method, best first."""
    rival = best_ddp(methods)
    rows = [_method_row(method, rival.cost) for method in methods]
    title = f"Estimated steps and time to full accuracy, relative to the best of PyTorch alone ({rival.name})"
    caption = None
    if any(len(_step_range(method)) > 1 for method in methods):
        caption = (
            "The fraction of gossip's steps that are late, and hide their exchange, depends on the task, and can be 0. "
            "So gossip is ranked by the longer time. Pass a run with --runs to use its recorded fraction.\n"
        )
    return terminal_table(rows, title, caption, wrapped=["options"])


def _step_range(method: Method) -> list[float]:
    """Return the shortest and the longest duration of a step, or a single one if they are the same."""
    return sorted({method.delayed_seconds or method.seconds, method.seconds})


def _method_row(method: Method, rival: float) -> dict[str, object]:
    ends = _step_range(method)
    return {
        "method": method.name,
        "ms/step": " to ".join(format_number(1e3 * seconds) for seconds in ends),
        "kernel ms": format_number(1e3 * method.kernel_seconds),
        "copies beyond DDP": "-" if method.copies is None else f"{method.copies - DDP_COPIES:.1f}",
        "steps": f"{method.steps:.2f}",
        "time": " to ".join(f"{seconds * method.steps / rival:.2f}" for seconds in ends) if rival else "-",
        "options": method.options,
    }


def recommendation_table(result: Recommendation, n: int, epsilon: float, max_steps: float) -> Table:
    """Return a table with one row for each ranked graph, best first."""
    title = (
        f"Fixed graphs, which can lose accuracy. n = {n}; steps until {epsilon:g} of the disagreement remains.\n"
        f"Sorted by ms/step, and by steps where times are within {100 * (TIE - 1):.0f} %. "
        f"Graphs above {max_steps:g} steps come last."
    )
    return terminal_table(list(map(_recommendation_row, result.choices)), title, left=["options"], wrapped=["reason"])


def _recommendation_row(choice: Choice) -> dict[str, object]:
    gap = choice.rate.gap
    return {
        "graph": choice.graph,
        "options": "awc, overlap" if choice.options == OVERLAP else choice.options,
        "degree": choice.degree,
        "gap": f"{gap:.4f}" if gap >= 1e-3 else f"{gap:.1e}",
        "steps": format_rounds(choice.steps, gap),
        "MB/exchange": format_number(choice.exchange.bytes / 1e6),
        "ms/exchange": format_number(1e3 * choice.exchange.seconds),
        "ms/step": format_number(1e3 * choice.seconds),
        "reason": choice.reason,
    }


def recommended_command(methods: list[Method], result: Recommendation, notes: list[str]) -> str:
    """Return how to train with the best method, notes on it, the best graph, and options with shorter steps."""
    best = next(choice for choice in result.choices if not choice.graph.startswith("allreduce"))
    lines = [f"best: hvd-gossip train {methods[0].options}".rstrip()]
    if methods[0].name == DDP:
        lines = ["best: PyTorch's DistributedDataParallel"]
    elif methods[0].name == DDP_16_BITS:
        lines = ["best: PyTorch's DistributedDataParallel with its bf16_compress_hook"]
    elif methods[0].name == FOUR_BITS:
        lines = ["best: hvd.DistributedOptimizer without arguments, or DDP with hvd_gossip.ddp.int4_hook"]
        lines.append("  Gossip can be faster if enough of its steps are late.")
    elif methods[0].name != GOSSIP:
        lines.append("  Tune its learning rate, and train for as many more steps as the first table says.")
    fastest = min(methods, key=lambda method: method.cost)
    if fastest.cost < methods[0].cost:
        lines.append(
            f"  It takes {methods[0].cost / fastest.cost:.2f} times as long as {fastest.name}. It needs no tuning, so "
            f"it comes first unless it takes {MARGIN:g} times as long."
        )
    lines += notes
    lines.append(f"best fixed graph: hvd-gossip train --graph {shlex.quote(best.graph)} {best.options}".rstrip())
    lines += _explain_rank(best, result.choices)
    if result.faster:
        lines.append(
            "these options shorten its steps, but can lose accuracy or need more steps "
            "(hvd-gossip dbench compares the time to accuracy):"
        )
    for options, seconds in result.faster.items():
        graph = "" if "--graph" in options or "diloco" in options else f"--graph {shlex.quote(best.graph)} "
        kept = best.options if "--compression" in options or ("periodic" in options and best.options != OVERLAP) else ""
        lines.append(f"{format_number(1e3 * seconds):>8} ms  {graph}{options} {kept}".rstrip())
    return "\n".join(lines)


def _explain_rank(best: Choice, choices: list[Choice]) -> list[str]:
    """Return lines on why the best graph precedes faster ones, and on an allreduce that is as good."""
    lines = []
    shown = format_number(1e3 * best.seconds)
    faster = [choice for choice in choices if choice.seconds < best.seconds and choice.steps > best.steps]
    faster = [choice for choice in faster if format_number(1e3 * choice.seconds) != shown]
    if faster:
        rival = min(faster, key=lambda choice: choice.steps)
        times = " vs. ".join(format_number(1e3 * choice.seconds) for choice in (rival, best))
        steps = " vs. ".join(format_rounds(choice.steps, choice.rate.gap) for choice in (rival, best))
        lines.append(f"  {rival.graph} is faster ({times} ms), but mixes more slowly (steps to consensus: {steps}).")
    if choices[0] is not best and choices[0].seconds <= TIE * best.seconds:
        lines.append(f"  {choices[0].graph} is about as fast or faster, and averages exactly.")
    return lines
