"""Graphs of jobs that go on with fewer replicas."""

from __future__ import annotations

from pathlib import Path

import pytest
from graph_specs import STATIC

from hvd_gossip import graphs
from hvd_gossip.algorithms.d2 import D2
from hvd_gossip.graphs.resized import resized


@pytest.mark.parametrize("text", [*STATIC, "random_ring:seed=3", "one_peer_exponential", "ada"])
@pytest.mark.filterwarnings("ignore:graph")
def test_every_graph_goes_on_with_fewer_replicas(text: str) -> None:
    """With the same spec string where it exists, and else with a graph on which replicas reach consensus too."""
    fits = STATIC.get(text, lambda n: True)
    first = next(graphs.schedule(text, n) for n in (16, 15, 14) if fits(n))
    for n in (7, 5, 2):
        schedule = resized(first, range(n))
        assert schedule.n == n and graphs.consensus_rate(schedule).gap > 0
        if fits(n):
            assert schedule.name == graphs.schedule(text, n).name


def test_another_graph_is_told_once() -> None:
    with pytest.warns(UserWarning, match="graph 'torus' does not exist for 5 replicas. Using 'ring_lattice:k=4'"):
        resized(graphs.schedule("torus", 6), range(5))


def test_a_graph_from_a_file_keeps_the_edges_that_are_left(tmp_path: Path) -> None:
    """Without replica 2 the path 0 - 1 - 2 - 3 - 4 falls into two parts, which a new edge connects."""
    path = tmp_path / "path.edges"
    path.write_text("0 1\n1 2\n2 3\n3 4\n")
    with pytest.warns(UserWarning, match="what is left of file"):
        schedule = resized(graphs.schedule(f"file:{path}", 5), [0, 1, 3, 4])
    edges = {tuple(sorted(edge)) for edge in schedule(0).to_networkx().edges if edge[0] != edge[1]}
    assert edges == {(0, 1), (2, 3), (0, 2)}


def test_weights_become_lazy_where_the_algorithm_needs_that() -> None:
    """D² takes a ring of five, but not one of four."""
    with pytest.warns(UserWarning, match="requires different weights for 4 replicas"):
        schedule = resized(graphs.schedule("ring", 5), range(4), check=D2().prepare)
    assert schedule(0).row(0).self_weight == pytest.approx(2 / 3)
