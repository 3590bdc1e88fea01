"""Recommendation of a graph for a machine: graphs that mix well enough, ranked by the time of a training step."""

from __future__ import annotations

import math
import warnings
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from statistics import fmean
from typing import NamedTuple

from hvd_gossip.graphs.analysis.consensus import Rate, check_epsilon, consensus_rate, rounds_to_consensus
from hvd_gossip.graphs.analysis.cost import Cost, group_cost, ring_allreduce_cost, schedule_cost, tree_allreduce_cost
from hvd_gossip.graphs.analysis.machine import NVLINK, Link, Machine
from hvd_gossip.graphs.analysis.step_time import StepTimes
from hvd_gossip.graphs.fitted_ada import ADA, Length, dense_start, fitted_ada
from hvd_gossip.graphs.registry import schedule
from hvd_gossip.graphs.schedules import Schedule, StaticSchedule, distinct_topologies
from hvd_gossip.graphs.topologies.base import check_replicas
from hvd_gossip.utils import spec_string
from hvd_gossip.utils.option_checks import check_number

__all__ = ["CANDIDATES", "OVERLAP", "Choice", "Recommendation", "recommend"]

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
    ADA,
)
"""The graphs that are compared by default."""
MAX_STEPS = 100
"""Steps to consensus that count as soon enough by default. This is an assumption, which DBench can test for a task."""
TIE = 1.05
"""Steps within this factor of each other count as equally long, since the model is no better; mixing then decides."""
MAX_STAGES = 128
"""The cost of Ada is sampled at no more than this many points of its run."""
OVERLAP = "--algorithm dpsgd:order=awc --overlap true"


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
        faster: options for the best graph, in place of its algorithm where they name one, whose steps are shorter
            than those of the best choice, each with its seconds. They may need more steps to a target.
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
        epsilon: the fraction of the disagreement that is left at consensus.
        seed: the seed of random graphs.
        slowdown: one replica computes so many times as long.
    """

    n: int
    machine: Machine
    parameters: float
    bytes_per_parameter: float
    compute: float
    epsilon: float
    seed: int
    slowdown: float = 1.0

    @property
    def times(self) -> StepTimes:
        """The durations of steps."""
        return StepTimes(self.n, self.compute, self.slowdown)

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
    slowdown: float = 1.0,
) -> Recommendation:
    r"""Rank graphs by the duration of a training step, those first with which replicas reach consensus soon enough.

    Each graph is taken with the options that make a step fastest: exchanges that overlap the computation, or one group
    for each node, which sends one model to each neighbor instead of one for each rank. A ring allreduce and a tree
    allreduce are ranked too; they start after the backward pass. If step times are within 5 % of each other, the graph
    that mixes better comes first. The simulator's clock uses the same model of a step.

    As in `hvd-gossip train`, "ada" goes from min(n - 1, 112) neighbors to 2. Its cost is the mean over that run, and
    its steps to consensus are those of the graph halfway through. The same holds for Ada with the option `over`.

    Args:
        n: the number of replicas.
        parameters: the number of parameters of the model.
        ranks_per_node: the number of replicas on a node.
        links: the links "intra_node" and "inter_node" (default: NVLink of 300 GB/s, and a network of 100 Gb/s).
        epsilon: the fraction of the disagreement that is left at consensus.
        bytes_per_parameter: the size of a parameter in a message.
        graphs: the spec strings of the graphs to compare (default: `CANDIDATES`).
        seed: the seed of random graphs.
        compute: the seconds that a replica computes for a step.
        max_steps: the steps to consensus that are soon enough.
        slowdown: one replica computes so many times as long.

    Raises:
        ValueError: n, parameters, epsilon, compute or slowdown is out of range, or a graph in `graphs` does not fit n.

    Example:
        >>> recommend(64, 25.6e6, ranks_per_node=4).choices[0].graph
        'one_peer_exponential'
    """
    n = check_replicas("recommend", n)
    check_epsilon(epsilon)
    check_number("compute", compute, lambda x: 0 <= x < math.inf, "seconds, at least 0")
    check_number("slowdown", slowdown, lambda x: 1 <= x < math.inf, "a factor of at least 1")
    if slowdown > 1 and not compute:
        raise ValueError(f"slowdown = {slowdown:g} requires `compute`, the seconds of computation per step.")
    for name in links or {}:
        spec_string.check_choice("link", name, ("intra_node", "inter_node"))
    machine = Machine(ranks_per_node, **{"intra_node": NVLINK, **(links or {})})
    training = Training(n, machine, parameters, bytes_per_parameter, compute, epsilon, seed, slowdown)
    choices, skipped = list(_allreduce_choices(training)), {}
    for text in (graphs,) if isinstance(graphs, str) else graphs or CANDIDATES:
        try:
            choices.append(_ranked(_graph_choices(text, training), max_steps)[0])
        except ValueError as error:
            if graphs:
                raise
            skipped[text] = str(error)
    choices = _ranked(choices, max_steps)
    return Recommendation(choices, skipped, _faster(choices, training))


def _ranked(choices: list[Choice], max_steps: float) -> list[Choice]:
    """Return choices in their order: of those about as fast as the fastest one left, always the one that mixes best."""
    left, ranked = sorted(choices, key=lambda choice: (choice.steps > max_steps, choice.seconds)), []
    while left:
        kind, limit = left[0].steps > max_steps, TIE * left[0].seconds
        tied = [choice for choice in left if (choice.steps > max_steps) == kind and choice.seconds <= limit]
        # An allreduce leaves no disagreement at all, and comes before the complete graph.
        ranked.append(best := min(tied, key=lambda c: (c.steps, round(c.rate.factor, 9), not _is_allreduce(c))))
        left = [choice for choice in left if choice is not best]
    return ranked


def _is_allreduce(choice: Choice) -> bool:
    return choice.graph.startswith("allreduce")


def _faster(choices: list[Choice], training: Training) -> dict[str, float]:
    """Return options that shorten a step at the cost of precision or of mixing, the shortest first."""
    best, times = next(choice for choice in choices if not _is_allreduce(choice)), training.times
    exchange, mean = best.exchange.seconds, min(choice.exchange.seconds for choice in filter(_is_allreduce, choices))
    period, mean_period = times.seldom_period(exchange), times.seldom_period(mean)
    results = {f"--algorithm periodic_gossip:period={period}": times.in_turn(exchange, period)}
    if training.bytes_per_parameter > 2:
        halved = _graph_choices(best.graph, replace(training, bytes_per_parameter=2))
        results["--compression bf16"] = next(choice.seconds for choice in halved if choice.options == best.options)
    if training.compute and training.n > 1:
        results[f"--algorithm diloco:period={mean_period}"] = times.in_turn(mean, mean_period)
        results["--fit_to_link true"] = times.fitted_to_link()
    if training.slowdown > 1 and training.n > 1:
        # Each rank of a node exchanges with one other, for all that is known on another node.
        pair = _evaluate_run("one_peer_exponential", training, None).exchange.seconds
        period = times.seldom_period(pair)
        options = f"--graph random_ring --algorithm adpsgd:rate={1 / period:.2g} --data.sharding dynamic"
        results[options] = times.asynchronous(pair, period)
    shorter = {options: seconds for options, seconds in results.items() if TIE * seconds < choices[0].seconds}
    return dict(sorted(shorter.items(), key=lambda entry: entry[1]))


def _allreduce_choices(training: Training) -> Iterator[Choice]:
    """Yield the allreduce over a ring and over a tree, which average exactly in each step."""
    n = training.n
    rate = Rate(0.0, "exact", decay=(0.0,) if n > 1 else ())
    for name, cost in (("ring", ring_allreduce_cost), ("tree", tree_allreduce_cost)):
        exchange = cost(n, training.parameters, training.machine, training.bytes_per_parameter)
        degree = min(1, n - 1) if name == "ring" else int(exchange.messages)
        seconds = training.times.during_backward(exchange.seconds)
        reason = _reason(rate, exchange, training)
        yield Choice(f"allreduce ({name})", "", degree, rate, min(1, n - 1), exchange, seconds, reason)


def _graph_choices(text: str, training: Training) -> list[Choice]:
    """Return one graph of replicas, and one of groups where it fits them.

    Raises:
        ValueError: the graph fits neither.
    """
    groups = training.groups()
    choices, errors = [], []
    for number in (None, groups) if groups else (None,):
        try:
            choices.append(_evaluate_run(text, training, number))
        except ValueError as error:
            errors.append(error)
    if not choices:
        raise errors[0]
    return choices


def _choice_of(text: str, graph: Schedule, training: Training, groups: int | None) -> Choice:
    rate = consensus_rate(graph)
    size = training.n // groups if groups else 1
    exchange = schedule_cost(
        graph, training.parameters, training.machine, training.bytes_per_parameter, group_size=size
    )
    # Exchanges of groups take place inside of the optimizer's step.
    overlaps = groups is None and training.compute > 0
    options = "--group_size node" if groups else OVERLAP if overlaps else ""
    topologies = [topology for topology, _ in distinct_topologies(graph)]
    keeps_mean = all(topology.doubly_stochastic for topology in topologies)
    reason = _reason(rate, exchange, training) + ("" if keeps_mean else "; does not preserve the mean")
    if graph.period is None and rate.second_moment is None:
        # Such a schedule may change later, and its length is not known.
        reason = f"at the start, {reason}"
    steps = rounds_to_consensus(rate, training.epsilon)
    degree = max(topology.degree for topology in topologies)
    return Choice(text, options, degree, rate, steps, exchange, _step_seconds(exchange, options, training), reason)


def _step_seconds(exchange: Cost, options: str, training: Training) -> float:
    times = training.times
    return times.overlapped(exchange.seconds) if options == OVERLAP else times.in_turn(exchange.seconds)


def _evaluate_run(text: str, training: Training, groups: int | None) -> Choice:
    """Return a graph as `train` runs it. Ada has the mean cost of its run, and the mixing of its middle."""
    spec = text
    if text == ADA:
        # As in any long run, each number of neighbors lasts equally long.
        start = dense_start(groups or training.n)
        spec = fitted_ada(start, Length("epoch", max(2, start - 1)))
    # The reason says whether the mean changes.
    with warnings.catch_warnings(action="ignore"):
        graph = schedule(spec, groups or training.n, training.seed)
    over = spec_string.parse(spec)[1].get("over") if spec.partition(":")[0].strip() == ADA else None
    if over is None:
        return _choice_of(text, graph, training, groups)

    length = int(over)
    samples = min(length, MAX_STAGES)
    times = [(2 * sample + 1) * length // (2 * samples) for sample in range(samples)]
    lattices = [graph(time, time) for time in times]
    size = training.n // graph.n
    costs = {
        degree: group_cost(lattice, size, training.parameters, training.machine, training.bytes_per_parameter)
        for degree, lattice in {lattice.degree: lattice for lattice in lattices}.items()
    }
    exchanges = [costs[lattice.degree] for lattice in lattices]
    middle = _choice_of(text, StaticSchedule(lattices[samples // 2]), training, groups)
    if len(costs) == 1:
        return middle
    exchange = middle.exchange._replace(
        bytes=fmean(cost.bytes for cost in exchanges),
        messages=fmean(cost.messages for cost in exchanges),
        seconds=fmean(cost.seconds for cost in exchanges),
    )
    first = graph(0, 0).degree
    last = graph(length - 1, length - 1).degree
    return middle._replace(
        degree=max(first, last),
        exchange=exchange,
        seconds=fmean(_step_seconds(cost, middle.options, training) for cost in exchanges),
        reason=f"mean cost of a run from {first} to {last} neighbors; halfway, {middle.reason}",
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
    limit = "computation" if training.slowdown * training.compute > exchange.seconds else exchange.limit
    return f"{speed}; the step time is limited by {limit}"
