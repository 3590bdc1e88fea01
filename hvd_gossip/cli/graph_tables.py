"""Tables, JSON and plots of the subcommands `graph` and `recommend`."""

from __future__ import annotations

import dataclasses
import json
import math
import shlex
import warnings
from pathlib import Path

import numpy as np
from rich.table import Table

from hvd_gossip.graphs import Schedule, plots, registry, schedule, simulate_consensus
from hvd_gossip.graphs.analysis.consensus import MAX_DECAY_ROUNDS
from hvd_gossip.graphs.analysis.methods import DDP, FOUR_BITS, GOSSIP, MARGIN, Method
from hvd_gossip.graphs.analysis.recommend import OVERLAP, TIE, Choice, Recommendation
from hvd_gossip.graphs.analysis.summary import Description
from hvd_gossip.graphs.fitted_ada import ADA, dense_start
from hvd_gossip.utils.plotting import counted
from hvd_gossip.utils.spec_string import with_option
from hvd_gossip.utils.tables import terminal_table

__all__ = [
    "build_schedules",
    "check_size",
    "description_json",
    "description_table",
    "method_table",
    "plot_graphs",
    "plot_recommendation",
    "recommendation_json",
    "recommendation_table",
    "recommended_command",
]

MAX_PLOTTED_ROUNDS = 2_000
MAX_REPLICAS = 10_000_000


def check_size(n: int | None) -> None:
    """Check that the number of replicas is given and in range.

    Raises:
        ValueError: it is missing, below 1 or above 10,000,000.
    """
    if n is None:
        raise ValueError("the number of replicas is missing. Pass it with -n, for example -n 96.")
    if not 1 <= n <= MAX_REPLICAS:
        raise ValueError(f"-n must be between 1 and {MAX_REPLICAS:,} replicas, but got {n}.")


def build_schedules(texts: list[str], n: int, seed: int, weights: str | None) -> tuple[list[Schedule], list[str]]:
    """Build the schedules that spec strings describe.

    Args:
        texts: the spec strings.
        n: the number of replicas.
        seed: the seed of random graphs whose spec string gives none.
        weights: a rule for the weights of all graphs (default: their own weights).

    Returns:
        The schedules, and the distinct warnings that they gave.

    Raises:
        ValueError: a graph is unknown or does not fit n.
    """
    notes = notes_on_ada(texts, n)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", UserWarning)
        if weights is not None:
            texts = [with_option(registry.expand(text), weights=weights) for text in texts]
        schedules = [schedule(text, n, seed) for text in texts]
    return schedules, [*notes, *dict.fromkeys(str(warning.message) for warning in caught)]


def notes_on_ada(texts: list[str], n: int) -> list[str]:
    """Return a warning if `ada` without options is asked for, since a run fits it to its own length."""
    if ADA not in texts:
        return []
    return [f"this is {ADA} with its defaults. train and simulate run {ADA}:k0={dense_start(n)},over=EPOCHS instead."]


def description_json(description: Description) -> str:
    """Return a description as one JSON object; unknown values are null."""
    return json.dumps(dataclasses.asdict(description))


def _format_number(value: float) -> str:
    """Return a number with four digits, or with all digits before the point."""
    return f"{value:,.0f}" if 1000 <= abs(value) < 1e9 else f"{value:.4g}"


def _format_rounds(rounds: float, gap: float) -> str:
    """Return the rounds to consensus; infinity can also mean that only the first 1,000 rounds are known."""
    if math.isfinite(rounds):
        return f"{rounds:,}"
    return "never" if gap <= 1e-15 else f"> {MAX_DECAY_ROUNDS:,}"


def description_table(descriptions: list[Description]) -> Table:
    """Return a table with one row for each graph."""
    n, epsilon, parameters = descriptions[0].n, descriptions[0].epsilon, descriptions[0].parameters
    title = f"n = {n}; rounds until {epsilon:g} of the disagreement remains; {parameters:,.0f} parameters"
    return terminal_table(list(map(_description_row, descriptions)), title)


def _description_row(description: Description) -> dict[str, object]:
    gap = description.gap
    return {
        "graph": description.graph,
        "in-degree": description.in_degree,
        "out-degree": description.out_degree,
        "edges": _format_number(description.edges),
        "symmetric": "yes" if description.symmetric else "no",
        "keeps mean": "yes" if description.doubly_stochastic else "NO",
        "gap": f"{gap:.5f}" if gap >= 1e-4 or gap == 0 else f"{gap:.2e}",
        "period": description.period or "-",
        "rounds": _format_rounds(math.inf if description.rounds is None else description.rounds, gap),
        "simulated": "-" if description.rounds_simulated is None else f"{description.rounds_simulated:,}",
        "MB/step": _format_number(description.bytes_per_step / 1e6),
        "messages/step": _format_number(description.messages_per_step),
    }


def plot_graphs(
    schedules: list[Schedule], descriptions: list[Description], round: int | None, epoch: int, path: Path
) -> Path:
    """Draw a single graph with its matrix, or plot the consensus of several graphs, into a PNG file.

    Args:
        schedules: the graphs.
        descriptions: their descriptions, in the same order.
        round: the round whose graph is drawn (default: 0).
        epoch: the epoch that is passed to the schedules.
        path: the PNG file.

    Returns:
        The path of the file.

    Raises:
        ValueError: the file cannot be written, or there is a single replica.
    """
    if len(schedules) == 1:
        return plots.draw_topology(schedules[0](round or 0, epoch), path)
    if descriptions[0].n == 1:
        raise ValueError("there is nothing to plot: a single replica needs no consensus")
    curves: dict[str, tuple[np.ndarray, float]] = {}
    for graph, description in zip(schedules, descriptions, strict=True):
        errors = simulate_consensus(graph, description.epsilon, MAX_PLOTTED_ROUNDS, epoch=epoch)
        curves[description.graph] = (errors, description.bytes_per_step)
    return plots.plot_consensus(curves, descriptions[0].n, descriptions[0].epsilon, path)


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
    allreduce = next(method.cost for method in methods if method.name == "allreduce")
    rows = [_method_row(method, allreduce) for method in methods]
    title = "Estimated steps and time to full accuracy, relative to allreduce"
    caption = None
    if any(len(_step_range(method)) > 1 for method in methods):
        caption = (
            "The fraction of gossip's averages that overlap with the next step depends on the task, and can be 0. "
            "So gossip is ranked by the longer time. Pass a run with --runs to use its recorded fraction.\n"
        )
    return terminal_table(rows, title, caption, wrapped=["options"])


def _step_range(method: Method) -> list[float]:
    """Return the shortest and the longest duration of a step, or a single one if they are the same."""
    return sorted({method.delayed_seconds or method.seconds, method.seconds})


def _method_row(method: Method, allreduce: float) -> dict[str, object]:
    ends = _step_range(method)
    return {
        "method": method.name,
        "ms/step": " to ".join(_format_number(1e3 * seconds) for seconds in ends),
        "kernel ms": _format_number(1e3 * method.kernel_seconds),
        "extra copies": "-" if method.copies is None else f"{method.copies:.1f}",
        "steps": f"{method.steps:.2f}",
        "time": " to ".join(f"{seconds * method.steps / allreduce:.2f}" for seconds in ends) if allreduce else "-",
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
        "steps": _format_rounds(choice.steps, gap),
        "MB/exchange": _format_number(choice.exchange.bytes / 1e6),
        "ms/exchange": _format_number(1e3 * choice.exchange.seconds),
        "ms/step": _format_number(1e3 * choice.seconds),
        "reason": choice.reason,
    }


def recommended_command(methods: list[Method], result: Recommendation) -> str:
    """Return the commands that train with the best method and the best graph, and options with shorter steps."""
    best = next(choice for choice in result.choices if not choice.graph.startswith("allreduce"))
    lines = [f"best: hvd-gossip train {methods[0].options}".rstrip()]
    if methods[0].name == DDP:
        lines = ["best: PyTorch's DistributedDataParallel"]
    elif methods[0].name == FOUR_BITS:
        lines = ["best: hvd.DistributedOptimizer without arguments, or DDP with hvd_gossip.ddp.int4_hook"]
        lines.append("  If step times vary between ranks, gossip can be faster.")
    elif methods[0].name != GOSSIP:
        lines.append("  Tune its learning rate, and train for as many more steps as the first table says.")
    fastest = min(methods, key=lambda method: method.cost)
    if fastest.cost < methods[0].cost:
        lines.append(
            f"  It takes {methods[0].cost / fastest.cost:.2f} times as long as {fastest.name}. It needs no tuning, so "
            f"it comes first unless it takes {MARGIN:g} times as long."
        )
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
        lines.append(f"{_format_number(1e3 * seconds):>8} ms  {graph}{options} {kept}".rstrip())
    return "\n".join(lines)


def _explain_rank(best: Choice, choices: list[Choice]) -> list[str]:
    """Return lines on why the best graph precedes faster ones, and on an allreduce that is as good."""
    lines = []
    faster = [choice for choice in choices if choice.seconds < best.seconds and choice.steps > best.steps]
    if faster:
        rival = min(faster, key=lambda choice: choice.steps)
        times = " vs. ".join(_format_number(1e3 * choice.seconds) for choice in (rival, best))
        steps = " vs. ".join(_format_rounds(choice.steps, choice.rate.gap) for choice in (rival, best))
        lines.append(f"  {rival.graph} is faster ({times} ms), but mixes more slowly (steps to consensus: {steps}).")
    if choices[0] is not best and choices[0].seconds <= TIE * best.seconds:
        lines.append(f"  {choices[0].graph} is about as fast or faster, and averages exactly.")
    return lines


def plot_recommendation(result: Recommendation, n: int, epsilon: float, path: Path) -> Path:
    """Plot the ranked graphs as a bar chart into a PNG file, and return its path.

    Raises:
        ValueError: the file cannot be written, or no graph has a finite time.
    """
    points = {
        f"{choice.graph} {choice.options.replace(OVERLAP, '--overlap true')}".strip(): (choice.seconds, choice.steps)
        for choice in result.choices
        if 0 < choice.steps < math.inf
    }
    if not points:
        raise ValueError(f"there is nothing to plot: no graph of {counted(n)} has a finite time to consensus")
    return plots.plot_recommendation(points, n, epsilon, path)
