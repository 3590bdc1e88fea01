"""Recommendation of a graph for a machine: graphs that mix well enough, ranked by the time of a training step."""

from __future__ import annotations

import math
import warnings
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import NamedTuple

from hvd_gossip.graphs.analysis.consensus import Rate, check_epsilon, consensus_rate, rounds_to_consensus
from hvd_gossip.graphs.analysis.cost import Cost, ring_allreduce_cost, schedule_cost, tree_allreduce_cost
from hvd_gossip.graphs.analysis.machine import Link, Machine
from hvd_gossip.graphs.registry import schedule
from hvd_gossip.graphs.schedules import distinct_topologies
from hvd_gossip.graphs.topologies.base import check_replicas
from hvd_gossip.utils import spec_string
from hvd_gossip.utils.option_checks import check_number

__all__ = ["CANDIDATES", "Choice", "Recommendation", "recommend"]

CANDIDATES = (
    "ring",
    "torus",
    "hypercube",
    "exponential",
    "symmetric_exponential",
    "d_equistatic",
    "u_equistatic",
    "complete",
    "one_peer_exponential",
    "base_k:k=1",
    "base_k:k=2",
    "base_k:k=4",
    "random_ring",
    "random_matching",
    "od_equidyn",
    "ou_equidyn",
)
"""The graphs that are compared by default."""
MAX_STEPS = 100
"""Steps to consensus that count as soon enough by default. This is an assumption, which DBench can test for a task."""


class Choice(NamedTuple):
    """A graph, or an allreduce, with the duration of a training step.

    Attributes:
        graph: the spec string of the graph, "allreduce (ring)" or "allreduce (tree)".
        options: further options of `hvd-gossip train` with which the step is fastest.
        degree: the largest in-degree or out-degree of a replica, or of a group, in any round.
        rate: the factor by which a round shrinks the disagreement.
        steps: the number of steps to consensus.
        exchange: the cost of an exchange.
        seconds: the duration of a step.
        reason: what determines it, in words.
    """

    graph: str
    options: str
    degree: int
    rate: Rate
    steps: float
    exchange: Cost
    seconds: float
    reason: str


class Recommendation(NamedTuple):
    """The ranked graphs.

    Attributes:
        choices: the graphs, best first; those that need too many steps to consensus come last.
        skipped: the graphs that do not fit the number of replicas, each with the reason.
        faster: options that make a step of the best graph faster still, each with its duration in seconds. They change
            the result of the training a little.
    """

    choices: list[Choice]
    skipped: dict[str, str]
    faster: dict[str, float]


@dataclass(frozen=True)
class Training:
    """What is trained, and where.

    Attributes:
        n: the number of replicas.
        machine: the nodes and links.
        parameters: the number of parameters of the model.
        bytes_per_parameter: the size of a parameter in a message.
        compute: the seconds that a replica computes for a step.
        period: the steps from one exchange to the next.
        epsilon: the fraction of the disagreement that is left at consensus.
        seed: the seed of random graphs.
    """

    n: int
    machine: Machine
    parameters: float
    bytes_per_parameter: float
    compute: float
    epsilon: float
    seed: int
    period: int = 1

    def step_seconds(self, exchange: float, overlaps: bool) -> float:
        """Return the mean duration of a step; an exchange that overlaps the computation costs what is longer."""
        if overlaps:
            return max(self.compute, exchange)
        return self.compute + exchange / self.period

    def groups(self) -> int | None:
        """Return the number of groups, if every node can be one."""
        nodes, remainder = divmod(self.n, self.machine.ranks_per_node)
        return nodes if remainder == 0 and 1 < nodes < self.n else None


def recommend(
    n: int,
    parameters: float,
    ranks_per_node: int = 1,
    links: Mapping[str, Link] | None = None,
    epsilon: float = 1e-3,
    bytes_per_parameter: float = 4,
    graphs: tuple[str, ...] = (),
    seed: int = 0,
    compute: float = 0.0,
    max_steps: float = MAX_STEPS,
) -> Recommendation:
    r"""Rank graphs by the duration of a training step, those first with which replicas reach consensus soon enough.

    Each graph is taken with the options that make a step fastest: exchanges that overlap the computation, or one group
    for each node, which sends one model to each neighbor instead of one for each rank. A ring allreduce and a tree
    allreduce are ranked with them; both overlap the computation.

    Args:
        n: the number of replicas.
        parameters: the number of parameters of the model.
        ranks_per_node: the number of replicas on a node.
        links: the links "intra_node" and "inter_node" (default: those of `Machine`, which are assumptions).
        epsilon: the fraction of the disagreement that is left at consensus.
        bytes_per_parameter: the size of a parameter in a message.
        graphs: the spec strings of the graphs to compare (default: `CANDIDATES`).
        seed: the seed of random graphs.
        compute: the seconds that a replica computes for a step.
        max_steps: the steps to consensus that are soon enough.

    Raises:
        ValueError: n, parameters, epsilon or compute is out of range, or a graph in `graphs` does not fit n.

    Example:
        >>> recommend(64, 25.6e6, ranks_per_node=4).choices[0].options
        '--group_size node'
    """
    n = check_replicas("recommend", n)
    check_epsilon(epsilon)
    check_number("compute", compute, lambda x: 0 <= x < math.inf, "seconds, at least 0")
    for name in links or {}:
        spec_string.check_choice("link", name, ("intra_node", "inter_node"))
    machine = Machine(ranks_per_node, **(links or {}))
    training = Training(n, machine, parameters, bytes_per_parameter, compute, epsilon, seed)
    choices, skipped = list(_allreduce_choices(training)), {}
    for text in (graphs,) if isinstance(graphs, str) else graphs or CANDIDATES:
        try:
            choices.append(_graph_choice(text, training, max_steps))
        except ValueError as error:
            if graphs:
                raise
            skipped[text] = str(error)
    choices.sort(key=lambda choice: _order(choice, max_steps))
    return Recommendation(choices, skipped, _faster(choices, training))


def _order(choice: Choice, max_steps: float) -> tuple[bool, float, float]:
    """Return by what choices are sorted."""
    return choice.steps > max_steps, choice.seconds, choice.steps


def _faster(choices: list[Choice], training: Training) -> dict[str, float]:
    """Return options that shorten a step of the best graph at the cost of precision or of mixing."""
    best = next(choice for choice in choices if not choice.graph.startswith("allreduce"))
    changed = {"--algorithm periodic_gossip:period=2": replace(training, period=2)}
    if training.bytes_per_parameter > 2:
        changed["--compression bf16"] = replace(training, bytes_per_parameter=2)
    results = {
        option: min(choice.seconds for choice in _graph_choices(best.graph, other)) for option, other in changed.items()
    }
    return {option: seconds for option, seconds in results.items() if seconds < 0.99 * best.seconds}


def _allreduce_choices(training: Training) -> Iterator[Choice]:
    """Yield the allreduce over a ring and over a tree, which average exactly in each step."""
    n = training.n
    rate = Rate(0.0, "exact", decay=(0.0,) if n > 1 else ())
    for name, cost in (("ring", ring_allreduce_cost), ("tree", tree_allreduce_cost)):
        exchange = cost(n, training.parameters, training.machine, training.bytes_per_parameter)
        degree = min(1, n - 1) if name == "ring" else int(exchange.messages)
        seconds, reason = training.step_seconds(exchange.seconds, True), _reason(rate, exchange, training)
        yield Choice(f"allreduce ({name})", "", degree, rate, min(1, n - 1), exchange, seconds, reason)


def _graph_choice(text: str, training: Training, max_steps: float) -> Choice:
    """Return one graph with the options that make a step fastest.

    Raises:
        ValueError: the graph does not fit n, or has too many edges.
    """
    return min(_graph_choices(text, training), key=lambda choice: _order(choice, max_steps))


def _graph_choices(text: str, training: Training) -> list[Choice]:
    """Return one graph of replicas, and one of groups where it fits them.

    Raises:
        ValueError: the graph fits neither.
    """
    groups = training.groups()
    choices, errors = [], []
    for number in (None, groups) if groups else (None,):
        try:
            choices.append(_evaluate(text, training, number))
        except ValueError as error:
            errors.append(error)
    if not choices:
        raise errors[0]
    return choices


def _evaluate(text: str, training: Training, groups: int | None) -> Choice:
    """Return a graph of replicas, or of groups, with the duration of a step."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # the reason says whether the mean changes
        graph = schedule(text, groups or training.n, training.seed)
    rate = consensus_rate(graph)
    size = training.n // groups if groups else 1
    exchange = schedule_cost(
        graph, training.parameters, training.machine, training.bytes_per_parameter, group_size=size
    )
    # Exchanges of groups, and those of every other step, take place inside of the optimizer's step.
    overlaps = groups is None and training.period == 1 and training.compute > 0
    options = "--group_size node" if groups else "--overlap true" if overlaps else ""
    topologies = [topology for topology, _ in distinct_topologies(graph)]
    keeps_mean = all(topology.doubly_stochastic for topology in topologies)
    reason = _reason(rate, exchange, training) + ("" if keeps_mean else "; does not keep the mean")
    steps = rounds_to_consensus(rate, training.epsilon) * training.period
    degree = max(topology.degree for topology in topologies)
    return Choice(
        text, options, degree, rate, steps, exchange, training.step_seconds(exchange.seconds, overlaps), reason
    )


def _reason(rate: Rate, exchange: Cost, training: Training) -> str:
    """Return in words what determines the steps to consensus and the duration of a step."""
    if not exchange.messages:
        return "a single replica needs no consensus" if rate.factor == 0 else "no consensus: nothing is sent"
    if rate.factor == 0:
        speed = "exact after one round" if len(rate.decay) == 1 else f"exact after {len(rate.decay)} rounds"
    elif rate.factor >= 1 - 1e-15:
        speed = "no consensus"
    else:
        speed = f"a round removes {100 * rate.gap:.3g} % of the disagreement"
    limit = "computation" if training.compute > exchange.seconds else exchange.limit
    return f"{speed}; a step is limited by {limit}"
