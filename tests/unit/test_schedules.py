"""Properties of all schedules: pure functions of seed, round and epoch, with correct period, degree and sums."""

from __future__ import annotations

import hashlib
import inspect
import os
import subprocess
import sys
import warnings
from functools import cache
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest
from hypothesis import assume, given, settings, strategies as st

from hvd_gossip import graphs
from hvd_gossip.graphs import GRAPHS, FunctionSchedule, reweight
from hvd_gossip.graphs.registry import build_static
from hvd_gossip.utils.spec_string import with_option

PERIODIC = [
    "base_k:k=2",
    "simple_base:k=2",
    "hyper_hypercube",
    "one_peer_exponential",
    "node_peers:ranks_per_node=3",
    "alternating",
    "alternating:groups=6,outer=ring",
    "periodic:period=3,base=ring",
]
RANDOM = ["random_ring", "random_matching", "od_equidyn", "ou_equidyn", "matcha:base=binary_tree,budget=0.4"]
ADA = ["ada:k0=6,gamma=0.5", "ada:k0=6,gamma=0.5,by=round"]
REWEIGHTED = ["random_ring:weights=lazy", "ou_equidyn:weights=metropolis", "base_k:k=2,weights=lazy"]
ALL_SPECS = PERIODIC + RANDOM + ADA + REWEIGHTED

for_each_spec = pytest.mark.parametrize("spec", ALL_SPECS)
for_each_random_spec = pytest.mark.parametrize("spec", RANDOM)
N = 12
CALLS = st.lists(st.tuples(st.integers(0, 30), st.integers(0, 12)), min_size=2, max_size=8)


def W(schedule: Any, round: int, epoch: int = 0) -> np.ndarray:
    return schedule(round, epoch).matrix().toarray()


@cache
def fresh_matrix(spec: str, round: int, epoch: int) -> bytes:
    """W of one round of a new schedule, as bytes."""
    return W(graphs.schedule(spec, N, seed=3), round, epoch).tobytes()


def max_degree(matrix: np.ndarray) -> int:
    """The largest in-degree or out-degree of a replica."""
    edges = (matrix != 0) & ~np.eye(len(matrix), dtype=bool)
    return int(max(edges.sum(axis=0).max(), edges.sum(axis=1).max()))


def test_all_schedules_are_tested_here() -> None:
    """Graphs with a required option are left out; they are static."""
    names = set()
    for name, factory in GRAPHS.items():
        parameters = inspect.signature(factory).parameters.values()
        if not any(parameter.default is parameter.empty and parameter.name != "n" for parameter in parameters):
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")
                schedule = factory(16)
            names |= {name} if isinstance(schedule, FunctionSchedule) else set()
    assert names == {spec.partition(":")[0] for spec in ALL_SPECS}


@pytest.mark.sampled(4)
@for_each_spec
@settings(deadline=None, max_examples=20)
@given(calls=CALLS)
def test_a_round_does_not_depend_on_earlier_calls(spec: str, calls: list[tuple[int, int]]) -> None:
    schedule = graphs.schedule(spec, N, seed=3)
    for round, epoch in [*calls, *calls[::-1]]:
        assert W(schedule, round, epoch).tobytes() == fresh_matrix(spec, round, epoch)


@pytest.mark.parametrize("spec", [*RANDOM, *REWEIGHTED])
def test_rounds_are_the_same_in_another_process(spec: str) -> None:
    assert digests()[spec] == digest(spec)


def digest(spec: str) -> str:
    schedule = graphs.schedule(spec, N, seed=3)
    return hashlib.sha256(b"".join(W(schedule, round, 1).tobytes() for round in range(10))).hexdigest()


@cache
def digests() -> dict[str, str]:
    """The digests of another process, in which the hashes of strings differ."""
    code = "import sys; from test_schedules import *; [print(spec, digest(spec)) for spec in sys.argv[1:]]"
    folder = str(Path(__file__).parent)
    environment = {**os.environ, "PYTHONHASHSEED": "7", "PYTHONPATH": os.pathsep.join([folder, *sys.path])}
    command = [sys.executable, "-c", code, *RANDOM, *REWEIGHTED]
    process = subprocess.run(command, capture_output=True, text=True, env=environment, check=True)
    return dict(line.rsplit(maxsplit=1) for line in process.stdout.splitlines())  # type: ignore[misc]


@for_each_random_spec
def test_graphs_differ_by_seed_and_round(spec: str) -> None:
    schedule_a, copy, schedule_b = (graphs.schedule(spec, N, seed) for seed in (1, 1, 2))
    rounds = range(20)
    assert all(W(schedule_a, t).tobytes() == W(copy, t).tobytes() for t in rounds)
    assert any(W(schedule_a, t).tobytes() != W(schedule_b, t).tobytes() for t in rounds)
    assert len({W(schedule_a, t).tobytes() for t in rounds}) > 3
    # One seed must not give the rounds of another one with an offset.
    for offset in range(10):
        assert any(W(schedule_a, t + offset).tobytes() != W(schedule_b, t).tobytes() for t in rounds)


@for_each_random_spec
def test_the_epoch_changes_nothing(spec: str) -> None:
    schedule = graphs.schedule(spec, N)
    assert all(W(schedule, t, 0).tobytes() == W(schedule, t, 99).tobytes() for t in range(8))


@for_each_random_spec
def test_a_seed_in_the_spec_overrides_the_argument(spec: str) -> None:
    schedule = graphs.schedule(with_option(spec, seed=5), N, seed=1)
    with_argument = graphs.schedule(spec, N, seed=5)
    assert schedule.name == with_argument.name
    assert "seed=5" in schedule.name
    assert all(W(schedule, t).tobytes() == W(with_argument, t).tobytes() for t in range(5))


@for_each_random_spec
@pytest.mark.parametrize("seed", [-1, 1.5, True, "a"])
def test_an_invalid_seed_is_refused(spec: str, seed: Any) -> None:
    name, _, options = spec.partition(":")
    base = {"base": "binary_tree"} if options else {}
    with pytest.raises(ValueError, match=f"got seed = {seed!r}, expected an integer of at least 0"):
        GRAPHS[name](N, seed=seed, **base)


@pytest.mark.parametrize("spec", PERIODIC)
@pytest.mark.parametrize("n", [1, 2, 6, 12])
def test_graphs_repeat_after_a_period(spec: str, n: int) -> None:
    if "groups=6" in spec and n % 6:
        pytest.skip("six groups need a multiple of six replicas")
    schedule = graphs.schedule(spec, n)
    assert schedule.period is not None
    period = schedule.period
    for t in range(period):
        for later in (t + period, t + 7 * period):
            assert W(schedule, t).tobytes() == W(schedule, later, epoch=5).tobytes()
    assert n < 12 or period == 1 or any(W(schedule, 0).tobytes() != W(schedule, t).tobytes() for t in range(period))


@pytest.mark.parametrize("spec", [*RANDOM, *ADA])
def test_schedules_without_a_period(spec: str) -> None:
    schedule: Any = graphs.schedule(spec, N)
    assert schedule.period is None
    assert schedule.random == (spec in RANDOM)


@pytest.mark.sampled(3)
@for_each_spec
@pytest.mark.parametrize("n", [1, 2, 3, 6, 12])
def test_the_degree_is_the_largest_of_all_rounds(spec: str, n: int) -> None:
    if "groups=6" in spec and n % 6:
        pytest.skip("six groups need a multiple of six replicas")
    schedule: Any = graphs.schedule(spec, n)
    rounds = range(schedule.period or 60)
    assert max(max_degree(W(schedule, t)) for t in rounds) == schedule.degree


@pytest.mark.sampled(3, shift=2)
@for_each_spec
@pytest.mark.parametrize("n", [1, 2, 3, 7, 12])
def test_every_round_is_doubly_stochastic_and_knows_whether_it_is_symmetric(spec: str, n: int) -> None:
    if "groups=6" in spec and n % 6:
        pytest.skip("six groups need a multiple of six replicas")
    schedule = graphs.schedule(spec, n)
    for t in range(12):
        topology, matrix = schedule(t, epoch=t), W(schedule, t, t)
        assert topology.n == n
        assert (matrix >= 0).all()
        np.testing.assert_allclose(matrix.sum(axis=0), 1, atol=1e-13)
        np.testing.assert_allclose(matrix.sum(axis=1), 1, atol=1e-13)
        assert topology.doubly_stochastic
        assert topology.symmetric == (np.abs(matrix - matrix.T).max() <= 1e-12)


@for_each_spec
@settings(deadline=None, max_examples=15)
@given(n=st.sampled_from([1, 2, 3, 6, 12, 18]), t=st.integers(0, 200))
def test_rows_agree_with_the_matrix(spec: str, n: int, t: int) -> None:
    assume("groups=6" not in spec or n % 6 == 0)
    topology = graphs.schedule(spec, n)(t)
    matrix = topology.matrix().toarray()
    in_degrees, out_degrees = topology.degrees()
    for rank in range(n):
        row, others = topology.row(rank), np.arange(n) != rank
        np.testing.assert_array_equal(row.sources, np.flatnonzero((matrix[rank] != 0) & others))
        np.testing.assert_array_equal(row.destinations, np.flatnonzero((matrix[:, rank] != 0) & others))
        np.testing.assert_allclose(row.source_weights, matrix[rank, row.sources], rtol=1e-15)
        assert row.self_weight == pytest.approx(matrix[rank, rank], abs=1e-15)
        assert (in_degrees[rank], out_degrees[rank]) == (len(row.sources), len(row.destinations))


@pytest.mark.parametrize("spec", [*PERIODIC, *RANDOM])
def test_replicas_are_connected_over_a_period(spec: str) -> None:
    schedule = graphs.schedule(spec, N)
    union = nx.Graph()
    union.add_nodes_from(range(N))
    for t in range(schedule.period or 40):
        union.add_edges_from(schedule(t).to_networkx().edges())
    assert nx.is_connected(union)


@pytest.mark.parametrize(("groups", "outer"), [(None, "exponential"), (6, "ring"), (2, "complete"), (12, "ring")])
def test_alternating_is_the_mean_of_each_group_and_then_the_outer_graph(groups: int | None, outer: str) -> None:
    spec = f"alternating:outer={outer}" + (f",groups={groups}" if groups else "")
    schedule, count = graphs.schedule(spec, N), groups or 4
    size, between = N // count, build_static(outer, count).matrix().toarray()
    inside = np.kron(np.eye(count), np.full((size, size), 1 / size))
    np.testing.assert_allclose(W(schedule, 0), inside, atol=1e-15)
    np.testing.assert_allclose(W(schedule, 1), np.kron(between, np.eye(size)), atol=1e-15)
    product = np.kron(between, np.full((size, size), 1 / size))
    np.testing.assert_allclose(W(schedule, 1) @ W(schedule, 0), product, atol=1e-15)
    assert schedule.period == 2


def test_alternating_has_the_exponential_graph_outside_by_default() -> None:
    plain, explicit = graphs.schedule("alternating", 36), graphs.schedule("alternating:groups=6,outer=exponential", 36)
    assert all(W(plain, t).tobytes() == W(explicit, t).tobytes() for t in (0, 1))


@pytest.mark.parametrize("period", [1, 2, 3, 10])
def test_periodic_averages_exactly_in_the_last_round_of_each_period(period: int) -> None:
    schedule = graphs.schedule(f"periodic:period={period},base=torus", N)
    for t in range(2 * period):
        expected = np.full((N, N), 1 / N) if (t + 1) % period == 0 else build_static("torus", N).matrix().toarray()
        np.testing.assert_allclose(W(schedule, t), expected, atol=1e-15)
    assert schedule.period == period


@pytest.mark.parametrize(
    "spec", ["random_ring", "random_matching", "base_k:k=2", "periodic:base=ring", "ada:k0=6,gamma=1"]
)
@pytest.mark.parametrize("rule", ["lazy", "metropolis", "max_degree", "1/n"])
def test_a_rule_changes_only_the_weights(spec: str, rule: str) -> None:
    plain: Any = graphs.schedule(spec, N)
    schedule: Any = graphs.schedule(with_option(spec, weights=rule), N)
    assert (schedule.n, schedule.period) == (plain.n, plain.period)
    assert (schedule.degree, schedule.random) == (plain.degree, plain.random)
    assert f"weights={rule}" in schedule.name
    assert schedule.second_moment is None
    for t in range(11):
        expected = reweight(plain(t, epoch=t), rule).matrix().toarray()
        np.testing.assert_allclose(W(schedule, t, t), expected, atol=1e-15)
        np.testing.assert_array_equal(W(schedule, t, t) + np.eye(N) != 0, W(plain, t, t) + np.eye(N) != 0)


def test_an_invalid_rule_is_refused_when_the_schedule_is_built() -> None:
    with pytest.raises(ValueError, match="unknown rule for weights 'metropolos'.*did you mean 'metropolis'"):
        graphs.schedule("random_ring:weights=metropolos", N)
    with pytest.raises(ValueError, match="weights 'metropolis' require a symmetric graph, but .* is directed"):
        graphs.schedule("od_equidyn:weights=metropolis", N)
