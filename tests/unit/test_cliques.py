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
from hvd_gossip.graphs.families.group_cycle import GroupCycle
from hvd_gossip.graphs.topologies.derived import GroupMeans, Partition
from hvd_gossip.mixing.kernels import compiled_mean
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


@pytest.mark.parametrize("is_compiled", [True, False])
@pytest.mark.parametrize("compression", [None, torch.bfloat16], ids=str)
@pytest.mark.parametrize("dtype", [torch.float32, torch.complex128], ids=str)
def test_a_partition_is_mixed_by_its_matrix(monkeypatch, dtype, compression, is_compiled: bool) -> None:
    if not is_compiled:
        monkeypatch.setattr(compiled_mean, "can_average", lambda *_: False)
    partition = Partition("unequal", np.array([2, 0, 2, 5, 0, 2, 2]), np.arange(1.0, 8))
    x = torch.randn(7, 100, dtype=dtype, generator=torch.Generator().manual_seed(0))
    expected = torch.from_numpy(partition.matrix().toarray()).to(dtype) @ x
    mixed(partition, x, compression)
    torch.testing.assert_close(x, expected, rtol=0, atol=0.03 if compression else 1e-6)


@pytest.mark.parametrize("ranks_per_node", [1, 6])
def test_large_groups_are_mixed_and_timed_without_their_matrix(monkeypatch, ranks_per_node: int) -> None:
    cycle = GroupCycle([rank // ranks_per_node for rank in range(1008)])
    for kind in (Partition, GroupMeans):
        monkeypatch.setattr(kind, "matrix", None)
    clock = StepClock(MatrixMixer(cycle), ComputeTimes(1008), Machine(ranks_per_node))
    x = torch.arange(1008.0, dtype=torch.float64)[:, None].clone()
    for level in range(1, len(cycle.sizes)):
        with clock.step(level, np.ones(1008, bool)):
            clock.mixer.set_round(level, level)
            clock.mixer.mix([x])
    torch.testing.assert_close(x, torch.full_like(x, 503.5))


@pytest.mark.parametrize("size", [2, 3, 4, 8])
def test_a_group_sends_less_than_two_models(size: int) -> None:
    """16 bits halve that in a partition; other cliques return 32 bits, or exchange directly if that is no more."""
    models = 2 * (size - 1) / size
    partition = Partition("one group", np.zeros(size, np.int64))
    for topology, compression, expected in (
        (partition, None, models),
        (partition, torch.bfloat16, models / 2),
        (complete(size), None, models),
        (complete(size), torch.bfloat16, min(0.75 * models, (size - 1) / 2)),
    ):
        assert mixed(topology, torch.zeros(size, 240), compression).traffic.bytes == pytest.approx(960 * expected)
        assert gossip_cost(topology, 240, Machine(), 2 if compression else 4).bytes == pytest.approx(960 * expected)


def test_the_link_of_a_node_carries_less_than_two_models_whatever_its_ranks() -> None:
    machine = Machine(6, inter_node=Link(latency=0.0, bandwidth=1.0))
    cost = gossip_cost(GroupCycle([rank // 6 for rank in range(48)])(0, 1), 1, machine)
    assert (cost.link, cost.link_bytes) == ("between nodes", pytest.approx(4 * 1.5))


def test_a_straggler_holds_up_its_group_of_nodes_only() -> None:
    cycle = GroupCycle([rank // 2 for rank in range(16)])
    clock = StepClock(MatrixMixer(cycle), ComputeTimes(16, stragglers=["slow:rank=0,factor=10"]))
    with clock.step(0, np.ones(16, bool)):
        clock.mixer.set_round(0, 1)
        clock.mixer.mix([torch.zeros(16, 10)])
    assert clock.times.round(2).tolist() == [1.0] * 8 + [0.1] * 8
