"""FunctionSchedule: a user's function of round and epoch, and the errors for invalid ones."""

from __future__ import annotations

import re
from typing import Any

import numpy as np
import pytest

from hvd_gossip import graphs
from hvd_gossip.graphs import FunctionSchedule, MatrixTopology, Topology, complete, ring


def ring_then_complete(round: int, epoch: int) -> Topology:
    return ring(8) if epoch < 5 else complete(8)


def test_the_function_is_called_with_round_and_epoch() -> None:
    schedule = graphs.schedule(FunctionSchedule("custom", 8, ring_then_complete, degree=7), 8)
    assert (schedule.name, schedule.n, schedule.period) == ("custom", 8, None)
    assert [schedule(round=100, epoch=epoch).name for epoch in (0, 4, 5, 9)] == ["ring", "ring", "complete", "complete"]
    assert [schedule(round, 4).name for round in range(3)] == ["ring"] * 3


def test_cached_graphs_belong_to_their_round_and_epoch() -> None:
    """More pairs than fit into the cache, each more than once."""
    W = np.full((4, 4), 0.25)
    schedule = FunctionSchedule("custom", 4, lambda round, epoch: MatrixTopology(f"{round} {epoch}", W))
    pairs = [(round, epoch) for round in range(4) for epoch in range(4)]
    for round, epoch in [*pairs, *pairs[::-1], *pairs[::3]]:
        assert schedule(round, epoch).name == f"{round} {epoch}"


def test_a_graph_is_built_once_per_round() -> None:
    calls: list[tuple[int, int]] = []

    def function(round: int, epoch: int) -> Topology:
        calls.append((round, epoch))
        return ring(8)

    schedule = FunctionSchedule("custom", 8, function)
    assert schedule(3, 1) is schedule(3, 1)
    assert calls == [(3, 1)]


def test_a_function_with_a_period_is_called_for_rounds_below_it_alone() -> None:
    calls: set[tuple[int, int]] = set()

    def function(round: int, epoch: int) -> Topology:
        calls.add((round, epoch))
        return (ring, complete, ring)[round](8)

    schedule = FunctionSchedule("custom", 8, function, period=3)
    names = [schedule(round, epoch=round // 2).name for round in range(9)]
    assert names == ["ring", "complete", "ring"] * 3
    assert calls == {(0, 0), (1, 0), (2, 0)}
    assert schedule.period == 3


def test_attributes_of_a_schedule() -> None:
    schedule = FunctionSchedule("custom", 8, ring_then_complete, degree=7, random=True, second_moment=0.25)
    assert (schedule.degree, schedule.random, schedule.second_moment) == (7, True, 0.25)
    minimal = FunctionSchedule("custom", 8, ring_then_complete)
    assert (minimal.period, minimal.degree, minimal.random, minimal.second_moment) == (None, None, False, None)
    assert "custom" in repr(minimal)
    assert "n=8" in repr(minimal)


@pytest.mark.parametrize("value", [None, np.full((8, 8), 1 / 8), "ring", ring, 3])
@pytest.mark.parametrize("period", [None, 2])
def test_a_function_that_returns_no_topology_is_refused(value: Any, period: int | None) -> None:
    schedule = FunctionSchedule("custom", 8, lambda round, epoch: value, period=period)
    message = (
        f"graph 'custom': the function must return a Topology of 8 replicas, but returned {value!r} "
        "for round 5, epoch 2"
    )
    with pytest.raises(ValueError, match=re.escape(message)):
        schedule(5, 2)


def test_a_topology_of_another_size_is_refused() -> None:
    schedule = FunctionSchedule("custom", 8, lambda round, epoch: ring(8 if round < 3 else 9))
    assert schedule(2).n == 8
    with pytest.raises(ValueError, match=r"graph 'custom': .* Topology of 8 .*n=9\) for round 3, epoch 0"):
        schedule(3)


def test_an_error_of_the_function_is_not_changed() -> None:
    def function(round: int, epoch: int) -> Topology:
        raise KeyError("custom")

    with pytest.raises(KeyError, match="custom"):
        FunctionSchedule("custom", 8, function)(0)


@pytest.mark.parametrize("period", [0, -1, 2.0, True, "2"])
def test_an_invalid_period_is_refused(period: Any) -> None:
    with pytest.raises(ValueError, match=f"graph 'custom': got period = {period!r}, expected an integer of at least 1"):
        FunctionSchedule("custom", 8, ring_then_complete, period=period)


@pytest.mark.parametrize("degree", [-1, 2.5, True, "2", 8])
def test_an_invalid_degree_is_refused(degree: Any) -> None:
    with pytest.raises(
        ValueError, match=f"graph 'custom': (got degree = {degree!r}, expected|degree must be .*, but got {degree!r})"
    ):
        FunctionSchedule("custom", 8, ring_then_complete, degree=degree)


def test_numpy_integers_are_accepted() -> None:
    assert FunctionSchedule("custom", np.int64(8), ring_then_complete, period=np.int64(2)).period == 2  # type: ignore[arg-type]


@pytest.mark.parametrize("n", [0, -2, 2.5, None])
def test_an_invalid_number_of_replicas_is_refused(n: Any) -> None:
    with pytest.raises(ValueError, match=f"graph 'custom': got n = {n!r}, expected an integer number of replicas"):
        FunctionSchedule("custom", n, ring_then_complete)


def test_a_schedule_for_another_number_of_replicas_is_refused() -> None:
    with pytest.raises(ValueError, match="graph 'custom' is made for 8 replicas, but this job has 4 ranks"):
        graphs.schedule(FunctionSchedule("custom", 8, ring_then_complete), 4)
