"""The table of graphs by name, and the schedule that a user's `graph` argument means."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Iterable

from hvd_gossip.graphs import stationary
from hvd_gossip.graphs.edges import Pairs, from_pairs
from hvd_gossip.graphs.fitted_ada import SCRIPT_SPEC, is_unfitted
from hvd_gossip.graphs.schedules import Schedule, as_schedule
from hvd_gossip.graphs.topologies.base import Topology
from hvd_gossip.graphs.weights import reweight, reweight_schedule
from hvd_gossip.utils import spec_string

__all__ = ["AUTO", "DENSE", "GRAPHS", "build_static", "expand", "help_text", "is_auto", "register", "schedule"]


GRAPHS: dict[str, Callable[..., Topology | Schedule | Pairs]] = {}
"""The functions that build graphs, by name. They take the number of replicas n and the options of a spec string,
and return edges, a `Topology` or a schedule."""
AUTO, DENSE = "auto", "exponential"
"""The graph that follows the nodes of a job, and what it is where there is one node or none."""


def is_auto(graph: object) -> bool:
    """Return whether a user's `graph` argument leaves the choice to the job."""
    return isinstance(graph, str) and graph == AUTO


def register[Factory: Callable[..., "Topology | Schedule | Pairs"]](factory: Factory) -> Factory:
    """Add a function that builds a graph to `GRAPHS`, under its own name."""
    GRAPHS[factory.__name__] = factory
    return factory


def help_text() -> str:
    """Return the names of all graphs with their options, for help texts; `=…` marks options that are required."""
    entries = []
    for name, factory in sorted(GRAPHS.items()):
        parameters = [
            parameter
            for parameter in inspect.signature(factory).parameters.values()
            if parameter.name not in ("n", "weights")
        ]
        options = [
            f"{parameter.name}=…" if parameter.default is parameter.empty else parameter.name
            for parameter in parameters
        ]
        entries.append(f"{name} ({', '.join(options)})" if options else name)
    return ", ".join(entries)


def build(text: str, n: int, seed: int = 0) -> Topology | Schedule:
    """Build the graph that a spec string describes.

    Args:
        text: the spec string, `NAME:option=value,…`; `weights=RULE` is an option of every graph.
        n: the number of replicas.
        seed: the seed of a random graph whose spec string gives none.

    Returns:
        A `Topology` if the graph is the same in every round, else a schedule.

    Raises:
        ValueError: the name or an option is unknown, a value is out of range, or a required option is missing.
    """
    name, options = spec_string.parse(DENSE if text == AUTO else expand(text))
    spec_string.check_choice("graph", name, GRAPHS)
    parameters = inspect.signature(GRAPHS[name]).parameters
    rule = None if "weights" in parameters else options.pop("weights", None)
    if "seed" in parameters:
        options.setdefault("seed", seed)
    graph = spec_string.make("graph", text, GRAPHS[name], name, options, also=("weights",), n=n)
    if isinstance(graph, Iterable) and not isinstance(graph, Topology) and not callable(graph):
        graph = from_pairs(spec_string.label(name, **dict(sorted(options.items()))), n, graph)
    if rule is None:
        return graph
    return reweight(graph, str(rule)) if isinstance(graph, Topology) else reweight_schedule(graph, str(rule))


def expand(text: str) -> str:
    """Return `file:path=PATH` for the abbreviation `file:PATH`, and any other spec string unchanged."""
    if isinstance(text, str) and re.match(r"file:(?!\s*((directed|weights)=[^,]*,\s*){0,2}path=)", text):
        return "file:path=" + text.removeprefix("file:")
    return text


def build_static(text: str, n: int, seed: int = 0) -> Topology:
    """Build the graph that a spec string describes, if it is the same in every round.

    Args:
        text: the spec string.
        n: the number of replicas.
        seed: the seed of a random graph whose spec string gives none.

    Raises:
        ValueError: as for `build`; or the graph changes from round to round.
    """
    graph = build(text, n, seed)
    if not isinstance(graph, Topology):
        advice = f" Use Ada by itself, as {SCRIPT_SPEC!r}." if is_unfitted(text) else ""
        raise ValueError(f"graph {text!r} changes from round to round, but a static graph is required.{advice}")
    return graph


def schedule(graph: str | Topology | Schedule, n: int, seed: int = 0) -> Schedule:
    """Return the schedule that a user's `graph` argument means.

    Args:
        graph: a spec string such as "ring" or "ring_lattice:k=4"; a `Topology`; or a schedule, for example a
            `FunctionSchedule`.
        n: the number of replicas that the graph must have.
        seed: the seed of a random graph whose spec string gives none.

    Raises:
        ValueError: the name or an option is unknown, the graph has another number of replicas, or the replicas do not
            reach consensus.

    Warns:
        UserWarning: W is not doubly stochastic; the message tells what the replicas converge to.

    Example:
        >>> schedule("exponential", 8)(round=0).row(0).sources.tolist()
        [4, 6, 7]
    """
    expected = "a name, a Topology, or a schedule with the attributes name, n and period"
    result = as_schedule(build(graph, n, seed) if isinstance(graph, str) else graph, expected)
    if result.n != n:
        raise ValueError(f"graph {result.name!r} is made for {result.n} replicas, but this job has {n} ranks")
    # Graphs built from spec strings are valid by construction; others are validated only once.
    if not isinstance(graph, str) and not getattr(result, "validated", False):
        stationary.validate_schedule(result)
    if hasattr(result, "validated"):
        result.validated = True
    return result
