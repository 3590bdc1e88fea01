"""Spec strings that together name every graph, each with the numbers of replicas that it fits."""

from __future__ import annotations

from collections.abc import Callable
from math import isqrt

from hypothesis import strategies as st

from hvd_gossip.graphs import GRAPHS

Fits = Callable[[int], bool]
"""Whether a graph exists for a number of replicas."""


def any_number(n: int) -> bool:
    return True


def more_than(minimum: int) -> Fits:
    return lambda n: n > minimum


def composite(n: int) -> bool:
    """A torus of two dimensions needs two factors."""
    return n == 1 or any(n % factor == 0 for factor in range(2, n))


def smooth(n: int, largest: int) -> bool:
    """A hyper-hypercube of degree k needs prime factors of at most k + 1."""
    for factor in range(2, largest + 1):
        while n % factor == 0:
            n //= factor
    return n == 1


STATIC: dict[str, Fits] = {
    "ring": any_number,
    "ring:directed=true": any_number,
    "ring_lattice:k=2": more_than(2),
    "ring_lattice:k=6": more_than(6),
    "torus": composite,
    "hypercube": lambda n: n & (n - 1) == 0,
    "exponential": any_number,
    "exponential:base=3": any_number,
    "symmetric_exponential": any_number,
    "symmetric_exponential:base=4": any_number,
    "star": any_number,
    "complete": any_number,
    "binary_tree": any_number,
    "margulis": lambda n: isqrt(n) ** 2 == n,
    "random_regular:d=3,seed=1": lambda n: n > 3 and n % 2 == 0,
    "random_regular:d=4": more_than(4),
    "erdos_renyi": any_number,
    "erdos_renyi:p=0.6,seed=2": any_number,
    "watts_strogatz:k=4,p=0.3": more_than(4),
    "d_equistatic": any_number,
    "d_equistatic:m=2,seed=3": lambda n: n == 1 or n > 2,
    "u_equistatic": any_number,
    "hierarchical": any_number,
    "hierarchical:outer=exponential": any_number,
}
PERIODIC: dict[str, Fits] = {
    "one_peer_exponential": any_number,
    "base_k": any_number,
    "base_k:k=3": any_number,
    "simple_base:k=2": any_number,
    "hyper_hypercube": any_number,
    "hyper_hypercube:k=5": lambda n: smooth(n, 6),
    "node_peers:ranks_per_node=2": any_number,
    "node_peers:nodes=0+1+0+2+0": any_number,
    "alternating": any_number,
    "alternating:outer=ring": any_number,
    "periodic:period=3,base=ring": any_number,
}
RANDOM: dict[str, Fits] = {
    "random_ring": any_number,
    "random_matching:seed=4": any_number,
    "od_equidyn": any_number,
    "ou_equidyn": any_number,
    "ou_equidyn:eta=0.9,seed=2": any_number,
    "matcha": any_number,
    "matcha:base=complete,budget=0.3": any_number,
}
ADAPTIVE: dict[str, Fits] = {
    "ada": any_number,
    "ada:k0=6,gamma=0.5": any_number,
    "ada:k0=8,gamma=1,by=round": any_number,
    "ada_feedback:target=0.01": any_number,
}
GRAPH_SPECS: dict[str, Fits] = {**STATIC, **PERIODIC, **RANDOM, **ADAPTIVE}

UNLISTED = {"file"}
"""Needs a file of edges; test_networkx_graphs has it."""


def graph_names(specs: dict[str, Fits]) -> set[str]:
    """The graphs that spec strings name."""
    return {spec.partition(":")[0] for spec in specs}


def cases(specs: dict[str, Fits], max_n: int = 40) -> st.SearchStrategy[tuple[str, int]]:
    """Spec strings, each with a number of replicas that it fits."""
    pairs = [(spec, n) for spec, fits in specs.items() for n in range(1, max_n + 1) if fits(n)]
    return st.sampled_from(pairs)


def specs_for(n: int) -> list[str]:
    """The spec strings that fit n replicas."""
    return [spec for spec, fits in GRAPH_SPECS.items() if fits(n)]


assert graph_names(GRAPH_SPECS) | UNLISTED == set(GRAPHS), graph_names(GRAPH_SPECS) ^ set(GRAPHS)
