"""Algorithms and pairs of options, for the tests that keep the compatibility table complete."""

import traceback
from itertools import combinations

from hvd_gossip.algorithms import ALGORITHMS, algorithm
from hvd_gossip.algorithms.compatibility import check_options

PERIODIC = ("periodic_gossip", "periodic_global_average", "local_sgd", "gossip_pga", "diloco", "noloco", "dasgd")
VARIANTS = [
    "gossip:delay=true",
    "diloco:period=2,delay=1",
    "dpsgd:order=awc",
    "gradient_tracking:order=atc",
    "push_sum:stale=true",
]
SPECS = [f"{name}:period=2" if name in PERIODIC else name for name in sorted(ALGORITHMS)] + VARIANTS
"""Every algorithm, with a period that lets it average in the first two steps."""


def graph_for(spec: str) -> str:
    """Return a graph that meets the requirements of an algorithm, which are no part of the table."""
    return "auto" if algorithm(spec).centralized else "ring:weights=lazy"


def cases(options: list[dict], stride: int, shift: int = 0) -> list[tuple[str, dict]]:
    """Return one of every so many combinations of an algorithm with one or two options."""
    pairs = [first | second for first, second in combinations([{}, *options], 2)]
    return [(spec, pair) for spec in SPECS for pair in pairs][shift % stride :: stride]


def is_from_table(error: BaseException) -> bool:
    """Return whether the table has raised an error, which ranks then raise again together."""
    origin = error.__cause__ or error
    return traceback.extract_tb(origin.__traceback__)[-1].name == check_options.__name__
