"""`plan` of release 0c97a42. It ranks graphs by the time to consensus; `recommend` ranks them by the time of a step."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from hvd_gossip.compat.spellings import LINKS
from hvd_gossip.graphs.analysis.consensus import Rate, check_epsilon
from hvd_gossip.graphs.analysis.cost import Cost
from hvd_gossip.graphs.analysis.machine import Link, Machine
from hvd_gossip.graphs.analysis.recommend import CANDIDATES, Training, _allreduce_choices, _evaluate
from hvd_gossip.graphs.fitted_ada import ADA
from hvd_gossip.graphs.topologies.base import check_replicas
from hvd_gossip.utils.spec_string import check_choice

__all__ = ["plan"]


class Choice(NamedTuple):
    """A graph with the cost of a step; `seconds` is the time to consensus."""

    graph: str
    degree: int
    rate: Rate
    rounds: float
    step: Cost
    seconds: float
    why: str


class Plan(NamedTuple):
    """Choices, best first, and the graphs that do not fit, each with the reason."""

    choices: list[Choice]
    left_out: dict[str, str]


def plan(
    n: int,
    parameters: float,
    ranks_per_node: int = 1,
    links: Mapping[str, Link] | None = None,
    epsilon: float = 1e-3,
    wire_bytes: float = 4,
    graphs: Sequence[str] = (),
    seed: int = 0,
) -> Plan:
    """Rank graphs and allreduce by the time until replicas agree within `epsilon`; see `recommend` for the arguments.

    Raises:
        ValueError: an argument is out of range, or one of `graphs` does not fit n.
    """
    n, links = check_replicas("plan", n), links or {}
    check_epsilon(epsilon)
    for name in links:
        check_choice("link", name, LINKS)
    machine = Machine(ranks_per_node, **{LINKS[name]: link for name, link in links.items()})
    training = Training(n, machine, parameters, wire_bytes, 0.0, epsilon, seed)
    grouped = [f"{name}:groups={training.groups()}" for name in ("hierarchical", "alternating") if training.groups()]
    fixed = [name for name in CANDIDATES if name != ADA]
    found, left_out = list(_allreduce_choices(training)), {}
    for text in (graphs,) if isinstance(graphs, str) else graphs or (*fixed, *grouped):
        try:
            found.append(_evaluate(text, training, None))
        except ValueError as error:
            if graphs:
                raise
            left_out[text] = str(error)
    choices = [Choice(c.graph, c.degree, c.rate, c.steps, c.exchange, c.steps * c.seconds, c.reason) for c in found]
    return Plan(sorted(choices, key=lambda choice: (choice.seconds, choice.step.seconds)), left_out)
