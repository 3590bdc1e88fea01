"""Which graphs are made of cliques, and how the simulator mixes, counts and times them."""

from __future__ import annotations

import networkx as nx
import numpy as np
import pytest
import torch
from graph_specs import GRAPH_SPECS, cases
from hypothesis import given, settings, strategies as st

from hvd_gossip.graphs import Cayley, MatrixTopology, StaticSchedule, Topology, complete, schedule
from hvd_gossip.graphs.analysis.cost import gossip_cost
from hvd_gossip.graphs.analysis.machine import Link, Machine
from hvd_gossip.graphs.topologies.derived import GroupMeans
from hvd_gossip.mixing.matrix import MatrixMixer
from hvd_gossip.sim.compute_times import ComputeTimes
from hvd_gossip.sim.step_clock import StepClock


def check_cliques(topology: Topology) -> None:
    """Compare the cliques of a graph with the components that networkx finds in its rows."""
    graph = topology.to_networkx()
    components = sorted(map(sorted, nx.weakly_connected_components(graph)))
    are_cliques = graph.number_of_edges() == sum(len(ranks) * (len(ranks) - 1) for ranks in components)
    if not are_cliques or max(map(len, components)) < 3 or isinstance(topology, GroupMeans):
        assert topology.cliques is None
    else:
        assert [topology.cliques.members(ranks[0]).tolist() for ranks in components] == components


def mixed(topology: Topology, x: torch.Tensor, compression: torch.dtype | None = None) -> MatrixMixer:
    mixer = MatrixMixer(StaticSchedule(topology), compression)
    mixer.set_round(0, 0)
    mixer.mix([x])
    return mixer


@settings(deadline=None, max_examples=3 * settings().max_examples)
@given(case=cases(GRAPH_SPECS), round=st.integers(0, 5))
def test_cliques_are_found_in_every_named_graph(case: tuple[str, int], round: int) -> None:
    check_cliques(schedule(*case)(round))


@pytest.mark.parametrize("shifts", [[4, 8], [3, 6, 9], [1, 11], [2, 6, 10], [6]], ids=str)
def test_a_cayley_graph_has_cliques_if_its_shifts_form_a_subgroup(shifts: list[int]) -> None:
    check_cliques(Cayley("shifts", (12,), {(shift,): 0.1 for shift in shifts}))


@given(st.lists(st.booleans(), min_size=25, max_size=25), st.lists(st.integers(0, 2), min_size=5, max_size=5))
def test_a_missing_edge_breaks_a_clique(is_kept: list[bool], labels: list[int]) -> None:
    edges = np.equal.outer(labels, labels)
    for weights in (edges, edges & np.reshape(is_kept, (5, 5)) | np.eye(5, dtype=bool)):
        check_cliques(MatrixTopology("own", weights / weights.sum(axis=1, keepdims=True)))


@pytest.mark.parametrize("size", [2, 3, 4, 8])
def test_a_clique_sends_less_than_two_models(size: int) -> None:
    """With 16 bits, the results return in 32 bits. Ranks exchange directly if that is no more."""
    models = 2 * (size - 1) / size
    for compression, expected in ((None, models), (torch.bfloat16, min(0.75 * models, (size - 1) / 2))):
        sent = mixed(complete(size), torch.zeros(size, 240), compression).traffic.bytes
        assert sent == pytest.approx(960 * expected)
        assert gossip_cost(complete(size), 240, Machine(), 2 if compression else 4).bytes == pytest.approx(sent)


def cliques_of_nodes(nodes: int, ranks_per_node: int) -> Topology:
    """Return cliques of four nodes each."""
    between = MatrixTopology("fours", np.kron(np.eye(nodes // 4), np.full((4, 4), 0.25)))
    return GroupMeans("nodes", between, np.arange(nodes).repeat(ranks_per_node))


def test_the_link_of_a_node_carries_less_than_two_models_whatever_its_ranks() -> None:
    machine = Machine(6, inter_node=Link(latency=0.0, bandwidth=1.0))
    cost = gossip_cost(cliques_of_nodes(8, 6), 1, machine)
    assert (cost.link, cost.link_bytes) == ("between nodes", pytest.approx(4 * 1.5))


def test_a_straggler_holds_up_its_clique_of_nodes_only() -> None:
    mixer = MatrixMixer(StaticSchedule(cliques_of_nodes(8, 2)))
    clock = StepClock(mixer, ComputeTimes(16, stragglers=["slow:rank=0,factor=10"]))
    with clock.step(0, np.ones(16, bool)):
        clock.mixer.set_round(0, 1)
        clock.mixer.mix([torch.zeros(16, 10)])
    assert clock.times.round(2).tolist() == [1.0] * 8 + [0.1] * 8
