"""schedule(): the values that a user can give as `graph`, and the errors for others."""

from __future__ import annotations

import re
from typing import Any

import numpy as np
import pytest
from graph_specs import STATIC, cases
from hypothesis import given, settings, strategies as st

import hvd_gossip
from hvd_gossip import graphs
from hvd_gossip.graphs import GRAPHS, MatrixTopology, StaticSchedule, Topology, complete, ring


class RingThenComplete:
    """A user's schedule: the ring in even rounds and the complete graph in odd ones, in epoch 1 the other way round."""

    def __init__(self, n: int) -> None:
        self.name, self.n = "custom", n
        self.period: int | None = 2

    def __call__(self, round: int, epoch: int = 0) -> Topology:
        return (complete if (round + epoch) % 2 else ring)(self.n)


def test_graphs_are_listed_by_the_package() -> None:
    assert hvd_gossip.GRAPHS is graphs.GRAPHS
    assert {"complete", "exponential", "ring"} <= set(GRAPHS)


@settings(deadline=None)
@given(cases(STATIC), st.integers(0, 10**9), st.integers(0, 10**4))
def test_a_static_graph_is_the_same_in_every_round(case: tuple[str, int], round: int, epoch: int) -> None:
    spec, n = case
    schedule = graphs.schedule(spec, n)
    assert schedule.name.startswith(spec.partition(":")[0])
    assert (schedule.n, schedule.period) == (n, 1)
    topology = schedule(round=round, epoch=epoch)
    assert topology is schedule(round=0)
    np.testing.assert_array_equal(topology.matrix().toarray(), graphs.schedule(spec, n)(0).matrix().toarray())


@pytest.mark.parametrize("topology", [ring(4), MatrixTopology("custom", np.full((4, 4), 0.25))])
def test_a_topology_becomes_a_static_schedule(topology: Topology) -> None:
    schedule = graphs.schedule(topology, 4)
    assert isinstance(schedule, StaticSchedule)
    assert schedule(7, 3) is topology
    assert (schedule.name, schedule.n, schedule.period) == (topology.name, 4, 1)


def test_a_user_schedule_is_returned_unchanged() -> None:
    user_schedule = RingThenComplete(4)
    schedule = graphs.schedule(user_schedule, 4)
    assert schedule is user_schedule
    assert [schedule(round).name for round in range(3)] == ["ring", "complete", "ring"]
    assert schedule(0, epoch=1).name == "complete"


@pytest.mark.parametrize(
    ("graph", "message"),
    [
        ("rign", "did you mean 'ring'?"),
        ("exponental", "did you mean 'exponential'?"),
        ("Complete", "did you mean 'complete'?"),
        ("", "got '': expected NAME or NAME:option=value"),
        ("ring:k=4", "unknown option 'k' of graph 'ring': expected one of directed, weights"),
        ("ring:n=8", "unknown option 'n' of graph 'ring': expected one of directed, weights"),
        ("ring:k", "got 'k' in 'ring:k': expected option=value"),
        (7, "got graph = 7: expected a name, a Topology, or a schedule"),
        (None, "got graph = None: expected a name, a Topology, or a schedule"),
        (ring, "expected a name, a Topology, or a schedule"),
    ],
)
def test_invalid_graphs_are_refused(graph: Any, message: str) -> None:
    with pytest.raises(ValueError, match=re.escape(message)):
        graphs.schedule(graph, 8)


def test_a_name_without_a_similar_one_gets_no_hint() -> None:
    with pytest.raises(ValueError, match="unknown graph 'xyzzy'") as caught:
        graphs.schedule("xyzzy", 8)
    assert "did you mean" not in str(caught.value)


@pytest.mark.parametrize("graph", [ring(4), RingThenComplete(4)])
@pytest.mark.parametrize("n", [2, 8])
def test_a_graph_for_another_number_of_replicas_is_refused(graph: Any, n: int) -> None:
    name = "ring" if isinstance(graph, Topology) else "custom"
    with pytest.raises(ValueError, match=f"graph '{name}' is made for 4 replicas, but this job has {n} ranks"):
        graphs.schedule(graph, n)


@pytest.mark.parametrize("n", [4, 8])
def test_a_function_without_a_name_is_refused(n: int) -> None:
    """Error messages and fingerprints need the name."""

    def unnamed(round: int, epoch: int = 0) -> Topology:
        return ring(4)

    unnamed.n = 4  # type: ignore[attr-defined]
    with pytest.raises(ValueError, match=r"made for 4 replicas|expected a name, a Topology, or a schedule"):
        graphs.schedule(unnamed, n)  # type: ignore[arg-type]


@pytest.mark.parametrize("n", [0, -3])
def test_an_invalid_number_of_replicas_is_refused_with_the_name_of_the_graph(n: int) -> None:
    with pytest.raises(ValueError, match=f"graph 'ring': .*got n = {n}, expected an integer number of replicas"):
        graphs.schedule("ring", n)


@pytest.mark.parametrize("container", [list, set, iter, np.array])
@pytest.mark.parametrize("n", [1, 2, 7])
def test_a_graph_may_return_its_edges(monkeypatch: pytest.MonkeyPatch, container: Any, n: int) -> None:
    monkeypatch.setitem(GRAPHS, "cycle", lambda n, step=1: container([(i, (i + step) % n) for i in range(n)]))
    for spec in ("{}", "{}:weights=lazy", f"hierarchical:groups={n},outer={{}}"):
        own, known = (graphs.schedule(spec.format(name), n)(0).matrix().toarray() for name in ("cycle", "ring"))
        np.testing.assert_allclose(own, known, atol=1e-15)
    assert graphs.schedule("cycle:step=3", n).name == "cycle:step=3"


@pytest.mark.parametrize("edge", [(0, 3), (-1, 0), (0, 1.5), (0, 1, 2), 1, "01"])
def test_returned_edges_are_pairs_of_ranks(monkeypatch: pytest.MonkeyPatch, edge: Any) -> None:
    monkeypatch.setitem(GRAPHS, "own", lambda n: [(0, 1), edge])
    with pytest.raises(ValueError, match=re.escape(f"an edge must be a pair of ranks from 0 to 2, but got {edge!r}")):
        graphs.schedule("own", 3)


@pytest.mark.parametrize("edges", [[], [(0, 1)]])
def test_returned_edges_connect_all_replicas(monkeypatch: pytest.MonkeyPatch, edges: Any) -> None:
    monkeypatch.setitem(GRAPHS, "own", lambda n: edges)
    with pytest.raises(ValueError, match="graph 'own' is not connected"):
        graphs.schedule("own", 3)
