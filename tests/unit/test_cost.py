"""Costs of a step against a count edge by edge, and those of an allreduce against its formulas."""

from __future__ import annotations

import re
from typing import Any

import pytest
from hypothesis import given, settings, strategies as st

from hvd_gossip import graphs
from hvd_gossip.graphs import Topology, complete, exponential, random_regular, ring, star
from hvd_gossip.graphs.analysis.cost import gossip_cost, ring_allreduce_cost, schedule_cost, tree_allreduce_cost
from hvd_gossip.graphs.analysis.machine import INTER_NODE, INTRA_NODE, Link, Machine, parse_links

FREE_LINK = Link(latency=0.0, bandwidth=1e30)


def count_messages(topology: Topology, ranks_per_node: int) -> dict[str, float]:
    """The largest numbers of messages that a rank sends, and that pass a link of each kind in one direction."""
    sent = dict.fromkeys(range(topology.n), 0)
    intra_sent, intra_received = dict(sent), dict(sent)
    inter_sent = dict.fromkeys(range(topology.n), 0)
    inter_received = dict(inter_sent)
    for rank in range(topology.n):
        for source in topology.row(rank).sources.tolist():
            sent[source] += 1
            if source // ranks_per_node == rank // ranks_per_node:
                intra_sent[source] += 1
                intra_received[rank] += 1
            else:
                inter_sent[source // ranks_per_node] += 1
                inter_received[rank // ranks_per_node] += 1
    return {
        "sent": max(sent.values()),
        "intra_node": max(*intra_sent.values(), *intra_received.values()),
        "inter_node": max(*inter_sent.values(), *inter_received.values()),
    }


@settings(deadline=None)
@given(
    st.sampled_from(["ring", "exponential", "star", "binary_tree", "complete", "d_equistatic"]),
    st.integers(2, 30),
    st.integers(1, 8),
)
def test_bytes_and_links_equal_a_count_edge_by_edge(name: str, n: int, ranks_per_node: int) -> None:
    topology = graphs.schedule(name, n)(0)
    expected = count_messages(topology, ranks_per_node)
    slow_links = {"intra_node": Link(0.0, 1.0), "inter_node": Link(0.0, 1.0)}
    # In a clique two slices travel along each edge, in place of the 40 bytes of all parameters.
    messages = 2 if topology.cliques else 1
    edge_bytes = 80 / n if topology.cliques else 40
    for kind in slow_links:
        machine = Machine(ranks_per_node, **{"intra_node": FREE_LINK, "inter_node": FREE_LINK, kind: slow_links[kind]})
        cost = gossip_cost(topology, parameters=10, machine=machine)
        assert (cost.bytes, cost.messages) == pytest.approx(
            (edge_bytes * expected["sent"], messages * expected["sent"])
        )
        assert cost.seconds == pytest.approx(edge_bytes * expected[kind])
        if expected[kind]:
            assert cost.link_bytes == pytest.approx(edge_bytes * expected[kind])


def test_a_ring_of_nodes_has_one_message_each_way_over_the_network() -> None:
    cost = gossip_cost(ring(12), 1e6, Machine(4, inter_node=Link(0.0, 1e9)))
    assert (cost.link, cost.link_bytes) == ("between nodes", 2 * 4e6)
    assert cost.limit == "bandwidth between nodes"


def test_latency_counts_once_and_overhead_for_every_message_sent_and_received() -> None:
    machine = Machine(1, inter_node=Link(latency=1e-3, bandwidth=1e30, overhead=1e-4))
    assert gossip_cost(ring(8), 1, machine).seconds == pytest.approx(1e-3 + 4 * 1e-4)
    assert gossip_cost(star(8), 1, machine).seconds == pytest.approx(1e-3 + 14 * 1e-4)


def test_one_replica_costs_nothing() -> None:
    cost = gossip_cost(ring(1), 1e9, Machine())
    assert (cost.bytes, cost.messages, cost.seconds, cost.limit) == (0, 0, 0, "nothing is sent")
    assert ring_allreduce_cost(1, 1e9, Machine()).seconds == 0
    assert tree_allreduce_cost(1, 1e9, Machine()).seconds == 0


@given(st.integers(2, 5000), st.floats(1, 1e9))
def test_ring_allreduce_sends_2_n_minus_1_parts(n: int, parameters: float) -> None:
    link = Link(latency=1e-6, bandwidth=1e9, overhead=1e-7)
    cost = ring_allreduce_cost(n, parameters, Machine(1, inter_node=link))
    assert cost.messages == 2 * (n - 1)
    assert cost.bytes == pytest.approx(2 * (n - 1) / n * 4 * parameters)
    assert cost.seconds == pytest.approx(2 * (n - 1) * (1e-6 + 2e-7) + cost.bytes / 1e9)


@given(st.integers(1, 12), st.floats(1, 1e9))
def test_tree_allreduce_passes_all_levels_twice(levels: int, parameters: float) -> None:
    cost = tree_allreduce_cost(2**levels, parameters, Machine(1, inter_node=Link(1e-6, 1e9)))
    assert cost.messages == levels
    assert cost.seconds == pytest.approx(2 * levels * (1e-6 + 4 * parameters / 1e9))


def test_inside_one_node_the_network_is_not_used() -> None:
    machine = Machine(8, intra_node=Link(0.0, 1e9), inter_node=Link(1.0, 1.0))
    for cost in (ring_allreduce_cost(8, 1e6, machine), tree_allreduce_cost(8, 1e6, machine)):
        assert cost.link == "inside a node"
        assert cost.seconds < 1
    assert gossip_cost(complete(8), 1e6, machine).seconds == pytest.approx(2 * 7 / 8 * 4e6 / 1e9)


def test_a_schedule_costs_the_mean_of_its_period() -> None:
    schedule = graphs.schedule("alternating:groups=4", 16)
    machine = Machine(4)
    costs = [gossip_cost(schedule(t), 1e6, machine) for t in range(2)]
    mean = schedule_cost(schedule, 1e6, machine)
    assert mean.bytes == pytest.approx(sum(cost.bytes for cost in costs) / 2)
    assert mean.seconds == pytest.approx(sum(cost.seconds for cost in costs) / 2)
    assert mean.link_bytes == max(costs, key=lambda cost: cost.seconds).link_bytes


def test_twice_the_parameters_or_the_bytes_is_twice_the_traffic() -> None:
    topology = random_regular(20, 4, seed=1)
    single, double = gossip_cost(topology, 1e6, Machine(4)), gossip_cost(topology, 2e6, Machine(4))
    assert double.bytes == 2 * single.bytes
    assert gossip_cost(topology, 1e6, Machine(4), bytes_per_parameter=8) == double
    assert gossip_cost(exponential(64), 1e6, Machine()).bytes == 6 * 4e6


def test_links_are_parsed_from_spec_strings() -> None:
    links = parse_links(["inter_node:latency=1e-5,bandwidth=1e9", "intra_node:overhead=0"])
    assert links["inter_node"] == Link(1e-5, 1e9, INTER_NODE.overhead)
    assert links["intra_node"] == Link(INTRA_NODE.latency, INTRA_NODE.bandwidth, 0)
    assert parse_links([]) == {"intra_node": INTRA_NODE, "inter_node": INTER_NODE}


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        (
            "internode:latency=1",
            "unknown link 'internode': expected one of inter_node, intra_node; did you mean 'inter_node'?",
        ),
        ("inter_node:latncy=1", "unknown option 'latncy' of link 'inter_node'"),
        ("inter_node:latency=-1", "link: got latency = -1, expected a finite number of seconds, at least 0"),
        ("inter_node:latency=fast", "link: got latency = 'fast', expected a finite number"),
        ("intra_node:bandwidth=0", "link: got bandwidth = 0, expected a finite number of bytes per second, above 0"),
        ("intra_node", "Link 'intra_node' has no values. Set any of intra_node:latency=…"),
    ],
)
def test_invalid_links_are_refused(spec: str, message: str) -> None:
    with pytest.raises(ValueError, match=re.escape(message)):
        parse_links([spec])


@pytest.mark.parametrize("ranks", [0, -1, 1.5, True])
def test_an_invalid_number_of_ranks_per_node_is_refused(ranks: Any) -> None:
    with pytest.raises(ValueError, match="got ranks_per_node = .*, expected an integer of at least 1"):
        Machine(ranks)


@pytest.mark.parametrize(
    ("n", "per_node", "inner", "outer"),
    [(8, 5, 3, 1), (1008, 6, 3, 8), (8, 8, 3, 0), (8, 1, 0, 3), (5, 2, 1, 2), (3, 100, 2, 0), (1, 4, 0, 0)],
)
def test_a_tree_reduces_inside_nodes_and_then_between_them(n: int, per_node: int, inner: int, outer: int) -> None:
    machine = Machine(per_node, intra_node=Link(0, 10.0), inter_node=Link(0, 1.0))
    cost = tree_allreduce_cost(n, 1, machine, bytes_per_parameter=1)
    assert cost.seconds == pytest.approx(2 * (inner / 10 + outer))
    assert cost.messages == inner + outer


@pytest.mark.parametrize("value", [0, -5, float("nan"), float("inf"), True, "many"])
def test_an_invalid_message_size_is_refused(value: Any) -> None:
    for cost_function in (gossip_cost, schedule_cost):
        with pytest.raises(ValueError, match="got parameters = .*expected a finite number above 0"):
            cost_function(ring(4), value, Machine())
    for cost_function in (ring_allreduce_cost, tree_allreduce_cost):
        with pytest.raises(ValueError, match="got bytes_per_parameter = .*expected a finite number above 0"):
            cost_function(4, 1e6, Machine(), value)


def test_a_machine_needs_links() -> None:
    with pytest.raises(ValueError, match="intra_node must be a Link, but got 3"):
        Machine(2, intra_node=3)  # type: ignore[arg-type]
