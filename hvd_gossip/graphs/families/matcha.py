"""MATCHA: the edges of a base graph in matchings, each of which is used in a round with its own probability.

Source: Wang et al., MATCHA: Speeding Up Decentralized SGD via Matching Decomposition Sampling (2019), arXiv:1905.09435.
"""

from __future__ import annotations

from functools import lru_cache
from itertools import combinations
from typing import NamedTuple

import numpy as np
import scipy

from hvd_gossip.graphs.registry import build_static, register
from hvd_gossip.graphs.schedules import FunctionSchedule
from hvd_gossip.graphs.seeds import generator
from hvd_gossip.graphs.topologies.base import Topology, check_replicas
from hvd_gossip.graphs.topologies.matrix import LocalTopology
from hvd_gossip.graphs.weights import find_one_way_edge
from hvd_gossip.utils.option_checks import check_number
from hvd_gossip.utils.spec_string import label

__all__ = ["ActivationPlan", "laplacian", "matcha", "optimize_activation", "split_into_matchings"]

MAX_REPLICAS = 2_000
"""Larger graphs are refused, since the eigenvalue problems are dense."""
MAX_MATCHINGS = 64
MAX_LAPLACIAN_ENTRIES = 50_000_000
"""The largest size of the dense Laplacians of all matchings together."""
MAX_CUTTING_ROUNDS = 500
"""The largest number of linear programs that are solved for the probabilities."""
MAX_CUT_VECTORS = 6
"""The number of eigenvectors that give cutting planes."""
DIGITS = 9
"""Probabilities and the step size are rounded to so many digits, so that all ranks compute the same ones."""


class ActivationPlan(NamedTuple):
    """The matchings of a base graph and how they are used.

    Attributes:
        partners: the partner of each rank in each matching, or the rank itself, int64 of shape [matchings, n].
        probabilities: the probability that a matching is used in a round, float64 of shape [matchings].
        step_size: the weight of every edge that is used.
        second_moment: the second eigenvalue of E[W^T W].
    """

    partners: np.ndarray
    probabilities: np.ndarray
    step_size: float
    second_moment: float


@register
def matcha(n: int, base: str = "ring", budget: float = 0.5, seed: int = 0) -> FunctionSchedule:
    r"""Return the MATCHA schedule, which activates random matchings of a base graph under a communication budget.

    In each round, matching j is used with probability p_j, and `W(t) = I - a sum_{j used} L_j`, where L_j is the
    Laplacian of matching j. For M matchings, the probabilities maximize `lambda_2(sum_j p_j L_j)` subject to
    `sum_j p_j <= budget M` and `0 <= p_j <= 1`. The step size a minimizes `||E[W^T W] - 11^T/n||_2`, with our
    additional constraint that no weight is negative.

    Args:
        n: the number of replicas, at most 2,000.
        base: the spec string of a symmetric static graph.
        budget: the fraction of the matchings that is used on average, in (0, 1]. The fraction of the edges can be
            larger if matchings differ in size.
        seed: the seed that decides which matchings are used in which round.

    Raises:
        ValueError: the base graph is unknown, directed or too dense, the budget is out of range, or n is too large.

    Example:
        >>> [len(matcha(8, budget=0.5, seed=2)(round).row(0).sources) for round in range(4)]
        [1, 1, 0, 2]

    Source: Wang et al. (2019), arXiv:1905.09435.
    """
    name = label("matcha", base=base, budget=budget, seed=seed)
    n = check_replicas(name, n)
    budget = check_number(
        "budget", budget, lambda budget: 0 < budget <= 1, "a fraction above 0 and at most 1", graph=name
    )
    if n > MAX_REPLICAS:
        raise ValueError(
            f"graph {name!r} supports at most {MAX_REPLICAS} replicas, because it uses dense matrices, but got {n}."
        )
    generator(name, seed)
    if not isinstance(base, str):
        raise ValueError(f"graph {label('matcha', base=base)!r}: expected the spec string of a symmetric static graph")
    partners, probabilities, step_size, second_moment = optimize_activation(base, n, budget, int(seed))

    def draw(round: int, epoch: int) -> Topology:
        is_used = generator("matcha", seed, round).random_sample(len(partners)) < probabilities
        used_partners = partners[is_used]

        def neighbors(ranks: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
            sources = used_partners[:, ranks].T
            is_own: np.ndarray = sources == ranks[:, None]
            return sources, np.where(is_own, 0.0, step_size)

        return LocalTopology(f"{name} round {round}", n, ("matcha", base, seed, is_used.tobytes()), neighbors)

    degree = int((partners[probabilities > 0] != np.arange(n)).sum(axis=0).max(initial=0))
    return FunctionSchedule(name, n, draw, degree=degree, random=True, second_moment=second_moment, by="round")


@lru_cache(maxsize=8)
def optimize_activation(base: str, n: int, budget: float, seed: int = 0) -> ActivationPlan:
    """Split a base graph into matchings, and optimize their probabilities and the step size.

    Args:
        base: the spec string of a symmetric static graph.
        n: the number of replicas.
        budget: the fraction of the matchings that is used on average.
        seed: the seed of a random base graph whose spec string gives none.

    Raises:
        ValueError: the base graph is unknown, directed or too dense.
    """
    topology = build_static(base, n, seed)
    if (edge := find_one_way_edge(topology)) is not None:
        i, j = edge
        raise ValueError(
            f"graph 'matcha' requires a symmetric base, but {base!r} is directed: replica {i} receives from {j}, but "
            f"{j} does not receive from {i}."
        )
    partners = split_into_matchings(topology)
    if len(partners) > MAX_MATCHINGS or len(partners) * n * n > MAX_LAPLACIAN_ENTRIES:
        raise ValueError(
            f"graph 'matcha': the base {base!r} of {n} replicas has {len(partners)} matchings, too many to optimize "
            f"(the limit is {MAX_MATCHINGS}, and lower for many replicas). Use a sparser base."
        )
    if not len(partners):
        return ActivationPlan(partners, np.zeros(0), 0.0, 0.0)
    laplacians = np.stack([laplacian(partner) for partner in partners])
    probabilities = np.round(_optimize_probabilities(laplacians, budget * len(laplacians)), DIGITS)
    max_degree = int((partners != np.arange(n)).sum(axis=0).max())
    return ActivationPlan(partners, probabilities, *_optimize_step_size(laplacians, probabilities, 1 / max_degree))


def split_into_matchings(topology: Topology) -> np.ndarray:
    """Split the edges of a symmetric graph into matchings, by coloring its line graph.

    Returns:
        The partner of each rank in each matching, or the rank itself, int64 of shape [matchings, n].
    """
    import networkx as nx

    edges = scipy.sparse.triu(topology.matrix(), k=1).tocoo()
    line_graph = nx.line_graph(nx.Graph(zip(edges.row.tolist(), edges.col.tolist(), strict=True)))
    # DSATUR needs fewer colors, but too much time for large graphs.
    strategy = "DSATUR" if len(line_graph) <= 300 else "largest_first"
    colors = nx.greedy_color(line_graph, strategy=strategy)
    partners = np.tile(np.arange(topology.n), (1 + max(colors.values(), default=-1), 1))
    for (i, j), color in sorted(colors.items()):
        partners[color, [i, j]] = j, i
    return partners


def laplacian(partner: np.ndarray) -> np.ndarray:
    """Return the Laplacian `L = D - A` of a matching as a dense float64 array of shape [n, n]."""
    identity = np.eye(len(partner))
    return identity - identity[partner]


def _optimize_probabilities(laplacians: np.ndarray, total: float) -> np.ndarray:
    """Return the probabilities with a sum of at most `total` that maximize `lambda_2(sum_j p_j L_j)`.

    The method is that of cutting planes: every unit vector v orthogonal to 1 gives the bound
    `lambda_2 <= sum_j p_j v^T L_j v`. The lowest eigenvectors at some p give new bounds, and a linear program gives the
    next p.
    """
    count = len(laplacians)
    best = np.full(count, total / count)
    best_value, cuts = _cuts_at(laplacians, best)
    bounds = [(0.0, 1.0)] * count + [(0.0, None)]
    for _ in range(MAX_CUTTING_ROUNDS):
        rows = np.vstack([*cuts, np.append(np.ones(count), 0.0)])
        right_side = np.append(np.zeros(len(rows) - 1), total)
        solution = scipy.optimize.linprog(np.append(np.zeros(count), -1.0), rows, right_side, bounds=bounds)
        if -solution.fun <= best_value * (1 + 1e-7) + 1e-12:
            break
        # Cuts that are far from binding would only slow the program down.
        cuts = cuts[np.argsort(solution.slack[:-1])[: 20 * count]]
        # The solutions of the programs oscillate; points half way to the best p damp this.
        for point in (solution.x[:-1], (solution.x[:-1] + best) / 2):
            value, new_cuts = _cuts_at(laplacians, point)
            cuts = np.vstack([cuts, new_cuts])
            if value > best_value:
                best, best_value = point, value
    return np.clip(best, 0.0, 1.0)


def _cuts_at(laplacians: np.ndarray, probabilities: np.ndarray) -> tuple[float, np.ndarray]:
    """Return `lambda_2` at these probabilities, and cuts as rows `(-v^T L_j v …, 1)`.

    The vectors v are the lowest eigenvectors, and mixtures of two whose eigenvalues are equal.
    """
    # Adding a multiple of 11^T moves the eigenvalue 0 of the vector 1 out of the way. Otherwise 1 would mix with other
    # eigenvectors where the matchings in use do not connect all replicas.
    shifted = np.tensordot(probabilities, laplacians, 1) + 2.0 * len(laplacians)
    lowest = (0, min(MAX_CUT_VECTORS, len(shifted) - 1) - 1)
    values, vectors = scipy.linalg.eigh(shifted, subset_by_index=lowest, overwrite_a=True, check_finite=False)
    low = vectors.T
    equal = low[values <= values[0] * (1 + 1e-3) + 1e-9]
    mixtures = [(v + sign * w) / np.sqrt(2) for v, w in combinations(equal, 2) for sign in (-1, 1)]
    directions = np.array([*low, *mixtures])
    slopes = np.einsum("vi,jik,vk->vj", directions, laplacians, directions, optimize=True)
    return float(values[0]), np.hstack([-slopes, np.ones((len(slopes), 1))])


def _optimize_step_size(laplacians: np.ndarray, probabilities: np.ndarray, max_step: float) -> tuple[float, float]:
    """Return the step size a that minimizes `||E[W^T W] - 11^T/n||_2`, and this norm.

    `E[W^T W] = I - 2 a L + a^2 (L^2 + 2 V)` with `L = sum p_j L_j` and `V = sum p_j (1 - p_j) L_j`, as `L_j^2 = 2 L_j`.
    """
    n = laplacians.shape[1]
    mean = np.tensordot(probabilities, laplacians, 1)
    variance = np.tensordot(2 * probabilities * (1 - probabilities), laplacians, 1)
    square = mean @ mean + variance

    def norm(step: float) -> float:
        return float(np.abs(np.linalg.eigvalsh(np.eye(n) - 2 * step * mean + step**2 * square - 1 / n)).max())

    minimum = scipy.optimize.minimize_scalar(norm, bounds=(0, max_step), method="bounded", options={"xatol": 1e-8})
    step = min(round(float(minimum.x), DIGITS), max_step)
    candidates = {step: norm(step), max_step: norm(max_step)}
    return min(candidates.items(), key=lambda pair: pair[1])
