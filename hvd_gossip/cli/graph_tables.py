"""The subcommand `graph`: a table, JSON or plot of the properties of graphs."""

from __future__ import annotations

import dataclasses
import json
import math
import sys
import warnings
from pathlib import Path
from typing import Any

from rich.table import Table

from hvd_gossip.graphs import Schedule, plots, registry, schedule
from hvd_gossip.graphs.analysis.consensus import MAX_DECAY_ROUNDS
from hvd_gossip.graphs.analysis.summary import Description, describe
from hvd_gossip.graphs.fitted_ada import ADA, dense_start
from hvd_gossip.utils.spec_string import with_option
from hvd_gossip.utils.tables import print_table, terminal_table
from hvd_gossip.utils.terminal import printable

__all__ = ["check_size", "format_number", "format_rounds", "run"]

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


def run(arguments: Any) -> None:
    """Print a table or JSON of graphs, and plot them on request."""
    check_size(arguments.n)
    schedules = build_schedules(arguments.graphs, arguments.n, arguments.seed, arguments.weights)
    options = (arguments.round, arguments.epoch, arguments.epsilon, arguments.parameters, arguments.bytes_per_parameter)
    descriptions = [describe(graph, *options) for graph in schedules]
    if arguments.json:
        for description in descriptions:
            print(json.dumps(dataclasses.asdict(description)))
    else:
        print_table(description_table(descriptions))
    if not arguments.plot:
        return
    if len(schedules) == 1:
        path = plots.draw_topology(schedules[0](arguments.round or 0, arguments.epoch), Path(arguments.plot))
    else:
        path = plots.plot_consensus(schedules, descriptions, arguments.epoch, Path(arguments.plot))
    print(printable(f"plot: {path}"), file=sys.stderr if arguments.json else sys.stdout)


def build_schedules(texts: list[str], n: int, seed: int, weights: str | None) -> list[Schedule]:
    """Build the schedules of spec strings, all with the same rule for weights if one is given, and print warnings."""
    notes = []
    if ADA in texts:
        # A run fits Ada to its own length.
        fitted = f"{ADA}:k0={dense_start(n)},over=EPOCHS"
        notes.append(f"this is {ADA} with its defaults. train and simulate run {fitted} instead.")
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", UserWarning)
        if weights is not None:
            texts = [with_option(registry.expand(text), weights=weights) for text in texts]
        schedules = [schedule(text, n, seed) for text in texts]
    for message in dict.fromkeys([*notes, *(str(warning.message) for warning in caught)]):
        print(printable(f"hvd-gossip: warning: {message}"), file=sys.stderr)
    return schedules


def format_number(value: float) -> str:
    """Return a number with four digits, or with all digits before the point."""
    return f"{value:,.0f}" if 1000 <= abs(value) < 1e9 else f"{value:.4g}"


def format_rounds(rounds: float, gap: float) -> str:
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
        "edges": format_number(description.edges),
        "symmetric": "yes" if description.symmetric else "no",
        "keeps mean": "yes" if description.doubly_stochastic else "NO",
        "gap": f"{gap:.5f}" if gap >= 1e-4 or gap == 0 else f"{gap:.2e}",
        "period": description.period or "-",
        "rounds": format_rounds(math.inf if description.rounds is None else description.rounds, gap),
        "simulated": "-" if description.rounds_simulated is None else f"{description.rounds_simulated:,}",
        "MB/step": format_number(description.bytes_per_step / 1e6),
        "messages/step": format_number(description.messages_per_step),
    }
