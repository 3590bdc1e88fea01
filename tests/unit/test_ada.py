"""Ada: the number of neighbors by epoch or round, its limits, defaults and refusals."""

from __future__ import annotations

from typing import Any

import networkx as nx
import numpy as np
import pytest
from hypothesis import given, settings, strategies as st

from hvd_gossip import graphs
from hvd_gossip.graphs import ada, complete, ring_lattice
from hvd_gossip.train import setup
from hvd_gossip.train.options import TrainConfig


def degree_of(topology: Any) -> int:
    """The degree of a regular graph."""
    in_degrees, out_degrees = topology.degrees()
    assert in_degrees.min() == in_degrees.max() == out_degrees.min() == out_degrees.max()
    return int(in_degrees[0])


def neighbors(n: int, k: int) -> int:
    """The degree of the lattice for k neighbors: odd values are rounded down, n - 1 or more is the complete graph."""
    return n - 1 if k >= n - 1 else k - k % 2


@settings(deadline=None, max_examples=80)
@given(
    n=st.integers(4, 60),
    k0=st.integers(2, 80),
    hundredths=st.integers(0, 400),
    k_min=st.integers(2, 6),
    epoch=st.integers(0, 500),
)
def test_neighbors_fall_by_the_formula(n: int, k0: int, hundredths: int, k_min: int, epoch: int) -> None:
    gamma, start = hundredths / 100, max(k0, k_min)
    schedule = ada(n, k0=start, gamma=gamma, k_min=k_min)
    k = max(start - int(gamma * epoch), k_min)
    topology = schedule(round=7, epoch=epoch)
    assert degree_of(topology) == neighbors(n, k)
    expected = complete(n) if neighbors(n, k) == n - 1 else ring_lattice(n, neighbors(n, k))
    np.testing.assert_array_equal(topology.matrix().toarray(), expected.matrix().toarray())
    assert schedule.degree == degree_of(schedule(0, 0))


def test_neighbors_of_ninety_six_replicas_over_the_epochs() -> None:
    """k0 = 10, gamma = 0.02: a neighbor is lost every 50 epochs, one at each side every 100."""
    schedule = ada(96, k0=10, gamma=0.02)
    degrees = {epoch: degree_of(schedule(0, epoch)) for epoch in (0, 49, 50, 149, 150, 249, 250, 350, 399, 10**6)}
    assert degrees == {0: 10, 49: 10, 50: 8, 149: 8, 150: 6, 249: 6, 250: 4, 350: 2, 399: 2, 10**6: 2}


def test_graphs_equal_the_lattice_of_networkx() -> None:
    schedule = ada(24, k0=8, gamma=1)
    for epoch, k in ((0, 8), (1, 6), (2, 6), (3, 4), (6, 2), (50, 2)):
        edges = nx.Graph(schedule(0, epoch).to_networkx().edges())
        assert nx.utils.graphs_equal(nx.watts_strogatz_graph(24, k, 0), edges)


def test_rounds_instead_of_epochs() -> None:
    by_round, by_epoch = ada(20, k0=10, gamma=0.5, by="round"), ada(20, k0=10, gamma=0.5)
    for time in range(30):
        assert degree_of(by_round(time, epoch=99)) == degree_of(by_epoch(99, epoch=time))
    assert degree_of(by_round(0, epoch=50)) == degree_of(by_epoch(50, epoch=0)) == 10


@pytest.mark.parametrize("k0", [9, 10, 11, 50])
def test_n_minus_1_neighbors_or_more_are_the_complete_graph(k0: int) -> None:
    assert ada(10, k0=k0, gamma=1)(0, 0).name == "complete"
    assert degree_of(ada(10, k0=k0, gamma=1)(0, k0 - 8)) == 8


def test_odd_starts_are_rounded_down() -> None:
    schedule = ada(20, k0=7, gamma=1)
    assert [degree_of(schedule(0, epoch)) for epoch in range(7)] == [6, 6, 4, 4, 2, 2, 2]
    assert schedule.degree == 6


@pytest.mark.parametrize("n", [1, 2, 3])
@pytest.mark.parametrize("k0", [None, 2, 10])
def test_few_replicas_are_always_complete(n: int, k0: int | None) -> None:
    schedule = ada(n, k0=k0)
    assert schedule.degree == n - 1
    for epoch in (0, 1, 1000):
        np.testing.assert_array_equal(schedule(3, epoch).matrix().toarray(), complete(n).matrix().toarray())


@pytest.mark.parametrize(("n", "k0"), [(1008, 112), (96, 10), (36, 4), (18, 2), (8, 2)])
def test_the_default_start_is_a_ninth_of_the_replicas(n: int, k0: int) -> None:
    schedule = ada(n)
    assert degree_of(schedule(0, 0)) == schedule.degree == k0
    assert degree_of(schedule(0, 100)) == 2


def test_the_default_gamma_reaches_k_min_after_a_hundred_epochs() -> None:
    schedule = ada(1008, k0=202)
    assert [degree_of(schedule(0, epoch)) for epoch in (0, 50, 99, 100, 500)] == [202, 102, 4, 2, 2]
    slow = ada(1008, k0=202, k_min=102)
    assert [degree_of(slow(0, epoch)) for epoch in (0, 50, 100, 500)] == [202, 152, 102, 102]


def test_a_gamma_of_0_keeps_k0() -> None:
    schedule = ada(12, k0=6, gamma=0)
    assert degree_of(schedule(0, 10**9)) == 6


def test_ada_has_no_period_and_is_not_random() -> None:
    schedule = graphs.schedule("ada:k0=6,gamma=0.5,by=round", 12)
    assert (schedule.name, schedule.n, schedule.period) == ("ada:k0=6,gamma=0.5,by=round", 12, None)
    assert not schedule.random  # type: ignore[attr-defined]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"k0": 1}, r"k0 must be at least k_min = 2, but got 1"),
        ({"k0": 4, "k_min": 6}, r"k0 must be at least k_min = 6, but got 4"),
        ({"k0": 2.5}, r"got k0 = 2\.5, expected an integer of at least 1"),
        ({"k0": "full"}, r"k0 must be an integer or 'dense', but got 'full'"),
        ({"k0": True}, r"got k0 = True, expected an integer"),
        ({"k_min": 1}, r"got k_min = 1, expected an integer of at least 2"),
        ({"gamma": -0.1}, r"got gamma = -0\.1, expected a number of at least 0"),
        ({"gamma": float("nan")}, r"got gamma = nan, expected a number of at least 0"),
        ({"gamma": float("inf")}, r"got gamma = inf, expected a number"),
        ({"gamma": "fast"}, r"got gamma = 'fast', expected a number"),
        ({"gamma": True}, r"got gamma = True, expected a number"),
        ({"by": "step"}, r"unknown clock 'step': expected one of epoch, round"),
        ({"by": "epochs"}, r"did you mean 'epoch'\?"),
    ],
)
def test_invalid_options_are_refused(options: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        ada(24, **options)


def test_numpy_numbers_are_accepted() -> None:
    schedule = ada(np.int64(24), k0=np.int64(6), gamma=np.float64(1.0))  # type: ignore[arg-type]
    assert [degree_of(schedule(0, epoch)) for epoch in (0, 2, 9)] == [6, 4, 2]
    assert degree_of(ada(24, k0=6, gamma=np.int64(1))(0, 2)) == 4  # type: ignore[arg-type]


@settings(deadline=None, max_examples=40)
@given(st.integers(4, 2000), st.integers(2, 400))
def test_over_a_length_it_goes_from_dense_to_a_ring(n, length):
    degrees = [ada(n, over=length)(0, epoch).degree for epoch in (0, length // 2, length - 1)]
    assert degrees[0] >= max(3, min(n - 1, int(np.log2(n))), n // 9 - 1) and degrees[0] >= degrees[1] >= degrees[2] == 2


@settings(deadline=None, max_examples=40)
@given(st.integers(4, 2000), st.integers(2, 40))
def test_the_reverse_order_has_the_same_graphs(n, length):
    ahead, back = (ada(n, over=length, reverse=reverse) for reverse in (False, True))
    assert [back(0, epoch).degree for epoch in range(length)] == [ahead(0, e).degree for e in reversed(range(length))]
    assert back(0, length + 5).degree == back.degree == ahead.degree


def test_the_reverse_order_needs_the_length():
    with pytest.raises(ValueError, match="`reverse` requires `over`"):
        ada(24, reverse=True)


def trained_graph(tmp_path, n=24, **options):
    return setup.build(TrainConfig(**{"graph": "ada", "run": str(tmp_path)} | options), n)


@pytest.mark.parametrize(("epochs", "spec"), [(7, "ada:k0=23,over=7"), (1, "ada:k0=23,by=round,over=2")])
def test_a_run_gives_its_own_length(tmp_path, epochs, spec):
    parts = trained_graph(tmp_path, epochs=epochs)
    assert parts.config.graph == spec
    assert (parts.schedule(0, 0).degree, parts.schedule(2 * epochs - 1, epochs - 1).degree) == (23, 2)


def test_given_options_and_stored_runs_keep_their_meaning_and_are_told_of_it(tmp_path):
    with pytest.warns(UserWarning, match="never changes in this run, so each replica keeps 10 neighbors"):
        assert trained_graph(tmp_path, graph="ada:k0=10", epochs=7).config.graph == "ada:k0=10"
    (tmp_path / "config.yaml").write_text("{graph: ada, fit_recipe: true}")
    with pytest.warns(UserWarning, match="never changes in this run, so each replica keeps 2"):
        assert trained_graph(tmp_path, epochs=7).config.graph == "ada:k_min=2"
